"""The batches of an embedder or a reranker, and its validation loss. Runs on every rank."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import cast

import numpy as np
import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.methods._pooling import PoolingMethod
from lmray.data.batching.pooling_rows import PoolingDataset
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.step.micro_batches import MicroBatchCollator, Rows, SamplerBatchSource
from lmray.train.validation.example_values import ExampleValues

VALIDATION_ROWS = 64
"""Validation rows that are each other's negatives. Not the batch size, so that the losses of a sweep compare."""


class PoolingBatchSource(SamplerBatchSource):
    def __init__(
        self,
        method: PoolingMethod,
        prepared: PreparedTraining,
        plan: TrainPlan,
        collator: MicroBatchCollator,
        seed: int,
    ):
        super().__init__(prepared.sequences, plan, seed=seed)
        self._method = method
        self._collator = collator
        self._held_out = prepared.eval_sequences
        self._seed = seed
        self.example_values: ExampleValues = {}

    def get_batch(self, start: int) -> tuple[Rows, list[int]]:
        rows, indices = super().get_batch(start)
        return cast(PoolingDataset, rows).redraw(hash((self._seed, start))), indices

    def evaluate(self) -> dict[str, float]:
        """The ranks split the groups of rows, unless they need each other's weights: then each computes all."""
        rows = self._held_out
        parallel = self._collator.policy.parallel
        rank, world_size = self._collator.shard if parallel.is_replicated else (0, 1)
        num_groups = math.ceil(len(rows) / VALIDATION_ROWS)
        losses = []
        owners = []
        for number in range(num_groups):
            HEARTBEAT.beat(f"validation group {number + 1} of {num_groups}")
            self._collator.ctx.report_progress("held-out loss", number * len(rows) // num_groups, len(rows))
            indices = range(number, len(rows), num_groups)  # neighbors in a sorted file would be no negatives
            owners.append(np.repeat(indices, 1 if self._method.couples_rows else rows.sizes[indices]))
            is_own = number % world_size == rank
            losses.append(self._compute_losses(indices) if is_own else torch.zeros(len(owners[-1])))
        all_losses = torch.cat(losses)[np.argsort(np.concatenate(owners), kind="stable")]
        all_losses = all_losses if world_size == 1 else parallel.all_reduce_tensor(all_losses)
        self.example_values = {"eval.loss": [(loss, 1) for loss in all_losses.tolist()]}
        return {"eval.loss": float(all_losses.double().mean())}

    def _compute_losses(self, indices: Sequence[int]) -> torch.Tensor:
        collator = self._collator
        size = self._collator.micro_batch
        chunks = (indices[first : first + size] for first in range(0, len(indices), size))
        batches = [collator.collate(self._held_out, chunk).to(collator.ctx.device) for chunk in chunks]
        outputs = [collator.policy.loss_no_grad(batch, lambda policy, batch: policy.pool(batch)) for batch in batches]
        extras = {name: torch.cat([batch.extras[name] for batch in batches]) for name in batches[0].extras}
        sizes = [len(row) for batch in batches for row in batch.lengths]
        return self._method.losses(torch.cat(outputs), sizes, extras).cpu()
