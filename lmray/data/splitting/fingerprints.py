"""Fingerprints: 64-bit hashes by which a row is known in any file, at any position, and with any answer.

Each assistant turn has a fingerprint, of the normalized input that precedes it. A row's fingerprint is that of its last
turn. Versions store fingerprints and splits follow them, so the hashes must never change.

Shapes: M examples in reading order, T turns.
"""

from __future__ import annotations

import hashlib
import json
import unicodedata
from array import array
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from lmray.data.base import Example
from lmray.data.caching.digests import DIGEST_BYTES, hash_tokenizer_input
from lmray.data.chat.conversations import is_among
from lmray.data.images.files import drop_embedded

FINAL_PUNCTUATION = " .!?,;:。、؟،۔।॥።"
"""After NFKC, which turns full-width marks and the ellipsis into those of ASCII."""
MAX_JOINED = 3
"""An input that more conversations, group ids or system messages share is a stock phrase, and joins none of them."""
STORED_TYPE = "<u8"
NO_FINGERPRINTS = np.zeros(0, dtype=np.uint64)


def normalize_text(text: str) -> str:
    """`text` without differences of case, spaces, final punctuation and Unicode form."""
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text)
    text = " ".join(text.casefold().split())
    return text.rstrip(FINAL_PUNCTUATION) or text


def hash_turns(example: Example) -> list[int]:
    """The fingerprint of each assistant turn, or the one fingerprint of a plain text.

    Answers are left out, also those of earlier turns, so that correcting an answer changes no fingerprint.
    """
    if example.text is not None:
        return [_hash_text(normalize_text(example.text))]

    fingerprints = []
    inputs = ""
    for turn in example.messages:
        if turn["role"] == "assistant":
            fingerprints.append(_hash_text(inputs))
        elif turn["role"] != "system":
            inputs += normalize_text(turn["content"] or "") + "\n"
            for image in turn.get("images", ()):
                inputs += f"{image.digest}\n"
    return fingerprints or [_hash_text(inputs)]


def hash_system_message(example: Example) -> int:
    """The hash of the system message that opens `example`, or 0 if there is none."""
    if not example.messages or example.messages[0]["role"] != "system":
        return 0
    return _hash_repeated_text(example.messages[0]["content"])


def _hash_columns(example: Example) -> int:
    """The hash of the row's filled cells. They count as text, since a CSV file has no other type."""
    cells = drop_embedded(_to_json_tree(example.columns))
    filled = {name: value for name, value in cells.items() if value not in (None, "")}
    texts = {name: json.dumps(value, sort_keys=True, default=str).strip('"') for name, value in filled.items()}
    return _hash_text(repr(sorted(texts.items())))


def _to_json_tree(value: object) -> object:
    """A plug-in's mapping may fill the columns with arrays, sets, or keys that are no text."""
    if isinstance(value, np.ndarray):
        return value.tolist()
    if isinstance(value, Mapping):
        return {str(key): _to_json_tree(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json_tree(item) for item in value]
    if isinstance(value, set | frozenset):  # its order differs from process to process
        return sorted(map(str, value))
    return value


@lru_cache(maxsize=16)
def _hash_repeated_text(text: str) -> int:
    return _hash_text(normalize_text(text))


def _hash_text(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest())


@dataclass(frozen=True)
class TurnFingerprints:
    """The fingerprints of all turns of a dataset."""

    turns_T: np.ndarray
    counts_M: np.ndarray
    """The number of turns of each example, at least one."""

    @property
    def rows(self) -> np.ndarray:
        """The fingerprint of each example."""
        return self.turns_T[np.cumsum(self.counts_M) - 1]

    def select(self, is_selected_M: np.ndarray) -> TurnFingerprints:
        is_selected_T = np.repeat(is_selected_M, self.counts_M)
        return TurnFingerprints(self.turns_T[is_selected_T], self.counts_M[is_selected_M])


class FingerprintCollector:
    """Collects the fingerprints of examples as they are read: 20 bytes a row, and 8 more for each earlier turn."""

    def __init__(self):
        self._turns = array("Q")
        self._counts = array("i")
        self._systems = array("Q")

    def add(self, example: Example) -> None:
        turns = hash_turns(example)
        self._turns.extend(turns)
        self._counts.append(len(turns))
        self._systems.append(hash_system_message(example))

    def export(self) -> dict[str, np.ndarray]:
        """All hashes, for `merge`."""
        return {f"fingerprints.{name}": np.array(values) for name, values in self._list_arrays().items()}

    def merge(self, shard: Mapping[str, np.ndarray]) -> None:
        for name, values in self._list_arrays().items():
            values.frombytes(shard[f"fingerprints.{name}"].tobytes())

    def _list_arrays(self) -> dict[str, array[int]]:
        return {"turns": self._turns, "counts": self._counts, "systems": self._systems}

    def finish(self, digests_MB: np.ndarray) -> TurnFingerprints:
        """The fingerprints of all examples, whose `hash_tokenizer_input` is `digests_MB`.

        A system message is usually an instruction, and editing it must not make all rows new. It counts only for an
        input that occurs under many system messages, as when each holds a document. If nothing but the answer tells the
        rows apart, as when all ask for a poem, the whole row counts.
        """
        counts_M = np.asarray(self._counts)
        turns_T = np.asarray(self._turns, dtype=np.uint64)
        systems_M = np.asarray(self._systems, dtype=np.uint64)
        if _count_distinct(systems_M) > MAX_JOINED:
            turns_T = _add_telling_context(turns_T, np.repeat(systems_M, counts_M))

        fingerprints = TurnFingerprints(turns_T, counts_M)
        if _count_distinct(fingerprints.rows) == 1:
            whole_M = np.frombuffer(digests_MB[:, :8].tobytes(), STORED_TYPE).astype(np.uint64)
            return TurnFingerprints(whole_M, np.ones_like(counts_M))
        return fingerprints


def _add_telling_context(turns_T: np.ndarray, contexts_T: np.ndarray) -> np.ndarray:
    """`turns_T`, combined with the hash of its context wherever an input occurs in over `MAX_JOINED` contexts."""
    combined_T = turns_T ^ contexts_T
    firsts = np.unique(combined_T, return_index=True)[1]
    inputs, num_contexts = np.unique(turns_T[firsts], return_counts=True)
    return np.where(is_among(turns_T, inputs[num_contexts > MAX_JOINED]), combined_T, turns_T)


def collect_fingerprints(examples: Iterable[Example]) -> np.ndarray:
    """The distinct fingerprints of the turns of `examples`, of which there is at least one."""
    collector = FingerprintCollector()
    digests = bytearray()
    for example in examples:
        collector.add(example)
        digests += hash_tokenizer_input(example)
    fingerprints = collector.finish(np.frombuffer(digests, dtype=np.uint8).reshape(-1, DIGEST_BYTES))
    return join_fingerprints([fingerprints.turns_T])


def collect_task_fingerprints(examples: Sequence[Example]) -> np.ndarray:
    """`collect_fingerprints` for rows from whose columns an environment makes tasks. The columns count only for an
    input that serves many tasks, so that an id beside a prompt hides no twin."""
    hashes_M2 = np.array([(hash_turns(example)[-1], _hash_columns(example)) for example in examples], dtype=np.uint64)
    inputs_M, columns_M = hashes_M2.T
    tasks_M = _add_telling_context(inputs_M, columns_M)
    is_task_M = tasks_M != inputs_M
    if is_task_M.all():
        return join_fingerprints([tasks_M])

    others = collect_fingerprints(examples[index] for index in np.flatnonzero(~is_task_M).tolist())
    return join_fingerprints([tasks_M[is_task_M], others])


def find_seen(examples: Sequence[Example], trained: np.ndarray) -> np.ndarray:
    """Boolean mask of the `examples` whose input is among the fingerprints `trained`."""
    if not len(trained) or not len(examples):
        return np.zeros(len(examples), dtype=bool)

    # `trained` may be of several datasets, so a row is looked up in each form that a fingerprint can have.
    forms = array("Q")
    for example in examples:
        row = hash_turns(example)[-1]
        forms.append(row)
        forms.append(row ^ hash_system_message(example))
        forms.append(row ^ _hash_columns(example))
        forms.append(int.from_bytes(hash_tokenizer_input(example)[:8], "little"))
    is_known = is_among(np.asarray(forms, dtype=np.uint64), trained)
    return np.asarray(is_known.reshape(len(examples), -1).any(axis=1))


def join_fingerprints(parts: Iterable[np.ndarray]) -> np.ndarray:
    """The distinct fingerprints of all `parts`, sorted. `np.unique` would build a hash table of 60 bytes an element."""
    joined = np.sort(np.concatenate([NO_FINGERPRINTS, *parts]))
    is_first = np.ones(len(joined), dtype=bool)
    is_first[1:] = joined[1:] != joined[:-1]
    return joined[is_first]


def _count_distinct(fingerprints: np.ndarray) -> int:
    return len(join_fingerprints([fingerprints]))


def encode_fingerprints(fingerprints: np.ndarray) -> bytes:
    return fingerprints.astype(STORED_TYPE).tobytes()


def decode_fingerprints(contents: Iterable[bytes]) -> np.ndarray:
    return join_fingerprints(np.frombuffer(content, STORED_TYPE).astype(np.uint64) for content in contents)
