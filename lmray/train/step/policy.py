"""The policy: the model being trained and its optimizer. Forward, backward and step for any method, on every rank.

Start at `Policy.step`. With sharded weights, every forward and backward pass all-gathers them. A pass is then a
collective: all ranks must run it, or the others wait for ever.

Losses are sums. Their denominator is counted over all ranks and micro-batches before the first backward pass, so the
gradient does not depend on how a step's rows are split into micro-batches.

A step waits for the device once, to read its loss and gradient norm before the update. In float16 the loss is scaled
(Micikevicius et al., "Mixed Precision Training", arXiv 1710.03740, section 3.2).

Shapes: a micro-batch has B rows of T positions, which hold E examples with N supervised tokens. D is the width of an
embedder's vector, or 1 for a reranker's logit.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from peft import PeftModel
from torch.amp.grad_scaler import GradScaler

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.adapters.base import Adapter
from lmray.components.methods._load_balancing import LoadBalancing
from lmray.components.methods.base import MethodCallback, Objective
from lmray.components.optim.base import use_averaged_weights
from lmray.components.sharding.base import ParallelModel
from lmray.data.batching.batch import Batch, PackedSequence, flatten_sequences
from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.inference.engines._gather import T, Workload
from lmray.inference.engines.base import SampledCompletion, SamplingInput
from lmray.inference.engines.native import run_workload, sample
from lmray.models.kernels.attention import use_packed_attention
from lmray.models.kernels.causal_mask import declare_packing
from lmray.models.kernels.folded_lora import FoldedLora
from lmray.models.kernels.fused import FusedKernels
from lmray.models.kernels.length_buckets import make_length_bucketer
from lmray.models.kernels.liger import LigerKernels
from lmray.models.kernels.lm_loss import supervised_lazy_logits, supervised_logprobs, supervised_losses
from lmray.models.kernels.packing_support import is_padding_free
from lmray.models.kernels.prefix_sharing import share_prefixes
from lmray.models.layers import find_decoder_layers
from lmray.models.ops.distillation import SoftTargets
from lmray.models.pooling.pooler import Pooler
from lmray.models.precision import get_compute_dtype, mixed_precision
from lmray.models.rope import uses_dynamic_rope
from lmray.train.guards.interrupts import fixed_abort_points, layer_abort_points
from lmray.train.step.gradient_cache import iterate_surrogate_losses
from lmray.train.step.teacher import Teacher

LossContext = Callable[[Batch], AbstractContextManager[object]]
FUSED_MULTIPLE = 16
"""The kernels of `lmray.models.kernels.fused` take one long row, which is padded to a multiple of this many tokens.
That keeps the matmul shapes few, each of which is compiled, and pads less than `length_buckets.py` would."""
MIN_LOSS_SCALE = 1.0
"""The loss scale at which a step is no longer repeated: gradients that overflow even unscaled have diverged."""


@dataclass(frozen=True)
class MicroBatches:
    """This rank's micro-batches of a step. The last `num_dummy` are left out of the loss. They exist because passes may
    be collective, so every rank runs the same number of them, whether or not it has rows for them."""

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
    """The step's summed loss over the objective's count: for fine-tuning, nats per supervised token."""
    grad_norm: float
    """The global gradient norm, before clipping."""
    num_supervised: int
    num_tokens: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    """Further metrics of the step, by name."""
    num_computed_tokens: int = 0
    """Tokens that ran through the model: a shared prefix counts once."""


class Policy:
    """A parallelized model and its objective.

    `adapter` is notified of every step. The `fused` kernels take micro-batches of a single row (see `join_rows`).
    `loss_contexts` are entered around each micro-batch's loss. `method_callback` may replace the objective; the
    trainer's callbacks drive it. `load_balancing` adds the router's auxiliary loss of a mixture of experts, `teacher`
    predicts the targets of distillation, `prefix_sharing` computes a prompt once for all its completions, and `pooler`
    turns the hidden states of an embedder or a reranker into its output. `layer_kernels` are those among the loss
    contexts that replace the model's layers, and take any batch.
    """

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
        layer_kernels: Sequence[LigerKernels | FoldedLora] = (),
    ):
        self.parallel = parallel
        self.max_grad_norm = max_grad_norm
        self.adapter = adapter
        self.fused = fused
        self.loss_contexts = loss_contexts
        self.method_callback = method_callback
        self.load_balancing = load_balancing
        self.teacher = teacher
        self.pooler = pooler
        self._device = device
        self._layer_kernels = layer_kernels

        if load_balancing:
            objective = load_balancing.wrap_objective(objective)
        if method_callback:
            objective = method_callback.wrap_objective(objective)
        self.objective = objective
        self.baseline: float | torch.Tensor = 0.0
        """A mean over the whole step that the objective's loss reads, such as KTO's estimate of the KL divergence."""

        self._recorded: dict[str, torch.Tensor] = {}
        self._metric_sums: dict[str, list[torch.Tensor]] = {}
        """What `record` got in the current micro-batch, and in the real ones of the step."""
        self._metric_totals: dict[str, float] = {}
        """The sums of those over all ranks."""
        self._is_step_empty = False
        """Whether the current step has nothing to learn from, as in GRPO when each prompt's rewards are all equal."""

        self.needs_cu_seqlens = is_padding_free(parallel.model)
        # Dynamic RoPE depends on an example's length, so padding must not count as a part of the last example.
        self.isolate_padding = uses_dynamic_rope(parallel.model.config)
        self._bucket_length = make_length_bucketer(parallel.model, device)
        self.prefix_sharing = prefix_sharing
        if prefix_sharing is not None and self.needs_cu_seqlens:
            # The job's plan weighs sharing against the cost of a dense attention mask, which a fallback would need.
            # This model has padding-free attention, which needs none.
            self.prefix_sharing = replace(prefix_sharing, attention_cost=None, is_eager=False)

        self.reference_cache: Callable[[Batch, Callable[[], torch.Tensor]], torch.Tensor] | None = None
        """Returns a batch's cached reference log-probabilities, or computes them; see `ReferenceCache.get`."""
        self.abort_check: Callable[[], None] | None = None
        """Called wherever a step may be aborted, which it does by raising StepAbortedError."""
        self.fixes_abort_points = False
        """Whether every micro-batch has equally many abort points, however many passes its rows take."""
        self._layers = find_decoder_layers(parallel.model)

        # GradScaler keeps its scale on the device of the first tensor that it scales. That must be the device of the
        # gradients, which with offloading is not the one that computes.
        weights_device = next(parallel.model.parameters()).device
        self.scaler = GradScaler(weights_device.type, enabled=get_compute_dtype(parallel.model) == torch.float16)
        self._one = torch.ones((), device=weights_device)
        self.scaler.scale(self._one)  # only to create the scale, which GradScaler does on its first use

    @property
    def model(self) -> torch.nn.Module:
        return self.parallel.model

    def padded_length(self, longest: int) -> int:
        """The padded length of a micro-batch whose longest row has `longest` tokens. There are few distinct lengths."""
        if self.fused:
            return math.ceil(longest / FUSED_MULTIPLE) * FUSED_MULTIPLE
        return self._bucket_length(longest)

    def join_rows(self, rows: Sequence[PackedSequence]) -> Sequence[PackedSequence]:
        """The `rows` of a micro-batch as the kernels need them: unchanged, or concatenated into one."""
        return flatten_sequences(rows) if self.fused or self.needs_cu_seqlens else rows

    def _loss(self, batch: Batch, loss: Callable[[Any, Batch], torch.Tensor] | None = None) -> torch.Tensor:
        """Runs `loss`, by default the objective's, on `batch` with the kernels and the precision of a training step."""
        compute_loss = loss or self.objective.loss
        with ExitStack() as stack, share_prefixes(self.model, batch.prefix_tree):
            if self.fused:
                kernels = self.fused.activate(batch.position_ids_BT, batch.prefix_tree)
            else:
                kernels = mixed_precision(self.model)
            loss_contexts = [make_context(batch) for make_context in self.loss_contexts]

            stack.enter_context(kernels)
            for context in loss_contexts:
                stack.enter_context(context)
            stack.enter_context(self._micro_batch_abort_points())
            stack.enter_context(self._declare_packing(batch))
            return compute_loss(self, batch)

    @contextmanager
    def use_training_kernels(self) -> Iterator[None]:
        """Within the block, forward passes without gradient round as those of a step do, with the weights that the
        model has at the start of the block.

        In 16 bits, PEFT's layers add the update to an output that is already rounded, which loses much of a small
        update. Folded layers keep it. The fused kernels round as PEFT does, and in float32 all kernels agree."""
        with ExitStack() as stack:
            if get_compute_dtype(self.model) != torch.float32:
                stack.enter_context(torch.no_grad())
                for kernel in self._layer_kernels:
                    stack.enter_context(kernel.activate())
            yield

    def _declare_packing(self, batch: Batch) -> AbstractContextManager[None]:
        """Tells `transformers` whether `batch` is packed, which it would otherwise wait for the device to find out."""
        if batch.position_ids_BT.is_cpu:  # there is no device to wait for
            return nullcontext()
        if self.isolate_padding:  # padding is then an example of its own, which `lengths` does not list
            return nullcontext()
        if not batch.lengths:  # cleared by `compute_gradients`
            return nullcontext()

        is_packed = any(len(row) > 1 for row in batch.lengths)
        return declare_packing(batch.position_ids_BT, is_packed=is_packed)

    def logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        """(E,) log-probability of each example's supervised tokens; see `token_logprobs`."""

        def compute() -> torch.Tensor:
            return batch.sum_by_example(self.token_logprobs(batch, reference=reference))

        if reference and self.reference_cache:
            return self.reference_cache(batch, compute)
        return compute()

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

        # An example's span: its start in the flattened batch, its length, and how many of its tokens have the token
        # type id 0, which are the query of a reranker's pair.
        width = batch.input_ids_BT.shape[1]
        first_lengths = iter(batch.first_lengths)
        spans = []
        for row, lengths in enumerate(batch.lengths):
            start = row * width
            for length in lengths:
                spans.append((start, length, next(first_lengths)))
                start += length

        # Splitting by length saves padding, but would give ranks with sharded weights unequal numbers of passes.
        return self.pooler.pool(self.model, batch.input_ids_BT.flatten(), spans, splits=self.parallel.is_replicated)

    def record(self, name: str, values_N: torch.Tensor) -> None:
        """Gives the micro-batch's value for each supervised token to the objective's token metric `name`."""
        self._recorded[name] = values_N.detach().sum()

    @contextmanager
    def _as_reference(self) -> Iterator[None]:
        """Within the block, the model is the reference model: without adapter, dropout and gradient."""
        was_training = self.model.training
        fused_disabled: AbstractContextManager[object] = nullcontext()
        if self.fused and self.fused.is_active:
            fused_disabled = self.fused.disable_adapter()

        self.model.eval()
        try:
            # PEFT's layers are disabled even with fused kernels, which do not cover the embeddings of added tokens.
            with torch.no_grad(), fused_disabled, disable_adapter(self.model):
                yield
        finally:
            self.model.train(was_training)

    def logprobs_no_grad(self, batch: Batch) -> torch.Tensor:
        """`token_logprobs` with a training step's kernels, without gradient. Collective if weights are sharded."""
        return self.loss_no_grad(batch, lambda policy, batch: policy.token_logprobs(batch))

    @torch.no_grad()
    def loss_no_grad(self, batch: Batch, loss: Callable[[Any, Batch], torch.Tensor] | None = None) -> torch.Tensor:
        """Runs `loss`, by default the objective's, with a training step's kernels, but in evaluation mode and without
        gradient or abort points. Collective if weights are sharded."""
        was_training = self.model.training
        abort_check = self.abort_check
        self.model.eval()
        self.abort_check = None

        try:
            return self._loss(batch, loss)
        finally:
            self.abort_check = abort_check
            self.model.train(was_training)

    def sample(self, requests: Sequence[SamplingInput], **options: Any) -> list[SampledCompletion]:
        """Samples completions for this rank's prompts from the current weights, with the native serving engine.
        `options`: see `lmray.inference.engines.native.sample`."""
        with self._sampling() as adapter_name:
            return sample(self.model, requests, adapter=adapter_name, **options)

    def run_workload(self, workload: Workload[T], **options: Any) -> T:
        """The same for episodes. `options`: see `lmray.inference.engines.native.run_workload`."""
        with self._sampling() as adapter_name:
            return run_workload(self.model, workload, adapter=adapter_name, **options)

    @contextmanager
    def _sampling(self) -> Iterator[str | None]:
        """Within the block, the model is in evaluation mode. Yields the name of its adapter."""
        model: Any = self.model
        was_training = model.training
        model.eval()
        try:
            with mixed_precision(model):
                yield "default" if isinstance(model, PeftModel) else None  # PEFT's name for an unnamed adapter
        finally:
            model.train(was_training)

    @torch.no_grad()
    def evaluate_items(self, batch: Batch) -> Mapping[str, torch.Tensor]:
        """The objective's evaluation metrics of a held-out `batch`, on the host: a value for each counted item."""
        assert self.objective.eval_metrics is not None
        was_training = self.model.training
        self.model.eval()
        try:
            with (
                mixed_precision(self.model),
                self.use_training_kernels(),
                # A plug-in's metric may also run the model on tokens of its own.
                share_prefixes(self.model, batch.prefix_tree, only_for=batch.input_ids_BT),
                self._micro_batch_abort_points(),
            ):
                metrics = self.objective.eval_metrics(self, batch)
        finally:
            self.model.train(was_training)
        return {name: values.cpu().double().flatten() for name, values in metrics.items()}

    def abort_points(self) -> AbstractContextManager[None]:
        """Within the block, each decoder layer calls `abort_check`, so that a long pass can be stopped early. All
        ranks must run equally many passes there."""
        return layer_abort_points(self._layers, self.abort_check)

    def _micro_batch_abort_points(self) -> AbstractContextManager[None]:
        """`abort_points` for one micro-batch, whose passes may depend on its rows, as a pooler's do."""
        if self.fixes_abort_points:
            return fixed_abort_points(self._layers, self.abort_check)
        return self.abort_points()

    def compute_gradients(
        self, micro_batches: MicroBatches, leaves: Sequence[torch.Tensor]
    ) -> tuple[float, list[torch.Tensor]]:
        """The mean loss of `micro_batches` in evaluation mode, and its gradient with respect to each of `leaves`. Both
        are reduced over all ranks. This is the `GradientFn` with which a pruning method searches its masks, which are
        the `leaves`. The model stays in evaluation mode until the next step."""
        count = self._count_over_ranks(micro_batches)

        # A layer recomputes its activations only if its own `training` flag is set. Its children stay in eval mode.
        self.model.eval()
        for layer in self._layers:
            layer.training = layer.gradient_checkpointing

        losses = []
        gradient_sums = [torch.zeros_like(leaf) for leaf in leaves]
        for number, batch in enumerate(micro_batches.batches, 1):
            HEARTBEAT.beat(f"search batch {number} of {len(micro_batches.batches)}")
            is_real = number <= len(micro_batches.real_batches)
            if not is_real:
                batch = replace(batch, lengths=())  # a dummy has no examples for a teacher to predict
            loss = self._loss(batch) * is_real / count  # a dummy runs like the others, and adds zero
            # With `autograd.grad` no weight gets a gradient, so the sharding strategy reduces none.
            for gradient_sum, gradient in zip(gradient_sums, torch.autograd.grad(loss, leaves), strict=True):
                gradient_sum += gradient
            losses.append(loss.detach())

        gradients = [self.parallel.all_reduce_tensor(gradient_sum) for gradient_sum in gradient_sums]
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
        previous_scale = math.inf
        while True:
            mean_loss = self.forward_backward(micro_batches)
            loss, grad_norm, scale = self._update_weights(learning_rate, mean_loss, step, on_update)

            has_overflowed = math.isfinite(loss) and not math.isfinite(grad_norm)
            # The scaler keeps its scale if the gradients are finite and only their norm is not. Repeating the step
            # would then never end. Outside float16 the scale is 1, so no step is repeated.
            can_lower_scale = MIN_LOSS_SCALE < scale < previous_scale
            if not (has_overflowed and can_lower_scale):
                break
            previous_scale = scale

        all_reduce_sum = self.parallel.all_reduce_sum
        real_batches = micro_batches.real_batches
        num_supervised = int(all_reduce_sum(sum(batch.num_supervised for batch in real_batches)))
        num_tokens = int(all_reduce_sum(sum(batch.num_tokens for batch in real_batches)))
        num_computed_tokens = int(all_reduce_sum(sum(batch.num_computed_tokens for batch in real_batches)))

        metrics = {name: total / num_supervised for name, total in self._metric_totals.items() if num_supervised}
        if self.load_balancing:
            metrics |= self.load_balancing.pop_metrics(len(batches), num_dummy, all_reduce_sum)
        if self.scaler.is_enabled():
            metrics["train.loss_scale"] = scale
        return StepReport(loss, grad_norm, num_supervised, num_tokens, metrics, num_computed_tokens)

    def abort_step(self) -> None:
        """Discards the gradients of a step that was aborted before its update."""
        self.parallel.zero_grad()
        use_averaged_weights(self.parallel.optimizer, average=True)  # as between steps; see `_update_weights`

    def forward_backward(self, micro_batches: MicroBatches) -> torch.Tensor:
        """Accumulates the gradient of the objective's mean over all ranks' micro-batches, times the loss scale, and
        returns the mean: a scalar on the device."""
        count = self._count_over_ranks(micro_batches)
        self._metric_sums = {name: [] for name in self.objective.token_metrics}
        use_averaged_weights(self.parallel.optimizer, average=False)
        self._is_step_empty = not count
        if self._is_step_empty:
            return self._sum_over_ranks([])

        self.model.train()

        if self.objective.baseline is not None:
            # Dummies run too, since a forward pass may be collective, but stay out of the sum.
            with torch.no_grad():
                sums = [self._loss(batch, self.objective.baseline) for batch in micro_batches.batches]
            self.baseline = self._sum_over_ranks(sums[: len(micro_batches.real_batches)]) / count

        losses = []
        num_batches = len(micro_batches.batches)
        loss_sums = self._iterate_losses(micro_batches)
        for number in range(1, num_batches + 1):
            HEARTBEAT.beat(f"micro-batch {number} of {num_batches}")
            if self.abort_check is not None:
                self.abort_check()

            loss_sum = next(loss_sums)  # the forward pass
            if number <= len(micro_batches.real_batches):
                for name, sums in self._metric_sums.items():
                    sums.append(self._recorded[name])
            # Gradient checkpointing may recompute compiled layers outside their graph, and they need this attention.
            with use_packed_attention(self.model):
                self.parallel.backward(self.scaler.scale(loss_sum / count), last=number == num_batches)
            losses.append(loss_sum.detach())  # left on the device: reading it here would stall the GPU

        return self._sum_over_ranks(losses) / count

    def _count_over_ranks(self, micro_batches: MicroBatches) -> float:
        """The denominator of a step's loss: the objective's count over the real micro-batches of all ranks."""
        local_count = sum(self.objective.count(batch) for batch in micro_batches.real_batches)
        return self.parallel.all_reduce_sum(local_count)

    def _iterate_losses(self, micro_batches: MicroBatches) -> Iterator[torch.Tensor]:
        """Yields a summed loss for each micro-batch. Each is computed only when it is asked for, so that one
        micro-batch's activations are freed by its backward pass before the next one's are made."""
        batches = micro_batches.batches
        num_real = len(micro_batches.real_batches)

        step_losses = self.objective.step_losses
        if step_losses is not None:  # a row's loss depends on the other rows of the step
            pool = partial(self._loss, loss=Policy.pool)
            return iterate_surrogate_losses(batches, num_real, pool, step_losses, self.parallel)

        # A dummy's loss is multiplied by zero, not skipped: its backward pass may be collective.
        return (self._loss(batch) * (index < num_real) for index, batch in enumerate(batches))

    def _sum_over_ranks(self, scalars: Sequence[torch.Tensor]) -> torch.Tensor:
        """The sum of all ranks' `scalars`, in float64 and on the device."""
        zero = torch.zeros((), dtype=torch.float64, device=self._device)
        return self.parallel.all_reduce_tensor(sum(scalars, zero))

    def _update_weights(
        self, learning_rate: float, loss: torch.Tensor, step: int, on_update: Callable[[], None] | None
    ) -> tuple[float, float, float]:
        """Clips the gradients and updates the weights; all ranks skip the update unless `loss` and the gradient norm
        are finite. Returns the value of `loss`, the norm before clipping, and the loss scale that the step had."""
        HEARTBEAT.beat("optimizer step")
        optimizer = self.parallel.optimizer
        for group in optimizer.param_groups:
            group["lr"] = learning_rate * group.get("lr_scale", 1.0)

        # The adapter's penalty depends on the weights alone, so it is added once a step, not per micro-batch.
        penalty = self.adapter.regularization_loss(self.model) if self.adapter else None
        if penalty is not None:
            self.scaler.scale(penalty).backward()
        elif self._is_step_empty:
            return self._skip_update(step, on_update)

        # The scale is taken before `update` changes it, and as a tensor, because `get_scale` waits for the device.
        scale = self.scaler.scale(self._one)
        # `update` fails if it has checked no gradient.
        if self.scaler.is_enabled() and any(weight.grad is not None for weight in self.model.parameters()):
            self.scaler.unscale_(optimizer)
            self.scaler.update()

        norm = self.parallel.clip_grad_norm(self.max_grad_norm)
        totals = [self._sum_over_ranks(sums) for sums in self._metric_sums.values()]
        loss_value, grad_norm, scale_value, *total_values = _read_together((loss, norm, scale, *totals), self._device)
        self._metric_totals = dict(zip(self._metric_sums, total_values, strict=True))
        # Both are reduced over all ranks, so all ranks take the same branch.
        if math.isfinite(loss_value) and math.isfinite(grad_norm):
            self.parallel.optimizer_step(on_update=lambda: self._after_update(step, on_update))
        else:
            optimizer.zero_grad(set_to_none=True)

        self._use_averaged_weights()
        return loss_value, grad_norm, scale_value

    def _skip_update(self, step: int, on_update: Callable[[], None] | None) -> tuple[float, float, float]:
        """`_update_weights` without any gradient: the optimizer takes no step, but schedules by step go on."""
        self._metric_totals = {}
        self._after_update(step, on_update)
        self._use_averaged_weights()
        return 0.0, 0.0, self.scaler.get_scale()

    def _use_averaged_weights(self) -> None:
        """Between steps the model holds a schedule-free optimizer's averaged weights, which are evaluated and saved."""
        optimizer = self.parallel.optimizer
        use_averaged_weights(optimizer, average=True)
        if self.adapter is not None and hasattr(optimizer, "eval"):
            self.adapter.apply_masks(self.model)

    def _after_update(self, step: int, on_update: Callable[[], None] | None) -> None:
        """Notifies the caller and the adapter, and frees the optimizer state of parameters that are now frozen."""
        if on_update is not None:
            on_update()
        if self.adapter is None:
            return
        self.adapter.after_step(self.model, step)

        state = self.parallel.optimizer.state
        frozen = [parameter for parameter in state if not parameter.requires_grad]
        for parameter in frozen:
            del state[parameter]


def _read_together(scalars: Sequence[torch.Tensor], device: str) -> list[float]:
    """The values of `scalars`, which are on `device` or on the CPU, with one host synchronization."""
    # Only a copy from the host may be non-blocking: one to the host could be read before it has arrived.
    on_device = [scalar.double().to(device, non_blocking=scalar.is_cpu) for scalar in scalars]
    return torch.stack(on_device).tolist()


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
