"""Reference log-probabilities of preference training, computed once per example. Runs on every rank.

Before a step, the ranks divide those of its rows that are new and exchange the results, since a row goes to another
rank in the next epoch. All ranks thus know the same rows, and run the same number of forward passes, as sharded weights
require. Held-out batches recur on the same rank, which keeps them to itself. A resumed run starts with an empty cache.

Shapes: M rows, each with 2 examples; E examples of a micro-batch.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Hashable, Sequence

import numpy as np
import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.data.batching.batch import Batch
from lmray.models.ops.transfer import copy_to_device
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.step.micro_batches import BatchSource, MicroBatchCollator


class ReferenceCache(TrainerCallback):
    """Supplies the reference log-probabilities of the policy of `collator`, for the `num_rows` pairs of `source`."""

    def __init__(self, collator: MicroBatchCollator, source: BatchSource, *, num_rows: int, rows_per_step: int):
        self._collator = collator
        self._source = source
        self._rows_per_step = rows_per_step
        self._is_known_M = np.zeros(num_rows, dtype=bool)
        self._logprobs_M2 = torch.zeros(num_rows, 2, device=collator.ctx.device)
        self._held_out: dict[Hashable, torch.Tensor] = {}
        self._has_evaluated = False
        collator.policy.reference_cache = self.get

    def get(self, batch: Batch, compute: Callable[[], torch.Tensor]) -> torch.Tensor:
        """(E,) the reference log-probabilities of `batch`, from the cache or else from `compute`."""
        if batch.row_indices:
            is_known = self._is_known_M[list(batch.row_indices)].all()
            return self._logprobs_M2[self._to_device(batch.row_indices)].flatten() if is_known else compute()
        key = _hash_batch(batch)
        if not self._has_evaluated or key not in self._held_out:  # in the first pass, a duplicate would skip one rank
            self._held_out[key] = compute()
        return self._held_out[key]

    def on_step_begin(self, step: int) -> None:
        rows, indices = self._source.get_batch((step - 1) * self._rows_per_step)
        new = [index for index in dict.fromkeys(indices) if not self._is_known_M[index]]
        if not new:
            return
        collator = self._collator
        slots = {index: slot for slot, index in enumerate(new)}
        local = collator.split(rows, new, collator.micro_batch)
        found_M2 = self._logprobs_M2.new_zeros(len(new), 2)
        for number, batch in enumerate(local.batches, 1):
            HEARTBEAT.beat(f"reference model, micro-batch {number} of {len(local.batches)}")
            logprobs_E = collator.policy.loss_no_grad(
                batch.to(collator.ctx.device), lambda policy, batch: policy.logprobs(batch, reference=True)
            )
            if number <= len(local.real_batches):
                places = self._to_device([slots[index] for index in batch.row_indices])
                found_M2.index_copy_(0, places, logprobs_E.view(-1, 2))
        self._logprobs_M2.index_copy_(0, self._to_device(new), collator.policy.parallel.all_reduce_tensor(found_M2))
        self._is_known_M[new] = True

    def on_evaluate(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        self._has_evaluated = True

    def on_train_end(self, state: TrainerState) -> None:
        self._collator.policy.reference_cache = None
        del self._collator

    def _to_device(self, indices: Sequence[int]) -> torch.Tensor:
        return copy_to_device(indices, self._logprobs_M2.device)


def _hash_batch(batch: Batch) -> Hashable:
    tokens = torch.stack([batch.input_ids_BT, batch.labels_BT]).cpu().numpy()
    return hashlib.sha256(tokens.tobytes()).digest(), batch.lengths, tuple(image.digest for image in batch.images)
