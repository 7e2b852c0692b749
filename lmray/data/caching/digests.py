"""Digests of examples: per example for the tokenization cache, and of a job's whole dataset for the run key."""

from __future__ import annotations

import hashlib
import json
import os
import tempfile
from array import array
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from lmray.data.base import Example
from lmray.data.chat.contents import get_digest
from lmray.data.chat.template import REASONING, TOOL_CALLS, TOOLS, find_features
from lmray.data.chat.turn_weights import strip_weights

DIGEST_BYTES = 16
READ_EXAMPLES = 64
"""Examples that are read from the spool at once."""
RENDERING_VERSION = 2
"""Increment when tools, tool calls or reasoning render to different tokens, to invalidate cached tokens."""
_dump_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=get_digest).encode
_dump_sorted = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), sort_keys=True, default=get_digest).encode


def hash_conversation(example: Example) -> bytes:
    """Digest of the conversation or text, ignoring its loss mask."""
    return hash_tokenizer_input(replace(example, messages=strip_weights(example.messages), assistant_only_loss=True))


def hash_tokenizer_input(example: Example) -> bytes:
    """Digest of the fields that determine the tokens and labels of `example`."""
    fields: list[Any] = [example.messages, example.tools, example.text, example.assistant_only_loss]
    if find_features(example.messages, example.tools) & {TOOLS, TOOL_CALLS, REASONING}:
        fields.append(RENDERING_VERSION)
    fields += example.retrieval_fields.items()
    if example.question is not None:
        fields.append(example.question.digest)
    return hashlib.sha256(_dump_json(fields).encode("utf-8", "surrogatepass")).digest()[:DIGEST_BYTES]


def hash_splits(parts: Iterable[Iterable[Example]]) -> str:
    """`sha256_json` of the content of `parts`, computed one example at a time."""
    return _hash_json_arrays(map(serialize_content, part) for part in parts)


def serialize_content(example: Example) -> bytes:
    """The training content of `example` as JSON. Unset fields are omitted, so a new field changes no old digest."""
    optional = {
        "tools": example.tools,
        "text": example.text,
        "rejected": example.rejected,
        "label": example.label,
        "assistant_only_loss": None if example.assistant_only_loss else False,
        "question": example.question and example.question.digest,
    }
    present = {name: value for name, value in optional.items() if value is not None} | example.retrieval_fields
    fields = [*example.messages, example.accepted, *([present] if present else [])]
    return _dump_sorted(fields).encode("utf-8", "surrogatepass")


class ContentSpool:
    """Serialized examples in a temporary file, so that any subset can be hashed without mapping its rows again."""

    def __init__(self, folder: Path):
        self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
        self._starts = array("q", [0])

    def add(self, example: Example) -> None:
        self._starts.append(self._starts[-1] + self._file.write(serialize_content(example) + b","))

    def export(self) -> dict[str, np.ndarray]:
        """All examples, for `extend`."""
        self._file.seek(0)
        return {"contents": np.frombuffer(self._file.read(), np.uint8), "content_ends": np.array(self._starts[1:])}

    def extend(self, arrays: Mapping[str, np.ndarray]) -> None:
        self._file.write(arrays["contents"].data)
        self._starts.extend((arrays["content_ends"] + self._starts[-1]).tolist())

    def digest(self, parts: Iterable[np.ndarray]) -> str:
        """Equals `hash_splits` of the examples at these indices."""
        self._file.flush()
        return _hash_json_arrays(map(self._read_runs, parts))

    def _read_runs(self, part: np.ndarray) -> Iterator[bytes]:
        """Yields the JSON at the indices `part`, by runs of consecutive ones. A mapped file would become resident."""
        is_last = np.diff(part, append=-1) != 1
        is_last[::READ_EXAMPLES] = True
        is_first = np.roll(is_last, 1)
        for first, last in zip(part[is_first], part[is_last], strict=True):
            start = self._starts[first]
            stop = self._starts[last + 1] - 1
            yield os.pread(self._file.fileno(), stop - start, start)

    def close(self) -> None:
        self._file.close()


def _hash_json_arrays(parts: Iterable[Iterable[bytes]]) -> str:
    digest = hashlib.sha256(b"[")
    for number, part in enumerate(parts):
        digest.update(b",[" if number else b"[")
        for index, text in enumerate(part):
            digest.update(b"," * bool(index))
            digest.update(text)
        digest.update(b"]")
    digest.update(b"]")
    return digest.hexdigest()
