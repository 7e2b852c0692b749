"""Prefix sharing: finds the prefixes that the examples of a micro-batch share, and lays them out as a `PrefixTree`.

Sorted by token ids, each example shares its longest prefix with the one before it. Attention under a mask is quadratic
in the length of a row, so the sorted examples are split into as many rows as cost least. Runs on the CPU, in batching.

Shapes: R rows of S tokens in the tree; B sequences of T tokens in the micro-batch; E examples.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise

import numpy as np
import torch

from lmray.data.batching.batch import Batch
from lmray.models.ops.prefix_tree import PrefixTree, TokenPath

PadLength = Callable[[int], int]
MIN_SAVING = 0.1
"""By default, a micro-batch gets its tree if that saves this fraction of the tokens and of the estimated cost."""


@dataclass(frozen=True)
class PrefixSharing:
    """When and how a run shares prefixes. The field names are stored in `plan.json`."""

    min_saving: float = 0.0
    """Fraction of a micro-batch's tokens, and of its cost, that a tree must save. 0: any shared token is enough."""
    attention_cost: float | None = None
    """Cost of one pair of query and key under a mask, relative to a token's linear layers. None for kernels that
    take a single row and need no dense mask over it."""
    is_eager: bool = False
    """Whether attention stores all its scores, so that a tree must not have more of them."""
    max_length: int | None = None
    """Longer examples share nothing, because their RoPE frequencies depend on their length."""
    keeps_groups: bool = False
    """Whether a step's rows are sorted before they are split, so that the completions of a prompt meet."""

    def attach_tree(self, batch: Batch, pad_length: PadLength = lambda longest: longest) -> Batch:
        """`batch`, which is on the CPU, with its prefix tree; unchanged if that saves too little."""
        ids = batch.input_ids_BT.numpy().ravel()
        width = batch.input_ids_BT.shape[1]
        spans = [
            slice(*bounds)
            for row, lengths in enumerate(batch.lengths)
            for bounds in pairwise(accumulate(lengths, initial=row * width))
        ]
        spans.sort(key=lambda span: (self._is_too_long(ids[span]), ids[span].astype(">u4").tobytes()))
        examples = [ids[span] for span in spans]
        shared_E = np.array([0, *(self._count_shared(*both) for both in pairwise(examples))])
        layout = self._choose_layout(batch, np.array(list(map(len, examples))), shared_E, pad_length)
        return batch if layout is None else replace(batch, prefix_tree=_build_tree(batch, spans, shared_E, *layout))

    def _is_too_long(self, ids: np.ndarray) -> bool:
        return self.max_length is not None and len(ids) > self.max_length

    def _count_shared(self, previous: np.ndarray, ids: np.ndarray) -> int:
        if self._is_too_long(ids):  # these are sorted last
            return 0
        length = min(len(previous), len(ids))
        differences = np.flatnonzero(previous[:length] != ids[:length])
        return int(differences[0]) if len(differences) else length

    def _choose_layout(
        self, batch: Batch, lengths_E: np.ndarray, shared_E: np.ndarray, pad_length: PadLength
    ) -> tuple[int, int] | None:
        """The examples per row and the row length of the cheapest tree; None if no tree saves enough."""
        count = len(lengths_E)
        num_sequences, width = batch.input_ids_BT.shape
        sizes = {count} if self.attention_cost is None else {-(-count // rows) for rows in range(1, count + 1)}
        is_masked = count > num_sequences  # causal attention without a mask skips half of the pairs
        unshared = self._estimate_cost(num_sequences, width, pairs=1.0 if is_masked else 0.5)
        layouts = []
        for size in sizes:
            firsts_R = np.arange(0, count, size)
            tokens_R = np.add.reduceat(lengths_E - shared_E, firsts_R) + shared_E[firsts_R]
            length = pad_length(int(tokens_R.max()))
            cost = self._estimate_cost(len(firsts_R), length)
            saving = 1 - tokens_R.sum() / batch.num_tokens
            has_more_scores = self.is_eager and len(firsts_R) * length**2 > num_sequences * width**2
            pays = min(saving, 1 - cost / unshared) >= self.min_saving and not has_more_scores
            if saving > 0 and (pays or not self.min_saving):
                layouts.append((cost, size, length))
        return min(layouts)[1:] if layouts else None

    def _estimate_cost(self, num_rows: int, length: int, *, pairs: float = 1.0) -> float:
        return num_rows * length * (1 + pairs * length * (self.attention_cost or 0.0))


def _build_tree(batch: Batch, spans: Sequence[slice], shared_E: np.ndarray, size: int, length: int) -> PrefixTree:
    """The tree of `size` examples per row of `length` tokens. `spans`: the sorted examples in the flattened batch."""
    ids = batch.input_ids_BT.numpy().ravel()
    num_rows = -(-len(spans) // size)
    tree_ids = np.full(num_rows * length, ids[0])  # any token serves as padding
    positions = np.zeros_like(tree_ids)
    counts = np.zeros_like(tree_ids)
    indices = np.zeros_like(ids)
    ends = np.tile(np.arange(1, length + 1), num_rows)
    paths: list[TokenPath] = []
    stop = 0
    for number, span in enumerate(spans):
        row_start = number // size * length
        if number % size == 0:  # the first example of a row has none before it to share with
            start = row_start
            num_shared = 0
        else:
            start = stop
            num_shared = int(shared_E[number])
        stop = start + span.stop - span.start - num_shared
        own = np.arange(start, stop)
        path = np.concatenate([paths[-1].indices[:num_shared], own]) if num_shared else own
        tree_ids[own] = ids[span][num_shared:]
        positions[own] = np.arange(num_shared, len(path))
        ends[path] = stop - row_start
        indices[span] = path
        counts[path] += 1
        paths.append(TokenPath(path, num_shared))
    ids_RS, positions_RS, ends_RS, counts_RS = (
        torch.from_numpy(values).view(num_rows, length) for values in (tree_ids, positions, ends, counts)
    )
    indices_BT = torch.from_numpy(indices).view_as(batch.input_ids_BT)
    return PrefixTree(ids_RS, positions_RS, ends_RS, counts_RS, indices_BT, tuple(paths))
