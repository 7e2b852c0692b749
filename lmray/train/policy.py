"""The model that learns, with its optimizer: forward, backward and step for any method. Runs on every rank.

Losses are sums; the count they are divided by is taken over all ranks and micro-batches before the first backward
pass, so the gradient does not depend on how a step's rows are cut into micro-batches.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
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
from lmray.train.checkpoint import random_state, set_random_state
from lmray.train.interrupts import GivenUpError, passing

Around = Callable[[Batch], AbstractContextManager[object]]
FUSED_MULTIPLE = 64
"""Tokens. Rows behind each other are long: an eighth of them would be more than need be."""


@dataclass(frozen=True)
class Share:
    """This rank's micro-batches of a step. The last `num_idle` count nothing: every rank runs as many forward and
    backward passes, whether or not it has rows for them."""

    batches: Sequence[Batch] = ()
    num_idle: int = 0

    @property
    def counted(self) -> Sequence[Batch]:
        return self.batches[: len(self.batches) - self.num_idle]

    def to(self, device: str) -> Share:
        return Share([batch.to(device) for batch in self.batches], self.num_idle)


@dataclass(frozen=True)
class StepReport:
    """What one optimizer step did."""

    loss: float
    """Mean over the step's supervised tokens, in nats."""
    grad_norm: float
    """Before clipping."""
    num_supervised: int
    num_tokens: int


NONE = Share()


class Policy:
    """A placed model with what it minimises. `adapter`: told of every step. `fused`: its steps take micro-batches of
    one row (see `joined`). `around`: what else holds while the loss of a micro-batch is taken. `companion`: what
    the method keeps beside the model."""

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
        """Called where a step may be given up, by a GivenUpError."""
        self._layers = decoder_layers(placed.model)
        self._row_sizes = row_sizes(placed.model, device)
        self.padding_apart = follows_length(placed.model.config)
        self.tells_starts = takes_one_row(placed.model)

    @property
    def model(self) -> torch.nn.Module:
        return self.placed.model

    @property
    def settled(self) -> bool:
        """Whether losses are those of the kind of model that is kept."""
        return self.companion is None or self.companion.settled

    def padded(self, longest: int) -> int:
        """What the rows of a micro-batch are padded to, of which the longest has `longest` tokens: CPUs are given few
        sizes."""
        if self.fused:
            return -(-longest // FUSED_MULTIPLE) * FUSED_MULTIPLE
        return self._row_sizes(longest)

    def joined(self, rows: Sequence[Packed]) -> Sequence[Packed]:
        """`rows` of a micro-batch as this policy computes them: as they are, or behind each other in one."""
        return in_one(rows) if self.fused or self.tells_starts else rows

    def _loss(self, batch: Batch, loss: Callable[[Any, Batch], torch.Tensor] | None = None) -> torch.Tensor:
        with ExitStack() as stack:
            fused = self.fused.running(batch.position_ids_BT) if self.fused else computing(self.model)
            for context in (fused, *(make(batch) for make in self.around), self.passing()):
                stack.enter_context(context)
            return (loss or self.objective.loss)(self, batch)

    def logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(E,) log-likelihood in nats of the supervised tokens of each example; see `token_logprobs`."""
        return batch.by_example(self.token_logprobs(batch, reference=reference))

    def token_logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(N,) log-likelihood in nats of every supervised token, with gradient. `reference`: under the base, its
        adapter switched off, without one; no second copy of it is held."""
        if not reference:
            return supervised_logprobs(self.model, batch.inputs, batch.labels_BT)
        training, runs_fused = self.model.training, self.fused is not None and self.fused.is_running
        off = self.fused.without_adapter() if self.fused and runs_fused else without_adapter(self.model)
        self.model.eval()
        try:
            with torch.no_grad(), off:
                return -supervised_losses(self.model, batch.inputs, batch.labels_BT)
        finally:
            self.model.train(training)

    @torch.no_grad()
    def looked(self, batch: Batch) -> torch.Tensor:
        """`token_logprobs` as steps have them, without gradient; not every rank need call it as often."""
        training, passes = self.model.training, self.passes
        self.model.eval()
        self.passes = None
        found = self._loss(batch, lambda policy, batch: policy.token_logprobs(batch))
        self.passes = passes
        self.model.train(training)
        return found

    def sample(self, asked: Sequence[Asked], **how: Any) -> list[Sampled]:
        """Answers of the model as it is now to prompts of this rank, by the engine that endpoints run, on the weights
        that are trained; `how`: see `lmray.engines.native.sample`."""
        model: Any = self.model
        training, attention = model.training, model.config._attn_implementation
        model.eval()
        if attention != "eager":  # others know nothing of the engine's slots
            model.set_attn_implementation("sdpa")
        try:
            with computing(model):
                return sample(model, asked, adapter="default" if isinstance(model, PeftModel) else None, **how)
        finally:
            model.set_attn_implementation(attention)
            model.train(training)

    @torch.no_grad()
    def measured(self, batch: Batch) -> Mapping[str, float]:
        """The sums of what the objective measures of `batch`, of held-out rows, and of `count` what it counts."""
        assert self.objective.measures is not None
        training = self.model.training
        self.model.eval()
        with computing(self.model), self.passing():
            found = {name: float(one.sum()) for name, one in self.objective.measures(self, batch).items()}
        self.model.train(training)
        return found | {"count": float(self.objective.count(batch))}

    def passing(self) -> AbstractContextManager[None]:
        """Within the block the model's layers are places where what is done may be given up."""
        return passing(self._layers, self.passes)

    def _gradients(self, share: Share, leaves: Sequence[torch.Tensor]) -> tuple[float, list[torch.Tensor]]:
        """See `Gradients`. They are taken by themselves, so that neither a weight nor a strategy that shares gradients
        among the ranks learns of them."""
        count = self.placed.all_sum(sum(self.objective.count(batch) for batch in share.counted))
        self.model.eval()
        for layer in self._layers:  # what is kept of it follows the layer's own flag alone
            layer.training = layer.gradient_checkpointing
        total, sums = 0.0, [torch.zeros_like(leaf) for leaf in leaves]
        for number, batch in enumerate(share.batches, 1):
            PULSE.beat(f"search batch {number} of {len(share.batches)}")
            counted = number <= len(share.counted)
            loss = self._loss(batch if counted else replace(batch, lengths=())) * counted / count  # of no tokens at all
            for summed, gradient in zip(sums, torch.autograd.grad(loss, leaves), strict=True):
                summed += gradient
            total += float(loss.detach())
        return self.placed.all_sum(total), [self.placed.sum_tensor(one) for one in sums]

    def step(
        self, batches: Sequence[Batch], *, learning_rate: float, step: int = 0, num_idle: int = 0, search: Share = NONE
    ) -> StepReport:
        """Optimizer step number `step` over this rank's micro-batches, already on the device (see `Share`), after the
        companion's over `search`. Not applied where the loss or the gradient norm it reports is not finite. Raises
        GivenUpError with everything as it was."""
        with self._as_it_was(step - 1):
            return self._step(batches, learning_rate=learning_rate, step=step, num_idle=num_idle, search=search)

    @contextmanager
    def _as_it_was(self, step: int) -> Iterator[None]:
        """Puts back what the step after `step` has changed, where it is given up: all but weights and the optimizer's
        state, which it has not come to. Zeros that a final decision of the companion brought stay: it will come to the
        same one."""
        drawn = random_state()
        deciding = self.companion if self.companion is not None and not self.companion.settled else None
        decided = {name: tensor.clone() for name, tensor in deciding.state().items()} if deciding else {}
        try:
            yield
        except GivenUpError:
            self.placed.forget()
            if deciding is not None:
                deciding.load(decided)
            use_average(self.placed.optimizer, True)
            set_random_state(drawn, step=step)
            raise

    def _step(
        self, batches: Sequence[Batch], *, learning_rate: float, step: int, num_idle: int, search: Share
    ) -> StepReport:
        if self.companion is not None:
            use_average(self.placed.optimizer, False)
            self.companion.before_step(step, partial(self._gradients, search))
        share = Share(batches, num_idle)
        loss = self.forward_backward(share)
        grad_norm = self.optim_step(learning_rate, step=step, applies=math.isfinite(loss))
        supervised, tokens = (
            self.placed.all_sum(sum(getattr(batch, name) for batch in share.counted))
            for name in ("num_supervised", "num_tokens")
        )
        return StepReport(loss, grad_norm, int(supervised), int(tokens))

    def forward_backward(self, share: Share) -> float:
        """The objective's mean over this rank's micro-batches and those of all others; adds its gradient."""
        count = self.placed.all_sum(sum(self.objective.count(batch) for batch in share.counted))
        if not count:  # a step of answers that teach nothing
            return 0.0
        self.model.train()
        use_average(self.placed.optimizer, False)
        if self.objective.baseline is not None:
            with torch.no_grad():
                sums = [self._loss(batch, self.objective.baseline) for batch in share.batches]
            self.baseline = self.placed.all_sum(sum(map(float, sums[: len(share.counted)]))) / count
        total = 0.0
        for number, batch in enumerate(share.batches, 1):
            PULSE.beat(f"micro-batch {number} of {len(share.batches)}")
            if self.passes is not None:
                self.passes()
            loss_sum = self._loss(batch) * (number <= len(share.counted))
            self.placed.backward(loss_sum / count, last=number == len(share.batches))
            total += float(loss_sum.detach())
        return self.placed.all_sum(total) / count

    def optim_step(self, learning_rate: float, *, step: int = 0, applies: bool = True) -> float:
        """The norm of the gradient before it was clipped. Weights stay as they were where that is not finite, and where
        it does not apply, on every rank alike."""
        PULSE.beat("the optimizer's step")
        for group in self.placed.optimizer.param_groups:
            group["lr"] = learning_rate * group.get("lr_scale", 1.0)
        penalty = self.adapter.penalty(self.model) if self.adapter else None
        if penalty is not None:
            penalty.backward()
        grad_norm = self.placed.clip_grad_norm(self.max_grad_norm)
        if applies and math.isfinite(grad_norm):
            self.placed.apply(then=lambda: self._follow(step, learning_rate))
        else:
            self.placed.optimizer.zero_grad(set_to_none=True)
        use_average(self.placed.optimizer, True)  # so that all there is between steps, measuring and saving, is of it
        return grad_norm

    def _follow(self, step: int, learning_rate: float) -> None:
        """Tells companion and adapter of the step, and frees the optimizer's state of what is frozen now."""
        if self.companion is not None:
            self.companion.after_step(step, learning_rate)
        if self.adapter is None:
            return
        self.adapter.after_step(self.model, step)
        state = self.placed.optimizer.state
        for parameter in [one for one in state if not one.requires_grad]:
            del state[parameter]
