"""Multi-LoRA batching: y += B A x on top of a frozen linear layer, with a different A and B for each row.

Adapters are stacked in slots of `SLOT_RANK` ranks, with the LoRA scale folded into B. Many rows of one adapter use
matmuls. A few rows each of many adapters use `embedding_bag`: A x is the sum of the rows of A^T weighted by x, and B (A
x) likewise of B^T. Any mix of adapters thus takes two calls, each row reads only its own adapter, and nothing is copied
(the purpose of the kernels in Chen et al., "Punica", arXiv 2310.18547, section 4).

Shapes: N rows, I inputs, O outputs of all parts, P parts (linear layers that share an input), S slots, R ranks of a
slot, W = P R, k slots of an adapter, R' = k R; n rows of a segment, m (row, slot) pairs, C chunks of `chunk` outputs,
where `chunk` divides the size of every part.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, groupby
from typing import NamedTuple

import torch

from lmray.models.ops.transfer import copy_to_device

SLOT_RANK = 16
"""Ranks per slot; an adapter's rank is zero-padded to a multiple of it."""
MAX_LOOKUP_ROWS = 8
"""An adapter with more consecutive rows uses a matmul, which reads its weights once instead of once per row."""
_SUM = 0
"""The sum mode of `torch.embedding_bag`."""


def count_slots(rank: int) -> int:
    return -(-rank // SLOT_RANK)


class StackLayout(NamedTuple):
    """The shape of a stack, on which lookup indices depend besides rows and slots."""

    num_inputs: int
    chunk: int
    parts_C: tuple[int, ...]
    """The part that each chunk of outputs belongs to."""
    num_parts: int


class _LookupIndices(NamedTuple):
    """Indices into the stacks of one layout, for the rows of a segment."""

    slots_m: torch.Tensor
    rows_m: torch.Tensor | None
    """None if every row has one slot."""
    inputs_mI: torch.Tensor
    input_starts_m: torch.Tensor
    order: torch.Tensor | None
    """For each lookup of R ranks, which of the m P sums A x weights it; None if they are already in order."""
    ranks: torch.Tensor
    rank_starts_nC: torch.Tensor


class MatmulSegment:
    """Consecutive rows of one adapter, computed by matmuls."""

    def __init__(self, rows: slice, slots: range):
        self.rows = rows
        self.slots = slice(slots.start, slots.stop)
        self.num_slots = slots.stop


class LookupSegment:
    """Consecutive rows of any adapters, computed by lookups. All layers of a step share the cached indices."""

    def __init__(self, start: int, slots: Sequence[range], device: torch.device):
        self.rows = slice(start, start + len(slots))
        self.num_slots = max(run.stop for run in slots)
        self._slots = slots
        self._device = device
        self._lookups: dict[StackLayout, _LookupIndices] = {}

    def lookup(self, layout: StackLayout) -> _LookupIndices:
        if layout not in self._lookups:
            self._lookups[layout] = self._make_indices(layout)
        return self._lookups[layout]

    def _make_indices(self, layout: StackLayout) -> _LookupIndices:
        firsts = [0, *accumulate(map(len, self._slots))]
        chunks = [  # slot, chunk, which sum A x
            (slot, chunk, place * layout.num_parts + part)
            for first, run in zip(firsts, self._slots, strict=False)
            for chunk, part in enumerate(layout.parts_C)
            for place, slot in enumerate(run, first)
        ]
        num_chunks = len(layout.parts_C)
        starts = accumulate((len(run) * SLOT_RANK for run in self._slots for _ in layout.parts_C), initial=0)
        slot, chunk, order = self._tensor(list(zip(*chunks, strict=True)))
        ranks = (slot[:, None] * SLOT_RANK + self._tensor(range(SLOT_RANK))) * num_chunks + chunk[:, None]
        slots_m = self._tensor([slot for run in self._slots for slot in run])
        inputs_I = self._tensor(range(layout.num_inputs))
        rows = [row for row, run in enumerate(self._slots) for _ in run]
        is_ordered = [place for *_, place in chunks] == list(range(len(slots_m) * layout.num_parts))
        return _LookupIndices(
            slots_m=slots_m,
            rows_m=None if len(rows) == len(self._slots) else self._tensor(rows),
            inputs_mI=(slots_m[:, None] * layout.num_inputs + inputs_I).flatten(),
            input_starts_m=self._tensor(range(len(slots_m))) * layout.num_inputs,
            order=None if is_ordered else order,
            ranks=ranks.flatten(),
            rank_starts_nC=self._tensor(list(starts)[:-1]),
        )

    def _tensor(self, numbers: Sequence[int] | Sequence[Sequence[int]]) -> torch.Tensor:
        """int32 halves the index traffic, which matters because a step reads one index per element of A."""
        return copy_to_device(numbers, self._device, torch.int32)


LoraSegment = MatmulSegment | LookupSegment


@lru_cache(maxsize=8)  # consecutive steps mostly have the same rows
def make_segments(rows: tuple[tuple[range | None, int], ...], device: torch.device) -> tuple[LoraSegment, ...]:
    """Splits a step's rows into segments. `rows`: (adapter's slots, or None for the base model; number of rows)."""
    segments: list[LoraSegment] = []
    pending: list[range] = []
    start = 0

    def flush() -> None:
        if pending:
            segments.append(LookupSegment(start - len(pending), tuple(pending), device))
            pending.clear()

    for slots, run in groupby(rows, key=lambda row: row[0]):
        count = sum(number for _, number in run)
        if slots is not None and count <= MAX_LOOKUP_ROWS:
            pending += [slots] * count
        else:
            flush()
            if slots is not None:
                segments.append(MatmulSegment(slice(start, start + count), slots))
        start += count
    flush()
    return tuple(segments)


class LowRankStack:
    """Stacked adapters of the linear layers that share an input; `sizes` are the layers' output sizes."""

    def __init__(self, sizes: Sequence[int], num_inputs: int, like: torch.Tensor):
        self.sizes = tuple(sizes)
        chunk = math.gcd(*sizes)
        parts_C = tuple(part for part, size in enumerate(sizes) for _ in range(size // chunk))
        self._layout = StackLayout(num_inputs, chunk, parts_C, len(sizes))
        ends = accumulate(sizes)
        self._columns = [slice(end - size, end) for end, size in zip(ends, sizes, strict=True)]
        self.a_SIW = like.new_zeros(0, num_inputs, len(sizes) * SLOT_RANK)
        self.b_SRO = like.new_zeros(0, SLOT_RANK, sum(sizes))
        self._is_adapted = [False] * len(sizes)
        """A flag for each part: whether any adapter targets it."""
        self.gathers_a = like.device.type != "cpu"
        """Whether A is gathered per row for `bmm`: such long, narrow sums would underutilize a GPU."""

    def put(self, part: int, slots: range, a_RI: torch.Tensor, b_OR: torch.Tensor) -> None:
        """Writes one layer's adapter into its slots, from the first rank on."""
        self._reserve(slots.stop)
        self._is_adapted[part] = True
        for first, slot in zip(range(0, len(a_RI), SLOT_RANK), slots, strict=False):
            some_RI = a_RI[first : first + SLOT_RANK]
            some_OR = b_OR[:, first : first + SLOT_RANK]
            self.a_SIW[slot, :, part * SLOT_RANK : part * SLOT_RANK + len(some_RI)] = some_RI.T
            self.b_SRO[slot, : len(some_RI), self._columns[part]] = some_OR.T

    def clear(self, slots: range) -> None:
        """Zeroes the slots of a removed adapter."""
        self.a_SIW[slots.start : slots.stop] = 0
        self.b_SRO[slots.start : slots.stop] = 0

    def _reserve(self, count: int) -> None:
        """Grows to `count` slots, by doubling, so that adding adapters one by one rarely copies the stacks."""
        before = len(self.a_SIW)
        if count > before:
            more = max(count, 2 * before) - before
            with torch.inference_mode(False):  # else `put` could not write to them
                # Both are allocated before either is replaced, so that running out of memory changes neither.
                b_SRO = _append_slots(self.b_SRO, more)
                a_SIW = _append_slots(self.a_SIW, more)
                self.a_SIW = a_SIW
                self.b_SRO = b_SRO

    def add(self, y_NO: torch.Tensor, x_NI: torch.Tensor, segments: Sequence[LoraSegment]) -> None:
        """Adds the adapters' outputs for `x_NI` to `y_NO`, in place."""
        for segment in segments:
            self._reserve(segment.num_slots)  # the last slot may belong to an adapter of other layers
            y_nO = y_NO[segment.rows]
            x_nI = x_NI[segment.rows]
            if isinstance(segment, MatmulSegment):
                self._multiply(y_nO, x_nI, segment.slots)
            else:
                self._look_up(y_nO, x_nI, segment.lookup(self._layout))

    def _multiply(self, y_nO: torch.Tensor, x_nI: torch.Tensor, slots: slice) -> None:
        a_kIW = self.a_SIW[slots]
        b_RO = self.b_SRO[slots].flatten(0, 1)
        # a batched matmul of size one took four times as long as `mm`, in bfloat16 on a CPU
        u_knW = torch.mm(x_nI, a_kIW[0])[None] if len(a_kIW) == 1 else torch.matmul(x_nI, a_kIW)
        for part, columns in enumerate(self._columns):
            if self._is_adapted[part]:
                u_nR = u_knW[..., part * SLOT_RANK : (part + 1) * SLOT_RANK].transpose(0, 1).flatten(1)
                y_nO[:, columns].addmm_(u_nR, b_RO[:, columns])

    def _look_up(self, y_nO: torch.Tensor, x_nI: torch.Tensor, lookup: _LookupIndices) -> None:
        x_mI = x_nI if lookup.rows_m is None else x_nI.index_select(0, lookup.rows_m)
        if self.gathers_a:
            u_mW = torch.bmm(x_mI[:, None], self.a_SIW.index_select(0, lookup.slots_m))
        else:
            u_mW = _sum_bags(self.a_SIW.flatten(0, 1), lookup.inputs_mI, lookup.input_starts_m, x_mI)
        u_R = u_mW.view(-1, SLOT_RANK)
        if lookup.order is not None:
            u_R = u_R.index_select(0, lookup.order)
        chunk = self._layout.chunk
        y_nO.view(-1, chunk).add_(_sum_bags(self.b_SRO.view(-1, chunk), lookup.ranks, lookup.rank_starts_nC, u_R))


def _sum_bags(rows: torch.Tensor, indices: torch.Tensor, offsets: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Weighted sums of `rows` at `indices`, one for each bag that begins at `offsets`."""
    return torch.embedding_bag(rows, indices, offsets, False, _SUM, False, weights.flatten())[0]


def _append_slots(stacked: torch.Tensor, count: int) -> torch.Tensor:
    return torch.cat([stacked, stacked.new_zeros(count, *stacked.shape[1:])])
