"""The split of `data.eval.by_content`, in which a row's side follows from its fingerprint, not from the other rows.

Shapes: M examples in reading order, T turns, G groups.
"""

from __future__ import annotations

import numpy as np

from lmray.data.chat.conversations import is_among
from lmray.data.splitting.fingerprints import MAX_JOINED, TurnFingerprints
from lmray.data.splitting.group_ids import hash64

NO_ID = 0
"""The group id of a row that has none."""


def find_groups(fingerprints: TurnFingerprints, ids_M: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Groups twins, the rows of one conversation, and the rows with one id.

    Returns:
        The key of each example's group, and a Boolean mask of the examples that are a greeting alone. Longer rows train
        the turn of such an example, so it cannot be held out.
    """
    keys_M, is_greeting_M = _name_conversations(fingerprints)
    has_id_M = ids_M != NO_ID
    if not has_id_M.any():
        return keys_M, is_greeting_M

    groups_M = _join_ids(keys_M, ids_M, joins_M=has_id_M & ~is_greeting_M)
    return groups_M, is_greeting_M & ~has_id_M


def _name_conversations(fingerprints: TurnFingerprints) -> tuple[np.ndarray, np.ndarray]:
    """The fingerprint of each example's first turn that is no greeting, and whether it has no such turn."""
    rows_M = fingerprints.rows
    turns_T = fingerprints.turns_T
    if len(turns_T) == len(rows_M):
        return rows_M, np.zeros(len(rows_M), dtype=bool)

    # Each conversation is counted once, by its longest row.
    lasts_M = np.cumsum(fingerprints.counts_M) - 1
    is_earlier_T = turns_T != np.repeat(rows_M, fingerprints.counts_M)
    is_longest_M = np.zeros(len(rows_M), dtype=bool)
    is_longest_M[np.unique(rows_M, return_index=True)[1]] = True
    is_longest_M &= ~is_among(rows_M, turns_T[is_earlier_T])

    # Consecutive assistant turns have one input, which counts once.
    is_counted_T = is_earlier_T & np.repeat(is_longest_M, fingerprints.counts_M)
    is_counted_T[:-1] &= turns_T[:-1] != turns_T[1:]
    shared, num_conversations = np.unique(turns_T[is_counted_T], return_counts=True)
    is_greeting_T = is_among(turns_T, shared[num_conversations > MAX_JOINED])

    # Whatever precedes a greeting is shared as widely, so the greetings of a row are its first turns.
    firsts_M = lasts_M + 1 - fingerprints.counts_M
    num_greetings_M = np.add.reduceat(is_greeting_T.astype(np.int32), firsts_M)
    return turns_T[np.minimum(firsts_M + num_greetings_M, lasts_M)], is_greeting_T[lasts_M]


def _join_ids(keys_M: np.ndarray, ids_M: np.ndarray, *, joins_M: np.ndarray) -> np.ndarray:
    """The group of each example: that of its id, or else that of its twins. Ids that share an input become one."""
    keys, ids = np.unique(np.stack([keys_M[joins_M], ids_M[joins_M]]), axis=1)
    distinct, starts, counts = np.unique(keys, return_index=True, return_counts=True)

    parents: dict[int, int] = {}

    def find_root(id: int) -> int:
        while id in parents:
            parent = parents[id]
            parents[id] = parents.get(parent, parent)  # halves the path for the next search
            id = parent
        return id

    is_link = (counts > 1) & (counts <= MAX_JOINED)
    for start, count in zip(starts[is_link].tolist(), counts[is_link].tolist(), strict=True):
        first, *others = sorted({find_root(id) for id in ids[start : start + count].tolist()})
        parents.update(dict.fromkeys(others, first))

    groups_M = np.where(ids_M == NO_ID, keys_M, ids_M)
    is_twin_M = (ids_M == NO_ID) & is_among(keys_M, distinct[counts <= MAX_JOINED])
    groups_M[is_twin_M] = ids[starts[np.searchsorted(distinct, keys_M[is_twin_M])]]

    is_joined_M = is_among(groups_M, np.array([*parents], dtype=np.uint64))
    groups_M[is_joined_M] = np.array([find_root(id) for id in groups_M[is_joined_M].tolist()], dtype=np.uint64)
    return groups_M


def select_groups(
    keys_G: np.ndarray,
    sizes_G: np.ndarray,
    is_allowed_G: np.ndarray,
    strata_G: np.ndarray | None,
    *,
    fraction: float,
    seed: int,
) -> np.ndarray:
    """Boolean mask of the groups to hold out, among the allowed ones.

    Each group draws a number from its key, and is held out if that number is below `fraction`. The numbers also decide
    which groups change sides where chance has left the validation set far too small, or a stratum on one side.
    """
    draws_G = _draw_uniform(keys_G, seed)
    wanted = fraction * sizes_G.sum()

    # One input that fills much of the file would otherwise be most of the validation set.
    is_small_G = is_allowed_G & (sizes_G <= 2 * wanted)
    if sizes_G[is_small_G].sum() >= wanted:
        is_allowed_G = is_small_G
    candidates = np.flatnonzero(is_allowed_G)
    candidates = candidates[np.argsort(draws_G[candidates], kind="stable")]

    num_drawn = np.count_nonzero(draws_G[candidates] < fraction)
    num_needed = np.searchsorted(np.cumsum(sizes_G[candidates]), wanted / 2) + 1
    count = min(max(num_drawn, num_needed), max(1, len(keys_G) - 1))
    chosen_G = np.zeros(len(keys_G), dtype=bool)
    chosen_G[candidates[:count]] = True
    if strata_G is None:
        return chosen_G

    stratified_G = _put_strata_on_both_sides(chosen_G, draws_G, is_allowed_G, strata_G)
    return stratified_G if stratified_G.any() else chosen_G


def _put_strata_on_both_sides(
    chosen_G: np.ndarray, draws_G: np.ndarray, is_allowed_G: np.ndarray, strata_G: np.ndarray
) -> np.ndarray:
    """A stratum keeps a group for training, and gives a group to the validation set if it has two."""
    chosen_G = chosen_G.copy()
    order_G = np.lexsort((draws_G, ~is_allowed_G, strata_G))
    for members in np.split(order_G, np.flatnonzero(np.diff(strata_G[order_G])) + 1):
        if chosen_G[members].all():
            chosen_G[members[-1]] = False
        elif len(members) > 1 and not chosen_G[members].any():
            chosen_G[members[0]] = is_allowed_G[members[0]]
    return chosen_G


def _draw_uniform(keys_G: np.ndarray, seed: int) -> np.ndarray:
    """A number from 0 to 1 for each key, by the mixing function of SplitMix64 (Steele, Lea and Flood, 2014)."""
    mixed_G = keys_G ^ np.uint64(hash64(f"{seed} split"))
    mixed_G = (mixed_G ^ (mixed_G >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed_G = (mixed_G ^ (mixed_G >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return (mixed_G ^ (mixed_G >> np.uint64(31))) / 2.0**64
