"""The validation split, the mask search split and source weights, computed from a few bytes per example.

Shapes: M examples in reading order, G groups.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from decimal import ROUND_HALF_UP, Decimal

import numpy as np

from lmray.data.base import Example
from lmray.data.provenance import read_parents
from lmray.data.question import MAX_CHOICES
from lmray.data.spec import DataSource, EvalData
from lmray.data.splitting.content_split import NO_ID, find_groups, select_groups
from lmray.data.splitting.fingerprints import TurnFingerprints
from lmray.data.splitting.group_ids import hash64, hash_prompt, list_prompt_ids, read_group_id
from lmray.errors import ConfigError, DataError


def get_group_id(example: Example, spec: EvalData) -> int:
    """The 64-bit group id of `example`; a split keeps groups together. Raises ConfigError for a missing column."""
    if spec.by_content:
        group = "" if spec.by is None else read_group_id(example, spec.by)
        return hash64(group) if group else NO_ID
    if spec.by is None:
        return hash_prompt(example, None) if spec.by_prompt else hash64(example.where)
    if spec.by not in example.columns:
        if read_parents(example.columns) is not None:
            return hash_prompt(example, None)
        found = f"no column `{spec.by}` in {example.where}"
        raise ConfigError("data.eval.by", found, allowed=", ".join(example.columns))
    return hash64(f"{spec.seed} {example.columns[spec.by]}")


def get_label_id(example: Example) -> int:
    """The 64-bit id of the label of `example`, which is its completion."""
    return hash64(example.completion.strip() if example.messages else "")


def select_validation(groups_M: np.ndarray, spec: EvalData, labels_M: np.ndarray | None = None) -> np.ndarray:
    """Boolean mask of the validation examples: whole groups (uint64 ids), in an order fixed by their names and the
    seed, until the fraction `split` is reached. With the ids `labels_M`, that holds for each label."""
    assert spec.split is not None
    group_ids, first, group_M, sizes = np.unique(groups_M, return_index=True, return_inverse=True, return_counts=True)
    if spec.by is None:  # paths are not stable, so groups are named by order of appearance
        names = np.empty(len(first), dtype=np.int64)
        names[np.argsort(first)] = np.arange(len(first))
        group_ids = np.fromiter((hash64(f"{spec.seed} {name}") for name in names), np.uint64, len(names))
    order = np.argsort(group_ids, kind="stable")
    if labels_M is not None:
        chosen = _select_by_label(order, sizes, _find_strata(group_M, labels_M), spec.split)
        if chosen.any():
            return chosen[group_M]

    enough = np.searchsorted(np.cumsum(sizes[order]), spec.split * len(groups_M)) + 1
    chosen = np.zeros(len(sizes), dtype=bool)
    chosen[order[:enough]] = True
    return chosen[group_M]


def select_by_content(
    fingerprints: TurnFingerprints, ids_M: np.ndarray, spec: EvalData, labels_M: np.ndarray | None = None
) -> np.ndarray:
    """Boolean mask of the validation examples of a split `by_content`. `ids_M` are those of `get_group_id`."""
    assert spec.split is not None
    groups_M, is_greeting_M = find_groups(fingerprints, ids_M)
    if (groups_M == groups_M[0]).all() and (ids_M == NO_ID).all():
        # Copies of one row can only be split by position. The plan warns that the validation rows are trained on.
        groups_M = np.arange(len(groups_M), dtype=np.uint64)
    keys_G, group_M, sizes_G = np.unique(groups_M, return_inverse=True, return_counts=True)
    is_allowed_G = np.ones(len(keys_G), dtype=bool)
    is_allowed_G[group_M[is_greeting_M]] = False

    strata_G = None if labels_M is None else _find_strata(group_M, labels_M)
    return select_groups(keys_G, sizes_G, is_allowed_G, strata_G, fraction=spec.split, seed=spec.seed)[group_M]


def _find_strata(group_M: np.ndarray, labels_M: np.ndarray) -> np.ndarray:
    """For each group, the rank of its rarest label. Completions that occur once share the stratum -1 if there are too
    many to be labels, as when chats are mixed in."""
    _, label_M, counts = np.unique(labels_M, return_inverse=True, return_counts=True)
    ranks = np.argsort(np.argsort(counts, kind="stable"))
    if np.count_nonzero(counts == 1) > min(MAX_CHOICES, len(labels_M) / 2):
        ranks[counts == 1] = -1
    strata_G = np.full(group_M.max() + 1, len(counts))
    np.minimum.at(strata_G, group_M, ranks[label_M])
    return strata_G


def _select_by_label(order_G: np.ndarray, sizes_G: np.ndarray, strata_G: np.ndarray, fraction: float) -> np.ndarray:
    """Boolean mask of the first groups of each stratum, as close as possible to `fraction` of its examples. A stratum
    keeps a group for training, and gives one if it has two."""
    chosen_G = np.zeros(len(sizes_G), dtype=bool)
    order_G = order_G[np.argsort(strata_G[order_G], kind="stable")]
    for members in np.split(order_G, np.flatnonzero(np.diff(strata_G[order_G])) + 1):
        if len(members) > 1:
            totals = np.cumsum(sizes_G[members])
            count = 1 + np.abs(totals[:-1] - fraction * totals[-1]).argmin()
            chosen_G[members[:count]] = True
    return chosen_G


def select_real_validation(
    groups_M: np.ndarray,
    generated: np.ndarray,
    spec: EvalData,
    labels_M: np.ndarray | None = None,
    fingerprints: TurnFingerprints | None = None,
) -> np.ndarray:
    """Like `select_validation`, as if the model-generated examples at the indices `generated` were not there. A split
    `by_content` needs `fingerprints`. Raises DataError if there are no other examples."""
    is_real_M = ~np.isin(np.arange(len(groups_M)), generated)
    is_eval_M = np.zeros(len(groups_M), dtype=bool)
    if not is_real_M.any():
        hint = "add real rows to `data.train`, name them in `data.eval.sources`, or set `data.eval=null`"
        raise DataError("data.eval.split", "every row is model-generated; evaluation uses real rows only", hint=hint)
    real_labels = None if labels_M is None else labels_M[is_real_M]
    if spec.by_content:
        assert fingerprints is not None
        is_eval_M[is_real_M] = select_by_content(fingerprints.select(is_real_M), groups_M[is_real_M], spec, real_labels)
    else:
        is_eval_M[is_real_M] = select_validation(groups_M[is_real_M], spec, real_labels)
    return is_eval_M


def find_relatives(
    parents: Mapping[int, tuple[int, ...]], held_out: np.ndarray, load: Callable[[int], Example], num_examples: int
) -> np.ndarray:
    """The indices among the keys of `parents` that have a parent among the examples at the indices `held_out`."""
    known = [list_prompt_ids(load(index)) for index in held_out.tolist()]
    ids = {own[0] for own in known}

    # The turns alone name no parent if several prompts share them, as when the input is in the system message.
    named = {id for own in parents.values() for id in own}
    prompts_by_turns = {own[-1]: set[int]() for own in known if own[0] not in named and own[-1] in named}
    if prompts_by_turns:
        for own in (list_prompt_ids(load(index)) for index in range(num_examples) if index not in parents):
            prompts_by_turns.get(own[-1], set()).add(own[0])
        ids.update(turns for turns, prompts in prompts_by_turns.items() if len(prompts) == 1)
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
