"""The policy: the model being trained and its optimizer. Forward, backward and step for any method, on every rank.

Losses are sums. Their denominator is counted over all ranks and micro-batches before the first backward pass, so the
gradient does not depend on how a step's rows are split into micro-batches.

A step waits for the device once, to read its loss and gradient norm before the update. In float16 the loss is scaled
(Micikevicius et al., "Mixed Precision Training", arXiv 1710.03740, section 3.2).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from peft import PeftModel
from torch.amp.grad_scaler import GradScaler

from lmray.adapters.base import Adapter
from lmray.data.batching.batch import Batch, PackedSequence, flatten_sequences
from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.engines.base import SampledCompletion, SamplingInput
from lmray.engines.native import sample
from lmray.heartbeat import HEARTBEAT
from lmray.methods._load_balancing import LoadBalancing
from lmray.methods.base import MethodCallback, Objective
from lmray.models.kernels.attention import use_packed_attention
from lmray.models.kernels.causal_mask import declare_packing
from lmray.models.kernels.fused import FusedKernels
from lmray.models.kernels.length_buckets import make_length_bucketer
from lmray.models.kernels.lm_loss import supervised_lazy_logits, supervised_logprobs, supervised_losses
from lmray.models.kernels.packing_support import is_padding_free
from lmray.models.kernels.prefix_sharing import share_prefixes
from lmray.models.layers import find_decoder_layers
from lmray.models.pooling.pooler import Pooler
from lmray.models.precision import get_compute_dtype, mixed_precision
from lmray.models.rope import uses_dynamic_rope
from lmray.ops.distillation import SoftTargets
from lmray.optim.base import use_averaged_weights
from lmray.sharding.base import ParallelModel
from lmray.train.gradient_cache import iterate_surrogate_losses
from lmray.train.interrupts import layer_abort_points
from lmray.train.teacher import Teacher

LossContext = Callable[[Batch], AbstractContextManager[object]]
FUSED_MULTIPLE = 64
"""Padding multiple, in tokens, for fused kernels. Their single row is long, so length buckets would pad too much."""
MIN_LOSS_SCALE = 1.0
"""Gradients that overflow even unscaled have diverged."""


@dataclass(frozen=True)
class MicroBatches:
    """This rank's micro-batches of a step. The last `num_dummy` are left out of the loss: every rank runs the same
    number of forward and backward passes, whether or not it has rows for them."""

    batches: Sequence[Batch] = ()
    num_dummy: int = 0

    @property
    def real_batches(self) -> Sequence[Batch]:
        return self.batches[: len(self.batches) - self.num_dummy]

    def to(self, device: str) -> MicroBatches:
        return MicroBatches([batch.to(device) for batch in self.batches], self.num_dummy)


@dataclass(frozen=True)
class StepReport:
    """Loss, gradient norm and token counts of one optimizer step."""

    loss: float
    """Mean over the step's supervised tokens, in nats."""
    grad_norm: float
    """Before clipping."""
    num_supervised: int
    num_tokens: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    """Further metrics of the step, by name."""
    num_computed_tokens: int = 0
    """Tokens that ran through the model: a shared prefix counts once."""


class Policy:
    """A parallelized model and its objective. `adapter` is notified of every step. `fused`: fused kernels, which take
    micro-batches of a single row (see `join_rows`). `loss_contexts` are entered around each micro-batch's loss.
    `method_callback` may replace the objective; the trainer's callbacks drive it."""

    def __init__(
        self,
        parallel: ParallelModel,
        objective: Objective,
        *,
        max_grad_norm: float,
        adapter: Adapter | None = None,
        fused: FusedKernels | None = None,
        loss_contexts: Sequence[LossContext] = (),
        method_callback: MethodCallback | None = None,
        load_balancing: LoadBalancing | None = None,
        teacher: Teacher | None = None,
        prefix_sharing: PrefixSharing | None = None,
        pooler: Pooler | None = None,
        device: str = "cpu",
    ):
        self.load_balancing = load_balancing
        self.teacher = teacher
        self.pooler = pooler
        objective = load_balancing.wrap_objective(objective) if load_balancing else objective
        self.parallel = parallel
        self.max_grad_norm = max_grad_norm
        self.method_callback = method_callback
        self.objective = method_callback.wrap_objective(objective) if method_callback else objective
        self.adapter = adapter
        self.fused = fused
        self.loss_contexts = loss_contexts
        self.needs_cu_seqlens = is_padding_free(parallel.model)
        self.prefix_sharing = prefix_sharing
        if prefix_sharing is not None and self.needs_cu_seqlens:  # the plan has the cost of a mask, for a fallback
            self.prefix_sharing = replace(prefix_sharing, attention_cost=None, is_eager=False)
        self.reference_cache: Callable[[Batch, Callable[[], torch.Tensor]], torch.Tensor] | None = None
        """See `lmray.train.reference_cache.ReferenceCache.get`."""
        self.baseline: float | torch.Tensor = 0.0
        self.abort_check: Callable[[], None] | None = None
        """Called wherever a step may be aborted, which it does by raising StepAbortedError."""
        self._layers = find_decoder_layers(parallel.model)
        self._bucket_length = make_length_bucketer(parallel.model, device)
        self.isolate_padding = uses_dynamic_rope(parallel.model.config)
        self._device = device
        weights_device = next(parallel.model.parameters()).device  # with offloading, not the one that computes
        self.scaler = GradScaler(weights_device.type, enabled=get_compute_dtype(parallel.model) == torch.float16)
        self._one = torch.ones((), device=weights_device)
        self.scaler.scale(self._one)  # puts the scale where the gradients are

    @property
    def model(self) -> torch.nn.Module:
        return self.parallel.model

    def padded_length(self, longest: int) -> int:
        """The padded length of a micro-batch whose longest row has `longest` tokens. There are few distinct lengths."""
        if self.fused:
            return -(-longest // FUSED_MULTIPLE) * FUSED_MULTIPLE
        return self._bucket_length(longest)

    def join_rows(self, rows: Sequence[PackedSequence]) -> Sequence[PackedSequence]:
        """The `rows` of a micro-batch as the kernels need them: unchanged, or concatenated into one."""
        return flatten_sequences(rows) if self.fused or self.needs_cu_seqlens else rows

    def _loss(self, batch: Batch, loss: Callable[[Any, Batch], torch.Tensor] | None = None) -> torch.Tensor:
        tree = batch.prefix_tree
        with ExitStack() as stack, share_prefixes(self.model, tree):
            fused = self.fused.activate(batch.position_ids_BT, tree) if self.fused else mixed_precision(self.model)
            for context in (fused, *(make(batch) for make in self.loss_contexts), self.abort_points()):
                stack.enter_context(context)
            stack.enter_context(self._declare_packing(batch))
            return (loss or self.objective.loss)(self, batch)

    def _declare_packing(self, batch: Batch) -> AbstractContextManager[None]:
        if batch.position_ids_BT.is_cpu or self.isolate_padding or not batch.lengths:
            return nullcontext()
        return declare_packing(batch.position_ids_BT, is_packed=any(len(row) > 1 for row in batch.lengths))

    def logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(E,) log-probability of each example's supervised tokens; see `token_logprobs`."""

        def compute() -> torch.Tensor:
            return batch.sum_by_example(self.token_logprobs(batch, reference=reference))

        return self.reference_cache(batch, compute) if reference and self.reference_cache else compute()

    def token_logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(N,) log-probability of each supervised token, with gradient. `reference`: under the reference model instead,
        without gradient. That is the base model with the adapter disabled, so no second copy is held."""
        if not reference:
            return supervised_logprobs(self.model, batch.inputs, batch.targets)
        with self._as_reference():
            return -supervised_losses(self.model, batch.inputs, batch.targets)

    def reference_targets(self, batch: Batch) -> SoftTargets:
        """The reference model's predictions for the supervised tokens."""
        with self._as_reference():
            return supervised_lazy_logits(self.model, batch.inputs, batch.targets)

    def teacher_targets(self, batch: Batch) -> SoftTargets:
        """The teacher's predictions for the supervised tokens."""
        assert self.teacher is not None
        return self.teacher.predict(batch)

    def pool(self, batch: Batch) -> torch.Tensor:
        """(E, D) an embedder's vector or a reranker's logit for each example."""
        assert self.pooler is not None
        width = batch.input_ids_BT.shape[1]
        firsts = iter(batch.first_lengths)
        spans = []
        for row, lengths in enumerate(batch.lengths):
            starts = accumulate(lengths, initial=row * width)
            spans += [(start, length, next(firsts)) for start, length in zip(starts, lengths, strict=False)]
        return self.pooler.pool(self.model, batch.input_ids_BT.flatten(), spans, splits=self.parallel.is_replicated)

    @contextmanager
    def _as_reference(self) -> Iterator[None]:
        training = self.model.training
        runs_fused = self.fused is not None and self.fused.is_active
        fused_disabled = self.fused.disable_adapter() if self.fused and runs_fused else nullcontext()
        self.model.eval()
        try:
            with torch.no_grad(), fused_disabled, disable_adapter(self.model):  # an added token is not fused
                yield
        finally:
            self.model.train(training)

    def logprobs_no_grad(self, batch: Batch) -> torch.Tensor:
        """`token_logprobs` with a training step's kernels, without gradient. Collective if weights are sharded."""
        return self.loss_no_grad(batch, lambda policy, batch: policy.token_logprobs(batch))

    @torch.no_grad()
    def loss_no_grad(self, batch: Batch, loss: Callable[[Any, Batch], torch.Tensor] | None = None) -> torch.Tensor:
        """The same for `loss`, by default the objective's."""
        training = self.model.training
        abort_check = self.abort_check
        self.model.eval()
        self.abort_check = None
        value = self._loss(batch, loss)
        self.abort_check = abort_check
        self.model.train(training)
        return value

    def sample(self, requests: Sequence[SamplingInput], **options: Any) -> list[SampledCompletion]:
        """Samples completions for this rank's prompts from the current weights, with the native serving engine.
        `options`: see `lmray.engines.native.sample`."""
        model: Any = self.model
        training = model.training
        model.eval()
        try:
            with mixed_precision(model):
                return sample(model, requests, adapter="default" if isinstance(model, PeftModel) else None, **options)
        finally:
            model.train(training)

    @torch.no_grad()
    def evaluate_batch(self, batch: Batch) -> Mapping[str, float]:
        """Sums of the objective's evaluation metrics over a held-out `batch`, with their denominator as `count`."""
        assert self.objective.eval_metrics is not None
        training = self.model.training
        self.model.eval()
        with mixed_precision(self.model), self.abort_points():
            sums = {name: float(values.sum()) for name, values in self.objective.eval_metrics(self, batch).items()}
        self.model.train(training)
        return sums | {"count": float(self.objective.count(batch))}

    def abort_points(self) -> AbstractContextManager[None]:
        """Within the block, the model's decoder layers are abort points."""
        return layer_abort_points(self._layers, self.abort_check)

    def compute_gradients(
        self, micro_batches: MicroBatches, leaves: Sequence[torch.Tensor]
    ) -> tuple[float, list[torch.Tensor]]:
        """See `GradientFn`. With `autograd.grad` no weight gets a gradient, so the sharding strategy reduces none."""
        count = self.parallel.all_reduce_sum(sum(self.objective.count(batch) for batch in micro_batches.real_batches))
        self.model.eval()
        for layer in self._layers:  # gradient checkpointing depends only on the layer's own flag
            layer.training = layer.gradient_checkpointing
        losses = []
        sums = [torch.zeros_like(leaf) for leaf in leaves]
        for number, batch in enumerate(micro_batches.batches, 1):
            HEARTBEAT.beat(f"search batch {number} of {len(micro_batches.batches)}")
            is_real = number <= len(micro_batches.real_batches)
            loss = self._loss(batch if is_real else replace(batch, lengths=())) * is_real / count  # dummy: no tokens
            for summed, gradient in zip(sums, torch.autograd.grad(loss, leaves), strict=True):
                summed += gradient
            losses.append(loss.detach())
        gradients = [self.parallel.all_reduce_tensor(gradient) for gradient in sums]
        return float(self._sum_over_ranks(losses)), gradients

    def step(
        self,
        batches: Sequence[Batch],
        *,
        learning_rate: float,
        step: int = 0,
        num_dummy: int = 0,
        on_update: Callable[[], None] | None = None,
    ) -> StepReport:
        """Takes optimizer step number `step` on this rank's micro-batches, which are already on the device (see
        `MicroBatches`). The update is skipped if the loss or the gradient norm is not finite; otherwise `on_update` is
        called right after it. If scaled gradients overflowed, all ranks repeat the step at half the scale, so no rows
        are lost. If StepAbortedError is raised, call `abort_step`."""
        micro_batches = MicroBatches(batches, num_dummy)
        last_scale = math.inf
        while True:
            mean_loss = self.forward_backward(micro_batches)
            loss, grad_norm, scale = self._update_weights(learning_rate, mean_loss, step, on_update)
            if math.isfinite(grad_norm) or not math.isfinite(loss) or not MIN_LOSS_SCALE < scale < last_scale:
                break
            last_scale = scale  # it stays if the gradients are finite and only their norm is not
        supervised, tokens, computed = (
            int(self.parallel.all_reduce_sum(sum(getattr(batch, name) for batch in micro_batches.real_batches)))
            for name in ("num_supervised", "num_tokens", "num_computed_tokens")
        )
        balancing = self.load_balancing
        metrics = balancing.pop_metrics(len(batches), num_dummy, self.parallel.all_reduce_sum) if balancing else {}
        metrics |= {"train.loss_scale": scale} if self.scaler.is_enabled() else {}
        return StepReport(loss, grad_norm, supervised, tokens, metrics, computed)

    def abort_step(self) -> None:
        """Discards the gradients of a step that was aborted before its update."""
        self.parallel.zero_grad()
        use_averaged_weights(self.parallel.optimizer, True)

    def forward_backward(self, micro_batches: MicroBatches) -> torch.Tensor:
        """Accumulates the gradient of the objective's mean over all ranks' micro-batches, times the loss scale, and
        returns the mean: a scalar on the device."""
        count = self.parallel.all_reduce_sum(sum(self.objective.count(batch) for batch in micro_batches.real_batches))
        if not count:  # every advantage of this step was zero
            return self._sum_over_ranks([])
        self.model.train()
        use_averaged_weights(self.parallel.optimizer, False)
        if self.objective.baseline is not None:
            with torch.no_grad():
                sums = [self._loss(batch, self.objective.baseline) for batch in micro_batches.batches]
            self.baseline = self._sum_over_ranks(sums[: len(micro_batches.real_batches)]) / count
        losses = []
        loss_sums = self._iterate_losses(micro_batches)
        for number in range(1, len(micro_batches.batches) + 1):
            HEARTBEAT.beat(f"micro-batch {number} of {len(micro_batches.batches)}")
            if self.abort_check is not None:
                self.abort_check()
            loss_sum = next(loss_sums)
            with use_packed_attention(self.model):  # for compiled layers, if they are recomputed outside their graph
                self.parallel.backward(self.scaler.scale(loss_sum / count), last=number == len(micro_batches.batches))
            losses.append(loss_sum.detach())
        return self._sum_over_ranks(losses) / count

    def _iterate_losses(self, micro_batches: MicroBatches) -> Iterator[torch.Tensor]:
        """A summed loss for each micro-batch, computed when it is asked for."""
        batches = micro_batches.batches
        num_real = len(micro_batches.real_batches)
        if (step_losses := self.objective.step_losses) is None:
            return (self._loss(batch) * (index < num_real) for index, batch in enumerate(batches))
        pool = partial(self._loss, loss=Policy.pool)
        return iterate_surrogate_losses(batches, num_real, pool, step_losses, self.parallel)

    def _sum_over_ranks(self, scalars: Sequence[torch.Tensor]) -> torch.Tensor:
        return self.parallel.all_reduce_tensor(sum(scalars, torch.zeros((), dtype=torch.float64, device=self._device)))

    def optim_step(self, learning_rate: float, *, step: int = 0) -> float:
        """Clips the gradient and, if its norm is finite, updates the weights. Returns the norm before clipping."""
        return self._update_weights(learning_rate, torch.zeros(()), step, None)[1]

    def _update_weights(
        self, learning_rate: float, loss: torch.Tensor, step: int, on_update: Callable[[], None] | None
    ) -> tuple[float, float, float]:
        """Returns the value of `loss`, the gradient norm before clipping, and the loss scale that the step had. All
        ranks skip the update unless loss and norm are finite."""
        HEARTBEAT.beat("optimizer step")
        optimizer = self.parallel.optimizer
        for group in optimizer.param_groups:
            group["lr"] = learning_rate * group.get("lr_scale", 1.0)
        penalty = self.adapter.regularization_loss(self.model) if self.adapter else None
        if penalty is not None:
            self.scaler.scale(penalty).backward()
        scale = self.scaler.scale(self._one)
        if self.scaler.is_enabled() and any(weight.grad is not None for weight in self.model.parameters()):
            self.scaler.unscale_(optimizer)
            self.scaler.update()
        scalars = (loss, self.parallel.clip_grad_norm(self.max_grad_norm), scale)
        loss_value, grad_norm, scale_value = _read_together(scalars, self._device)
        if math.isfinite(loss_value) and math.isfinite(grad_norm):
            self.parallel.optimizer_step(on_update=lambda: self._after_update(step, on_update))
        else:
            optimizer.zero_grad(set_to_none=True)
        use_averaged_weights(optimizer, True)  # a schedule-free optimizer's, for evaluation and saving
        return loss_value, grad_norm, scale_value

    def _after_update(self, step: int, on_update: Callable[[], None] | None) -> None:
        """Notifies the caller and the adapter, and frees the optimizer state of parameters that are now frozen."""
        if on_update is not None:
            on_update()
        if self.adapter is None:
            return
        self.adapter.after_step(self.model, step)
        state = self.parallel.optimizer.state
        for parameter in [parameter for parameter in state if not parameter.requires_grad]:
            del state[parameter]


def _read_together(scalars: Sequence[torch.Tensor], device: str) -> list[float]:
    """The values of `scalars`, which are on `device` or on the CPU, with one host synchronization."""
    return torch.stack([scalar.double().to(device, non_blocking=scalar.is_cpu) for scalar in scalars]).tolist()


@contextmanager
def disable_adapter(model: torch.nn.Module) -> Iterator[None]:
    """Disables the PEFT layers within the block. Unlike PEFT's own `disable_adapter`, it leaves `requires_grad` alone,
    since changing that would reshard the weights."""
    layers = [module for module in model.modules() if getattr(module, "_disable_adapters", None) is False]
    for layer in layers:
        layer._disable_adapters = True  # type: ignore[assignment]
    try:
        yield
    finally:
        for layer in layers:
            layer._disable_adapters = False  # type: ignore[assignment]
