"""Where each row that was read went: into training, validation or the mask search, or out for a named reason."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from lmray.data.base import Example
from lmray.data.caching.examples import StoredExamples
from lmray.data.examples import Examples
from lmray.data.tokenization.table import NONE, Table


def count_rows(
    examples: Examples, tables: Mapping[str, Table], *, paired: bool, duplicates: np.ndarray = NONE
) -> dict[str, Any]:
    """`read`, `trained`, `held_out`, `searched`, `dropped` by reason, and `escaped`: rows with the text of a control
    token. Each row counts once, whatever its weight. `tables`: by the names of those three parts; `paired`: they hold
    two sequences for each example; `duplicates`: training sources that were left out for being held out too."""
    dropped = Counter(examples.dropped)
    counts: dict[str, int] = {"trained": 0, "searched": 0, "held_out": 0, "escaped": 0}
    for part, names in ((examples.train, ("trained", "searched")), (examples.eval, ("held_out",))):
        rows = _map_sources(part, paired=paired)
        left, whole = np.unique(rows), tables[names[0]]
        places = {name: tables[name].sources for name in names if name in tables}
        places["also held out"] = duplicates if part is examples.train else NONE
        places |= {"over max_length": whole.collect("dropped_S"), "no token to learn": whole.collect("empty_S")}
        for name, sources in places.items():
            is_here = np.isin(left, rows[sources])
            (counts if name in names else dropped)[name] += int(is_here.sum())
            left = left[~is_here]
        counts["escaped"] += len(np.unique(rows[whole.collect("escaped_S")]))
    used = counts["trained"] + counts["searched"] + counts["held_out"]
    assert examples.num_read == used + dropped.total(), f"of {examples.num_read} rows: {counts}, dropped {dropped}"
    return {"read": examples.num_read, **counts, "dropped": dict(+dropped)}


def describe_rows(counts: Mapping[str, Any]) -> str:
    """The sum, for a plan."""
    reasons = ", ".join(f"{count} {reason}" for reason, count in counts["dropped"].items())
    searched = f" + {counts['searched']} searched on" if counts["searched"] else ""
    dropped = f"{sum(counts['dropped'].values())} dropped" + (f" ({reasons})" if reasons else "")
    return f"{counts['read']} rows = {counts['trained']} trained{searched} + {counts['held_out']} held out + {dropped}"


def _map_sources(examples: Sequence[Example], *, paired: bool) -> np.ndarray:
    """For each source of a table that was made of `examples`, a number that identifies its row."""
    rows = examples.indices if isinstance(examples, StoredExamples) else np.arange(len(examples))
    return np.repeat(rows, 2) if paired else np.unique(rows)
