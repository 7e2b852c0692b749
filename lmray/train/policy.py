"""The policy: the model being trained, with its optimizer. Forward, backward and optimizer step for any method. Runs on
every rank.

Losses are sums. Their denominator is counted over all ranks and micro-batches before the first backward pass, so the
gradient does not depend on how a step's rows are split into micro-batches.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, replace
from typing import Any

import torch
from peft import PeftModel

from lmray.adapters.base import Adapter
from lmray.data.batching.batch import Batch, Packed, in_one
from lmray.engines.base import Asked, Sampled
from lmray.engines.native import sample
from lmray.heartbeat import PULSE
from lmray.methods.base import Companion, Objective
from lmray.models.kernels.fused import Fused
from lmray.models.kernels.length_buckets import row_sizes
from lmray.models.kernels.lm_loss import supervised_logprobs, supervised_losses
from lmray.models.kernels.packing_support import takes_one_row
from lmray.models.layers import decoder_layers
from lmray.models.precision import computing
from lmray.models.reference import without_adapter
from lmray.models.rope import follows_length
from lmray.optim.base import use_average
from lmray.sharding.base import Placed
from lmray.train.interrupts import passing

Around = Callable[[Batch], AbstractContextManager[object]]
FUSED_MULTIPLE = 64
"""Padding multiple, in tokens, for fused kernels. Their single row is long, so length buckets would pad too much."""


@dataclass(frozen=True)
class Share:
    """This rank's micro-batches of a step. The last `num_dummy` are left out of the loss: every rank runs the same
    number of forward and backward passes, whether or not it has rows for them."""

    batches: Sequence[Batch] = ()
    num_idle: int = 0

    @property
    def counted(self) -> Sequence[Batch]:
        return self.batches[: len(self.batches) - self.num_idle]

    def to(self, device: str) -> Share:
        return Share([batch.to(device) for batch in self.batches], self.num_idle)


@dataclass(frozen=True)
class StepReport:
    """Loss, gradient norm and token counts of one optimizer step."""

    loss: float
    """Mean over the step's supervised tokens, in nats."""
    grad_norm: float
    """Before clipping."""
    num_supervised: int
    num_tokens: int


class Policy:
    """A parallelized model and its objective. `adapter` is notified of every step. `fused`: fused kernels, which take
    micro-batches of a single row (see `join_rows`). `loss_contexts` are entered around each micro-batch's loss.
    `method_callback` may replace the objective; the trainer's callbacks drive it."""

    def __init__(
        self,
        placed: Placed,
        objective: Objective,
        *,
        max_grad_norm: float,
        adapter: Adapter | None = None,
        fused: Fused | None = None,
        around: Sequence[Around] = (),
        companion: Companion | None = None,
        device: str = "cpu",
    ):
        self.placed, self.max_grad_norm, self.companion = placed, max_grad_norm, companion
        self.objective = companion.objective(objective) if companion else objective
        self.adapter, self.fused, self.around = adapter, fused, around
        self.baseline = 0.0
        self.passes: Callable[[], None] | None = None
        """Called wherever a step may be aborted, which it does by raising StepAborted."""
        self._layers = decoder_layers(placed.model)
        self._row_sizes = row_sizes(placed.model, device)
        self.padding_apart = follows_length(placed.model.config)
        self.tells_starts = takes_one_row(placed.model)

    @property
    def model(self) -> torch.nn.Module:
        return self.placed.model

    def padded(self, longest: int) -> int:
        """The padded length of a micro-batch whose longest row has `longest` tokens. CPUs get only a few distinct
        lengths."""
        if self.fused:
            return -(-longest // FUSED_MULTIPLE) * FUSED_MULTIPLE
        return self._row_sizes(longest)

    def joined(self, rows: Sequence[Packed]) -> Sequence[Packed]:
        """The `rows` of a micro-batch as the kernels need them: unchanged, or concatenated into one."""
        return in_one(rows) if self.fused or self.tells_starts else rows

    def _loss(self, batch: Batch, loss: Callable[[Any, Batch], torch.Tensor] | None = None) -> torch.Tensor:
        with ExitStack() as stack:
            fused = self.fused.running(batch.position_ids_BT) if self.fused else computing(self.model)
            for context in (fused, *(make(batch) for make in self.around), self.passing()):
                stack.enter_context(context)
            return (loss or self.objective.loss)(self, batch)

    def logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(E,) log-probability of each example's supervised tokens; see `token_logprobs`."""
        return batch.by_example(self.token_logprobs(batch, reference=reference))

    def token_logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(N,) log-probability of each supervised token, with gradient. `reference`: under the reference model instead,
        without gradient. That is the base model with the adapter disabled, so no second copy is held."""
        if not reference:
            return supervised_logprobs(self.model, batch.inputs, batch.labels_BT)
        training, runs_fused = self.model.training, self.fused is not None and self.fused.is_running
        adapter_disabled = self.fused.without_adapter() if self.fused and runs_fused else without_adapter(self.model)
        self.model.eval()
        try:
            with torch.no_grad(), adapter_disabled:
                return -supervised_losses(self.model, batch.inputs, batch.labels_BT)
        finally:
            self.model.train(training)

    @torch.no_grad()
    def looked(self, batch: Batch) -> torch.Tensor:
        """`token_logprobs` with the kernels of a training step, without gradient. Ranks may call it a different number
        of times."""
        training, abort_check = self.model.training, self.passes
        self.model.eval()
        self.passes = None
        logprobs = self._loss(batch, lambda policy, batch: policy.token_logprobs(batch))
        self.passes = abort_check
        self.model.train(training)
        return logprobs

    def sample(self, requests: Sequence[Asked], **options: Any) -> list[Sampled]:
        """Samples completions for this rank's prompts from the current weights, with the native serving engine.
        `options`: see `lmray.engines.native.sample`."""
        model: Any = self.model
        training, attention = model.training, model.config._attn_implementation
        model.eval()
        if attention != "eager":  # other implementations do not support the engine's KV cache slots
            model.set_attn_implementation("sdpa")
        try:
            with computing(model):
                return sample(model, requests, adapter="default" if isinstance(model, PeftModel) else None, **options)
        finally:
            model.set_attn_implementation(attention)
            model.train(training)

    @torch.no_grad()
    def measured(self, batch: Batch) -> Mapping[str, float]:
        """Sums of the objective's evaluation metrics over a held-out `batch`, with their denominator as `count`."""
        assert self.objective.measures is not None
        training = self.model.training
        self.model.eval()
        with computing(self.model), self.passing():
            sums = {name: float(values.sum()) for name, values in self.objective.measures(self, batch).items()}
        self.model.train(training)
        return sums | {"count": float(self.objective.count(batch))}

    def passing(self) -> AbstractContextManager[None]:
        """Within the block, the model's decoder layers are abort points."""
        return passing(self._layers, self.passes)

    def compute_gradients(
        self, micro_batches: Share, leaves: Sequence[torch.Tensor]
    ) -> tuple[float, list[torch.Tensor]]:
        """See `GradientFn`. Uses `autograd.grad`, so that no weight gets a gradient and the sharding strategy reduces
        none."""
        count = self.placed.all_sum(sum(self.objective.count(batch) for batch in micro_batches.counted))
        self.model.eval()
        for layer in self._layers:  # gradient checkpointing depends only on the layer's own flag
            layer.training = layer.gradient_checkpointing
        total, sums = 0.0, [torch.zeros_like(leaf) for leaf in leaves]
        for number, batch in enumerate(micro_batches.batches, 1):
            PULSE.beat(f"search batch {number} of {len(micro_batches.batches)}")
            is_real = number <= len(micro_batches.counted)
            loss = (
                self._loss(batch if is_real else replace(batch, lengths=())) * is_real / count
            )  # a dummy has no tokens
            for summed, gradient in zip(sums, torch.autograd.grad(loss, leaves), strict=True):
                summed += gradient
            total += float(loss.detach())
        return self.placed.all_sum(total), [self.placed.sum_tensor(gradient) for gradient in sums]

    def step(
        self,
        batches: Sequence[Batch],
        *,
        learning_rate: float,
        step: int = 0,
        num_idle: int = 0,
        on_update: Callable[[], None] | None = None,
    ) -> StepReport:
        """Takes optimizer step number `step` on this rank's micro-batches, which are already on the device (see
        `MicroBatches`). The update is skipped if the loss or the gradient norm is not finite; otherwise `on_update` is
        called right after it. If StepAborted is raised, call `abort_step`."""
        micro_batches = Share(batches, num_idle)
        loss = self.forward_backward(micro_batches)
        grad_norm = self.optim_step(learning_rate, step=step, is_finite=math.isfinite(loss), on_update=on_update)
        supervised, tokens = (
            self.placed.all_sum(sum(getattr(batch, name) for batch in micro_batches.counted))
            for name in ("num_supervised", "num_tokens")
        )
        return StepReport(loss, grad_norm, int(supervised), int(tokens))

    def abort_step(self) -> None:
        """Discards the gradients of a step that was aborted before its update."""
        self.placed.forget()
        use_average(self.placed.optimizer, True)

    def forward_backward(self, micro_batches: Share) -> float:
        """Accumulates the gradient of the objective's mean over the micro-batches of all ranks, and returns that
        mean."""
        count = self.placed.all_sum(sum(self.objective.count(batch) for batch in micro_batches.counted))
        if not count:  # every advantage of this step was zero
            return 0.0
        self.model.train()
        use_average(self.placed.optimizer, False)
        if self.objective.baseline is not None:
            with torch.no_grad():
                sums = [self._loss(batch, self.objective.baseline) for batch in micro_batches.batches]
            self.baseline = self.placed.all_sum(sum(map(float, sums[: len(micro_batches.counted)]))) / count
        total = 0.0
        for number, batch in enumerate(micro_batches.batches, 1):
            PULSE.beat(f"micro-batch {number} of {len(micro_batches.batches)}")
            if self.passes is not None:
                self.passes()
            loss_sum = self._loss(batch) * (number <= len(micro_batches.counted))
            self.placed.backward(loss_sum / count, last=number == len(micro_batches.batches))
            total += float(loss_sum.detach())
        return self.placed.all_sum(total) / count

    def optim_step(
        self,
        learning_rate: float,
        *,
        step: int = 0,
        is_finite: bool = True,
        on_update: Callable[[], None] | None = None,
    ) -> float:
        """Clips the gradient, updates the weights, and returns the gradient norm before clipping. All ranks skip the
        update unless the loss `is_finite` and the norm is too."""
        PULSE.beat("optimizer step")
        for group in self.placed.optimizer.param_groups:
            group["lr"] = learning_rate * group.get("lr_scale", 1.0)
        penalty = self.adapter.penalty(self.model) if self.adapter else None
        if penalty is not None:
            penalty.backward()
        grad_norm = self.placed.clip_grad_norm(self.max_grad_norm)
        if is_finite and math.isfinite(grad_norm):
            self.placed.apply(then=lambda: self._after_update(step, on_update))
        else:
            self.placed.optimizer.zero_grad(set_to_none=True)
        use_average(
            self.placed.optimizer, True
        )  # evaluation and saving use a schedule-free optimizer's averaged weights
        return grad_norm

    def _after_update(self, step: int, on_update: Callable[[], None] | None) -> None:
        """Notifies the caller and the adapter, and frees the optimizer state of parameters that are now frozen."""
        if on_update is not None:
            on_update()
        if self.adapter is None:
            return
        self.adapter.after_step(self.model, step)
        state = self.placed.optimizer.state
        for parameter in [parameter for parameter in state if not parameter.requires_grad]:
            del state[parameter]
