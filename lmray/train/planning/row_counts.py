"""Accounts for every row read: training, validation, mask search, or dropped for a stated reason."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from lmray.data.base import Example
from lmray.data.caching.examples import StoredExamples
from lmray.data.examples import DatasetSplits
from lmray.data.tokenization.table import NO_INDICES, TokenTable


def count_rows(
    examples: DatasetSplits, tables: Mapping[str, TokenTable], *, paired: bool, duplicates: np.ndarray = NO_INDICES
) -> dict[str, Any]:
    """Row counts: `read`, `trained`, `held_out`, `searched`, `dropped` by reason, and `escaped` (rows with the text of
    a control token). Each row counts once, whatever its weight. `tables` has the three splits by name, with two entries
    per example if `paired`. `duplicates` are training sources dropped for being in the validation set."""
    dropped = Counter(examples.dropped)
    counts: dict[str, int] = {"trained": 0, "searched": 0, "held_out": 0, "escaped": 0}
    for split, names in ((examples.train, ("trained", "searched")), (examples.eval, ("held_out",))):
        rows = _map_sources(split, paired=paired)
        is_remaining = np.bincount(rows) > 0
        table = tables[names[0]]
        by_name = {name: tables[name].sources for name in names if name in tables}
        by_name["also held out"] = duplicates if split is examples.train else NO_INDICES
        by_name |= {"over max_length": table.collect("dropped_S"), "no token to learn": table.collect("empty_S")}
        for name, sources in by_name.items():
            is_here = np.zeros_like(is_remaining)
            is_here[rows[sources]] = True
            (counts if name in names else dropped)[name] += int((is_here & is_remaining).sum())
            is_remaining &= ~is_here
        counts["escaped"] += len(np.unique(rows[table.collect("escaped_S")]))
    used = counts["trained"] + counts["searched"] + counts["held_out"]
    assert examples.num_read == used + dropped.total(), f"of {examples.num_read} rows: {counts}, dropped {dropped}"
    return {"read": examples.num_read, **counts, "dropped": dict(+dropped)}


def describe_rows(counts: Mapping[str, Any]) -> str:
    reasons = ", ".join(f"{count} {reason}" for reason, count in counts["dropped"].items())
    searched = f" + {counts['searched']} searched on" if counts["searched"] else ""
    dropped = f"{sum(counts['dropped'].values())} dropped" + (f" ({reasons})" if reasons else "")
    return f"{counts['read']} rows = {counts['trained']} trained{searched} + {counts['held_out']} held out + {dropped}"


def _map_sources(examples: Sequence[Example], *, paired: bool) -> np.ndarray:
    """The row id of each source index of a table tokenized from `examples`."""
    rows = examples.indices if isinstance(examples, StoredExamples) else np.arange(len(examples))
    return np.repeat(rows, 2) if paired else np.flatnonzero(np.bincount(rows))
