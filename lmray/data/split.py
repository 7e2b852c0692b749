"""The validation split, the mask search split and source weights, computed from a few bytes per example.

Shapes: M examples in reading order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from decimal import ROUND_HALF_UP, Decimal

import numpy as np

from lmray.data.base import Example
from lmray.data.group_ids import hash64, hash_prompt
from lmray.data.provenance import read_parents
from lmray.data.spec import DataSource, EvalData
from lmray.errors import ConfigError, DataError


def get_group_id(example: Example, spec: EvalData) -> int:
    """The 64-bit group id of `example`; a split keeps groups together. Raises ConfigError for a missing column."""
    if spec.by is None:
        return hash_prompt(example, None) if spec.by_prompt else hash64(example.where)
    if spec.by not in example.columns:
        if read_parents(example.columns) is not None:
            return hash_prompt(example, None)
        found = f"no column `{spec.by}` in {example.where}"
        raise ConfigError("data.eval.by", found, allowed=", ".join(example.columns))
    return hash64(f"{spec.seed} {example.columns[spec.by]}")


def select_validation(groups_M: np.ndarray, spec: EvalData) -> np.ndarray:
    """Boolean mask of the validation examples: whole groups (uint64 ids), in an order fixed by their names and the
    seed, until the fraction `split` is reached."""
    assert spec.split is not None
    group_ids, first, group_M, sizes = np.unique(groups_M, return_index=True, return_inverse=True, return_counts=True)
    if spec.by is None:  # paths are not stable, so groups are named by order of appearance
        names = np.empty(len(first), dtype=np.int64)
        names[np.argsort(first)] = np.arange(len(first))
        group_ids = np.fromiter((hash64(f"{spec.seed} {name}") for name in names), np.uint64, len(names))
    order = np.argsort(group_ids, kind="stable")
    enough = np.searchsorted(np.cumsum(sizes[order]), spec.split * len(groups_M)) + 1
    chosen = np.zeros(len(sizes), dtype=bool)
    chosen[order[:enough]] = True
    return chosen[group_M]


def select_real_validation(groups_M: np.ndarray, generated: np.ndarray, spec: EvalData) -> np.ndarray:
    """Like `select_validation`, as if the model-generated examples at the indices `generated` were not there. Raises
    DataError if there are no others."""
    is_real_M = ~np.isin(np.arange(len(groups_M)), generated)
    is_eval_M = np.zeros(len(groups_M), dtype=bool)
    if not is_real_M.any():
        hint = "add real rows to `data.train`, name them in `data.eval.sources`, or set `data.eval=null`"
        raise DataError("data.eval.split", "every row is model-generated; evaluation uses real rows only", hint=hint)
    is_eval_M[is_real_M] = select_validation(groups_M[is_real_M], spec)
    return is_eval_M


def find_relatives(
    parents: Mapping[int, tuple[int, ...]], held_out: np.ndarray, load: Callable[[int], Example]
) -> np.ndarray:
    """The indices among the keys of `parents` that have a parent among the examples at the indices `held_out`."""
    ids = {hash_prompt(load(index), None) for index in held_out.tolist()}
    return np.array([index for index, own in parents.items() if not ids.isdisjoint(own)], dtype=np.int64)


def select_search_examples(sources_M: np.ndarray, groups_R: np.ndarray, fraction: float, seed: int) -> np.ndarray:
    """Boolean mask of the examples reserved for the mask search: at least one whole group, in seeded order, as close as
    possible to `fraction` of the rows. `sources_M` is each example's row and `groups_R` (uint64) each row's group.
    Raises DataError if no group would be left for training."""
    rows = np.unique(sources_M)
    group_ids, group_of_row, sizes = np.unique(groups_R[rows], return_inverse=True, return_counts=True)
    if len(group_ids) < 2:
        found = f"has {len(rows)} row(s) of one group, so reserving rows for the mask search leaves none to train on"
        raise DataError("data.train", found, hint="add data: rows with one prompt, or one `data.eval.by`, are a group")
    order = np.argsort(np.fromiter((hash64(f"{seed} search {id}") for id in group_ids), np.uint64, len(group_ids)))
    count = 1 + np.abs(np.cumsum(sizes[order])[:-1] - fraction * len(rows)).argmin()
    chosen = np.zeros(len(group_ids), dtype=bool)
    chosen[order[:count]] = True
    return np.isin(sources_M, rows[chosen[group_of_row]])


def select_fraction(groups_M: np.ndarray, fraction: float, seed: int) -> np.ndarray:
    """Boolean mask of at least one whole group (uint64 ids), in seeded order, as close as possible to `fraction` of the
    examples. The masks of one seed are nested. If there is only one group, each example is its own."""
    if len(np.unique(groups_M)) == 1:
        groups_M = np.arange(len(groups_M), dtype=np.uint64)
    group_ids, group_M, sizes = np.unique(groups_M, return_inverse=True, return_counts=True)
    order = np.argsort(np.fromiter((hash64(f"{seed} fraction {id}") for id in group_ids), np.uint64, len(group_ids)))
    count = 1 + np.abs(np.cumsum(sizes[order]) - fraction * len(groups_M)).argmin()
    return np.isin(group_M, order[:count])


def apply_weight(indices: np.ndarray, source: DataSource) -> np.ndarray:
    """One epoch of the examples at `indices`: `weight` times their number, rounded half up.

    Each is repeated by the integer part of the weight, and the fraction adds evenly spaced ones, deterministically.
    Raises DataError if a small weight leaves none.
    """
    total = (Decimal(str(source.weight)) * len(indices)).to_integral_value(ROUND_HALF_UP)
    if len(indices) and not total:
        found = f"`weight: {source.weight}` of {len(indices)} example(s) leaves none"
        raise DataError(f"data source `{source.source}`", found, hint="raise the weight, or remove the source")
    repeats, count = divmod(int(total), max(1, len(indices)))
    return np.concatenate([*[indices] * repeats, indices[np.arange(count) * len(indices) // max(1, count)]])
