"""Dataset statistics for the run's report: lengths, supervised tokens and source files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from lmray.data.caching.row_locations import NO_ROW
from lmray.data.tokenization.table import TokenTable
from lmray.store.storage.files import sha256_json
from lmray.train.planning.prepare import PreparedTraining

NUM_BINS = 20
MAX_LISTED = 100_000
"""Maximum rows of a split that are listed; above it only their digest is given."""
MAX_FILES = 12
"""Maximum files listed individually; above it they are grouped by folder."""


def compute_statistics(prepared: PreparedTraining) -> dict[str, Any]:
    """JSON statistics of `train` and `eval`: `examples`, `tokens`, `supervised_tokens`, a `lengths` histogram, and the
    same counts per file in `sources`. If a mask search has reserved rows, there is also `search`, and each split has
    `rows`, `rows_digest` and `rows_in`, which show that the splits are disjoint."""
    parts = {"train": prepared.train.examples, "search": prepared.search.examples, "eval": prepared.eval.examples}
    stats = {name: _describe_split(examples) for name, examples in parts.items() if examples}
    if "search" in stats:
        for name in stats:
            stats[name] |= _describe_rows(parts[name])
    return stats


def _describe_rows(examples: TokenTable) -> dict[str, Any]:
    """The number of distinct source rows, a digest of their locations and, up to MAX_LISTED, their numbers by file."""
    chosen = np.unique(examples.sources)
    locations = sorted({examples.locations[int(row)] for row in chosen})
    stats: dict[str, Any] = {"rows": len(locations), "rows_digest": sha256_json(locations)}
    if len(locations) <= MAX_LISTED:
        files = examples.locations.files_M[chosen]
        rows = examples.locations.rows_M[chosen]
        order = np.lexsort((rows, files))
        used, firsts = np.unique(files[order], return_index=True)
        parts = np.split(rows[order], firsts[1:])
        names = examples.locations.names
        stats["rows_in"] = {names[file]: format_ranges(part) for file, part in zip(used.tolist(), parts, strict=True)}
    return stats


def format_ranges(numbers: np.ndarray) -> str:
    """Formats row numbers in any order as ranges: `1-3, 7`. NO_ROW is ignored."""
    ascending = np.unique(numbers[numbers != NO_ROW])
    if not len(ascending):
        return ""
    runs = np.split(ascending, np.flatnonzero(np.diff(ascending) > 1) + 1)
    return ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)


def _describe_split(examples: TokenTable) -> dict[str, Any]:
    columns = {"examples": np.ones(len(examples), np.int64), "tokens": examples.lengths}
    columns["supervised_tokens"] = examples.supervised
    file_of = examples.locations.files_M[examples.sources]
    names = examples.locations.names
    used = np.unique(file_of).tolist()
    by_folder = len(used) > MAX_FILES
    sources: dict[str, dict[str, int]] = {}
    by_file = {name: np.bincount(file_of, column, len(names)) for name, column in columns.items()}
    for index in used:
        source = str(Path(names[index]).parent) if by_folder else names[index]
        counts = sources.setdefault(source, dict.fromkeys(columns, 0))
        for name, sums in by_file.items():
            counts[name] += int(sums[index])
    totals = {name: int(column.sum()) for name, column in columns.items()}
    return totals | {"lengths": make_histogram(examples.lengths), "sources": dict(sorted(sources.items()))}


def make_histogram(lengths: Sequence[int] | np.ndarray) -> dict[str, list[int]]:
    """A histogram of at most NUM_BINS equal bins.

    `counts[i]` is the number of `lengths` in `[edges[i], edges[i + 1])`.
    """
    low = int(np.min(lengths))
    high = int(np.max(lengths))
    width = max(1, -(-(high - low + 1) // NUM_BINS))
    counts = np.bincount((np.asarray(lengths) - low) // width).tolist()
    return {"edges": [low + width * index for index in range(len(counts) + 1)], "counts": counts}
