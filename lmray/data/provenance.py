"""The mark of model-generated rows: a column that says how each was made, and from which parents.

A parent is the real prompt or the passage that a row was made from; its id is a 64-bit hash of its content.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

COLUMN = "provenance"


def make_provenance(parents: Sequence[int], **facts: object) -> dict[str, Any]:
    """The value of the column `provenance`."""
    return {"model_generated": True, "parents": [f"{parent:016x}" for parent in parents], **facts}


def read_parents(columns: Mapping[str, Any]) -> tuple[int, ...] | None:
    """The parents' ids of a model-generated row, which may be none; None for a real row."""
    provenance = columns.get(COLUMN)
    if not isinstance(provenance, dict) or provenance.get("model_generated") is not True:
        return None
    parents = provenance.get("parents")
    named = parents if isinstance(parents, list) else ()
    return tuple(int(parent, 16) for parent in named if isinstance(parent, str) and _is_id(parent))


def _is_id(text: str) -> bool:
    return len(text) == 16 and not text.strip("0123456789abcdef")
