"""Digests of examples: of each, for what is tokenised of it, and of a job's data as a whole."""

from __future__ import annotations

import hashlib
import json
import tempfile
from array import array
from collections.abc import Iterable, Iterator
from dataclasses import replace
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Any

import numpy as np

from lmray.data.base import Example
from lmray.data.chat.template import CALLED, OFFERED, THOUGHT, beyond_text
from lmray.data.chat.turn_weights import unmarked

DIGEST_BYTES = 16
SHOWN = 2
"""A new number where tools, calls or thoughts become other tokens; earlier ones may be missing from what is cached."""
_shown = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
_sorted = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), sort_keys=True).encode


def said(example: Example) -> bytes:
    """Of the conversation or text, whatever of it is learned."""
    return tokenised(replace(example, messages=unmarked(example.messages), assistant_only_loss=True))


def tokenised(example: Example) -> bytes:
    """Of what is tokenised of `example`."""
    content: list[Any] = [example.messages, example.tools, example.text, example.assistant_only_loss]
    if beyond_text(example.messages, example.tools) & {OFFERED, CALLED, THOUGHT}:
        content.append(SHOWN)
    return hashlib.sha256(_shown(content).encode("utf-8", "surrogatepass")).digest()[:DIGEST_BYTES]


def whole(parts: Iterable[Iterable[Example]]) -> str:
    """`sha256_json` of what `parts` teach, one example at a time."""
    return _joined(map(content, part) for part in parts)


def content(example: Example) -> bytes:
    """What `example` teaches, as JSON. Fields it does not have are left out, so that a new field changes no old
    digest."""
    more = {
        "tools": example.tools,
        "text": example.text,
        "rejected": example.rejected,
        "label": example.label,
        "assistant_only_loss": None if example.assistant_only_loss else False,
    }
    given = {name: value for name, value in more.items() if value is not None}
    return _sorted([*example.messages, example.accepted, *([given] if given else [])]).encode("utf-8", "surrogatepass")


class Contents:
    """What examples teach, in a file that is gone when this is closed: the digest of any choice of them is had without
    making them again."""

    def __init__(self, folder: Path):
        self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
        self._starts = array("q", [0])

    def add(self, example: Example) -> None:
        self._starts.append(self._starts[-1] + self._file.write(content(example) + b","))

    def digest(self, parts: Iterable[np.ndarray]) -> str:
        """What `whole` gives for the examples at these indices."""
        self._file.flush()
        with mmap(self._file.fileno(), 0, access=ACCESS_READ) as mapped, memoryview(mapped) as texts:
            return _joined(self._runs(texts, part) for part in parts)

    def _runs(self, texts: memoryview, part: np.ndarray) -> Iterator[memoryview]:
        """The texts at `part`, those that stand side by side together."""
        is_last = np.diff(part, append=-1) != 1
        is_first = np.roll(is_last, 1)
        for first, last in zip(part[is_first].tolist(), part[is_last].tolist(), strict=True):
            yield texts[self._starts[first] : self._starts[last + 1] - 1]

    def close(self) -> None:
        self._file.close()


def _joined(parts: Iterable[Iterable[bytes | memoryview]]) -> str:
    """Digest of a JSON array of `parts`, each an array of such texts."""
    digest = hashlib.sha256(b"[")
    for number, part in enumerate(parts):
        digest.update(b",[" if number else b"[")
        for index, text in enumerate(part):
            digest.update(b"," * bool(index))
            digest.update(text)
        digest.update(b"]")
    digest.update(b"]")
    return digest.hexdigest()
