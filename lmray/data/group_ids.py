"""64-bit ids of the groups that a split keeps together."""

from __future__ import annotations

import hashlib
import json

from lmray.data.base import Example
from lmray.data.chat.contents import get_digest
from lmray.data.chat.turn_weights import strip_weights
from lmray.data.provenance import read_parents


def hash_prompt(example: Example, by: str | None) -> int:
    """A 64-bit group id from the column `by`; without it, from the prompt or the plain text. A model-generated row
    without that column is in the group of its first parent's prompt."""
    parents = read_parents(example.columns)
    if by is not None and (parents is None or by in example.columns):
        return hash64(str(example.columns[by]))
    if parents:
        return parents[0]
    prompt = [example.text] if example.text is not None else [*strip_weights(example.prompt), example.tools]
    return hash64(json.dumps(prompt, ensure_ascii=False, sort_keys=True, default=get_digest))


def hash64(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()[:8])
