"""Finds the rows of logs that add nothing to other rows.

A chat API is stateless: each request repeats the conversation so far. Training on every row would train the first turn
once for each later one, and put the answers of validation rows into the prompts of training rows.

Rows are compared by 64-bit hashes, so their order, files and shards do not matter. A row takes 24 bytes, and 8 more for
each earlier assistant turn.
"""

from __future__ import annotations

import hashlib
import json
from array import array
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from lmray.data.base import Example
from lmray.data.chat.turn_weights import Turn
from lmray.data.reasoning import split_reasoning
from lmray.models.vision.image import Image

if TYPE_CHECKING:
    import numpy as np

# Why a row is dropped. These are keys in `plan.json`.
CONTINUED = "continued by a longer row"
REPEATED = "logged again"
AFTER_FLAW = "continuing an incomplete or refused response"

Tools = Sequence[dict[str, Any]] | None
_ARRAYS = ("indices", "lengths", "prefixes", "contents", "flawed")


class ConversationIndex:
    """The hashes of logged conversations, in the order of their examples."""

    def __init__(self):
        self.indices = array("q")
        """The index of each row's example."""
        self.lengths = array("q")
        """Each row's number of assistant turns."""
        self.prefixes = array("q")
        """For each of those turns, the hash of the conversation through it."""
        self.contents = array("q")
        """Each row's hash, with the parts of its response that a client may not send back."""
        self.flawed = array("q")
        """The hashes of conversations through a response that was left out."""

    def add(self, index: int, example: Example) -> None:
        prefixes = _hash_prefixes(example.messages, example.tools)
        response = example.messages[-1]
        content = _encode([prefixes[-1], response["content"], response.get("reasoning_content")])
        self.indices.append(index)
        self.lengths.append(len(prefixes))
        self.prefixes.extend(prefixes)
        self.contents.append(_to_int(hashlib.sha256(content).digest()))

    def add_flawed(self, turns: Sequence[Turn], tools: Tools) -> None:
        self.flawed.extend(_hash_prefixes(turns, tools)[-1:])

    def export(self) -> dict[str, np.ndarray]:
        """All hashes, for `merge`."""
        import numpy as np

        return {f"conversations.{name}": np.array(getattr(self, name)) for name in _ARRAYS}

    def merge(self, shard: Mapping[str, np.ndarray], first: int) -> None:
        """Adds the hashes of a shard whose first example has the index `first`."""
        for name in _ARRAYS:
            values = shard[f"conversations.{name}"]
            getattr(self, name).extend((values + first if name == "indices" else values).tolist())

    def find_redundant(self) -> dict[str, np.ndarray]:
        """The indices of the examples to drop, by reason."""
        import numpy as np

        if not self.indices:
            return {}
        indices, lengths, prefixes, contents, flawed = (np.asarray(getattr(self, name)) for name in _ARRAYS)
        last = np.cumsum(lengths) - 1
        ends = prefixes[last]

        # All assistant turns of a row are trained, so one that was left out must not return as a later row's history.
        flawed = flawed[~is_among(flawed, ends)]
        is_after_flaw = np.logical_or.reduceat(is_among(prefixes, flawed), last + 1 - lengths)

        is_history = np.repeat(~is_after_flaw, lengths)
        is_history[last] = False
        is_continued = is_among(ends, prefixes[is_history]) & ~is_after_flaw

        is_repeated = ~is_after_flaw & ~is_continued
        is_repeated[np.unique(contents, return_index=True)[1]] = False
        return {CONTINUED: indices[is_continued], REPEATED: indices[is_repeated], AFTER_FLAW: indices[is_after_flaw]}


def is_among(values: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Like `np.isin`, without its hash table, which takes 60 bytes an element."""
    import numpy as np

    if not len(others):
        return np.zeros(len(values), dtype=bool)
    others = np.sort(others)
    return others.take(np.searchsorted(others, values), mode="clip") == values


def _hash_prefixes(turns: Sequence[Turn], tools: Tools) -> list[int]:
    """The hash of the conversation through each assistant turn. Other tools make it another conversation."""
    digest = hashlib.sha256(_encode(sorted(tools or (), key=lambda tool: tool["function"]["name"])))
    hashes = []
    for turn in turns:
        digest.update(_encode(_reduce_turn(turn)))
        if turn["role"] == "assistant":
            hashes.append(_to_int(digest.digest()))
    return hashes


def is_same_turn(first: Turn, second: Turn) -> bool:
    """Whether two turns are equal but for how a client spells them."""
    return _encode(_reduce_turn(first)) == _encode(_reduce_turn(second))


def _reduce_turn(turn: Turn) -> list[Any]:
    """What stays the same when a client sends a turn back. It may change the ids of calls and the spelling of their
    arguments, and drop the reasoning, the text beside a call, and white space."""
    if calls := turn.get("tool_calls"):
        return ["calls", [call["function"] for call in calls]]
    text = split_reasoning(turn["content"])[1] if turn["role"] == "assistant" else turn["content"]
    images = [image.digest for image in turn.get("images", ()) if isinstance(image, Image)]
    return [turn["role"], text.strip(), images]


def _encode(value: object) -> bytes:
    return json.dumps(normalize_json(value), sort_keys=True, default=str).encode()


def normalize_json(value: object) -> Any:
    """`value` without what JSON libraries write differently: null fields, and `1.0` for `1`."""
    if isinstance(value, dict):
        return {key: normalize_json(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [normalize_json(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _to_int(digest: bytes) -> int:
    return int.from_bytes(digest[:8], signed=True)
