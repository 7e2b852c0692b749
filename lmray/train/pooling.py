"""The batches of an embedder or a reranker, and its validation loss. Runs on every rank."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import torch

from lmray.data.batching.pooling_rows import PoolingDataset
from lmray.heartbeat import HEARTBEAT
from lmray.methods._pooling import PoolingMethod
from lmray.train.micro_batches import MicroBatchCollator, Rows, SamplerBatchSource
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining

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
        self._method, self._collator, self._held_out, self._seed = method, collator, prepared.eval_sequences, seed
        self.example_losses: list[tuple[float, int]] = []

    def get_batch(self, start: int) -> tuple[Rows, list[int]]:
        rows, indices = super().get_batch(start)
        return cast(PoolingDataset, rows).redraw(hash((self._seed, start))), indices

    def evaluate(self) -> dict[str, float]:
        """The ranks split the groups of rows, unless they need each other's weights: then each computes all."""
        rows, parallel = self._held_out, self._collator.policy.parallel
        rank, world_size = self._collator.shard if parallel.is_replicated else (0, 1)
        starts, losses = range(0, len(rows), VALIDATION_ROWS), []
        for number, start in enumerate(starts):
            HEARTBEAT.beat(f"held-out row {start + 1} of {len(rows)}")
            self._collator.ctx.report_progress("held-out loss", start, len(rows))
            indices = range(start, min(start + VALIDATION_ROWS, len(rows)))
            count = len(indices) if self._method.couples_rows else int(rows.sizes[start : indices.stop].sum())
            losses.append(self._compute_losses(indices) if number % world_size == rank else torch.zeros(count))
        all_losses = torch.cat(losses) if world_size == 1 else parallel.all_reduce_tensor(torch.cat(losses))
        self.example_losses = [(loss, 1) for loss in all_losses.tolist()]
        return {"eval.loss": float(all_losses.double().mean())}

    def _compute_losses(self, indices: Sequence[int]) -> torch.Tensor:
        collator, size = self._collator, self._collator.micro_batch
        chunks = (indices[first : first + size] for first in range(0, len(indices), size))
        batches = [collator.collate(self._held_out, chunk).to(collator.ctx.device) for chunk in chunks]
        outputs = [collator.policy.loss_no_grad(batch, lambda policy, batch: policy.pool(batch)) for batch in batches]
        extras = {name: torch.cat([batch.extras[name] for batch in batches]) for name in batches[0].extras}
        sizes = [len(row) for batch in batches for row in batch.lengths]
        return self._method.losses(torch.cat(outputs), sizes, extras).cpu()
