"""The rows of each optimizer step, and their split into this rank's micro-batches. Runs on every rank."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from lmray.context import RunContext
from lmray.data.batching.batch import Batch, PackedDataset, PackedSequence, collate
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.data.batching.sampler import ShuffleSampler
from lmray.train.planning.plan import TrainPlan
from lmray.train.step.policy import MicroBatches, Policy

Rows = PackedDataset | ChunkedDataset | Sequence[PackedSequence]


class BatchSource(Protocol):
    """Supplies the global batch of each optimizer step, the same on every rank."""

    can_prefetch: bool
    """Whether batches are independent of the model's weights, so that a background thread may load them ahead."""

    def get_batch(self, start: int) -> tuple[Rows, list[int]]:
        """The global batch of the step that follows the first `start` samples: a collection of rows, and the indices of
        the step's rows in it."""
        ...

    def evaluate(self) -> dict[str, float] | None:
        """Evaluation metrics, if the source computes its own. None: the trainer evaluates the held-out rows."""
        ...


class SamplerBatchSource:
    """The training set, in the sampler's shuffled order."""

    can_prefetch = True

    def __init__(self, rows: Rows, plan: TrainPlan, *, seed: int):
        self._rows = rows
        self._plan = plan
        self._sampler = ShuffleSampler(len(rows), seed)

    def get_batch(self, start: int) -> tuple[Rows, list[int]]:
        end = min(start + self._plan.rows_per_step, self._plan.samples)  # the last step may be short
        return self._rows, self._sampler.get_indices(start, end)

    def evaluate(self) -> dict[str, float] | None:
        return None


class MicroBatchCollator:
    """Collates rows into micro-batches for `policy`. Reads nothing that a step changes, so any thread may use it."""

    def __init__(self, policy: Policy, ctx: RunContext, *, pad_token_id: int, micro_batch: int):
        self.policy = policy
        self.ctx = ctx
        self.pad_token_id = pad_token_id
        self.micro_batch = micro_batch
        """Rows per forward pass: the job's, or fewer after running out of memory."""

    @property
    def shard(self) -> tuple[int, int]:
        """The data-parallel rank and world size. The ranks of a context-parallel group have the same rows."""
        group_size = self.policy.parallel.context_parallel
        return self.ctx.rank // group_size, self.ctx.world_size // group_size

    def split(self, rows: Rows, indices: Sequence[int], size: int) -> MicroBatches:
        """This rank's part of the step's `indices`, as micro-batches of at most `size` rows."""
        local = self.select_local(indices)
        chunks = [local[first : first + size] for first in range(0, len(local), size)]

        # Passes may be collective, so every rank runs as many as rank 0, which has the most rows. A rank that is short
        # of micro-batches adds dummies, each made of the step's first row.
        _, world_size = self.shard
        max_local_rows = math.ceil(len(indices) / world_size)
        num_dummy = math.ceil(max_local_rows / size) - len(chunks)
        chunks += [indices[:1]] * num_dummy

        return MicroBatches([self.collate(rows, chunk) for chunk in chunks], num_dummy)

    def select_local(self, indices: Sequence[int]) -> Sequence[int]:
        """This rank's part of `indices`: every n-th, or a run of neighboring rows if those share their prompt."""
        rank, world_size = self.shard
        sharing = self.policy.prefix_sharing
        if sharing is None or not sharing.keeps_groups:
            return indices[rank::world_size]

        # Each rank gets as many rows as it would above, which `split` relies on.
        counts = [len(indices[other::world_size]) for other in range(world_size)]
        start = sum(counts[:rank])
        return sorted(indices)[start : start + counts[rank]]

    def collate(self, rows: Rows, indices: Sequence[int]) -> Batch:
        """The `rows` at `indices` as one micro-batch on the host, laid out as the policy's kernels need it."""
        policy = self.policy
        batch = collate(
            policy.join_rows([rows[index] for index in indices]),
            pad_token_id=self.pad_token_id,
            pad_length=policy.padded_length,
            isolate_padding=policy.isolate_padding,
            return_cu_seqlens=policy.needs_cu_seqlens,
        )
        batch = replace(batch, row_indices=tuple(indices))
        if policy.prefix_sharing is not None:
            batch = policy.prefix_sharing.attach_tree(batch, policy.padded_length)

        if self.ctx.device.startswith("cuda"):
            return batch.pin_memory()  # so that the copy to the GPU need not block
        return batch
