"""A method's own validation metrics for a model other than the one in training: a merged or quantized result, or one
that is served on the original weights of a quantized base model.

The code is that of a validation during training, with the same rows and seeds. Runs on rank 0 alone, which holds one
model at a time: the reference model goes first, and only its outputs are kept.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, cast

import torch

from lmray.components.methods._pooling import PoolingMethod
from lmray.components.sharding.single import Single
from lmray.context import LocalContext, RunContext
from lmray.data.batching.batch import Batch, PackedDataset
from lmray.errors import ConfigError
from lmray.evaluate.loss import held_out_loss
from lmray.job import TrainJob
from lmray.models.loading.adapter_keys import match_adapter_keys
from lmray.models.loading.load import get_pad_token_id
from lmray.models.loading.opened import attach_adapter
from lmray.models.ops.distillation import SoftTargets
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_events
from lmray.store.metrics.names import rename_scores
from lmray.store.run_folder import RunFolder
from lmray.store.storage.store import open_store
from lmray.train.ending.finished import TrainedRun
from lmray.train.guards.interrupts import StepAbortedError, throttle
from lmray.train.initial_adapter import find_initial_adapter
from lmray.train.model import free_memory, load_base_model
from lmray.train.rollouts.buffer import RolloutBuffer
from lmray.train.saving.trained import TrainedModel
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.step.policy import Policy
from lmray.train.step.teacher import Teacher
from lmray.train.trainer import BASELINE_METRIC
from lmray.train.validation.example_values import ExampleValues
from lmray.train.validation.objective_metrics import evaluate_objective
from lmray.train.validation.pooling import PoolingBatchSource

if TYPE_CHECKING:
    from lmray.models.types import HFModel


@dataclass
class _ReferenceOutputs:
    """The reference model's outputs, in the order in which a pass over the validation rows asks for them."""

    is_recording: bool
    outputs: deque[torch.Tensor | SoftTargets] = field(default_factory=deque)

    def get(self, compute: Callable[[], torch.Tensor | SoftTargets]) -> torch.Tensor | SoftTargets:
        if self.is_recording:
            self.outputs.append(compute())
            return self.outputs[-1]
        if not self.outputs:
            raise ConfigError("method", "its metrics read the reference model on other rows than the validation rows")
        return self.outputs.popleft()


class _FrozenPolicy(Policy):
    """A policy without an adapter, which therefore cannot act as its own reference model."""

    def __init__(self, model: torch.nn.Module, run: TrainedRun, reference: _ReferenceOutputs):
        device = run.ctx.device
        teacher = None
        if run.prepared.teacher is not None:
            teacher = Teacher.load(run.prepared.teacher, dtype=run.plan.dtype, device=device)

        # A parallel model must have an optimizer. This one has no state, and takes no step.
        parallel = Single().parallelize(model.eval(), lambda whole: torch.optim.SGD(whole.parameters()), device)
        super().__init__(
            parallel,
            run.job.method.objective(),
            max_grad_norm=0.0,
            teacher=teacher,
            pooler=run.prepared.pooler,
            device=device,
        )
        self._reference = reference

    def token_logprobs(self, batch: Batch, *, reference: bool = False) -> torch.Tensor:
        compute = super().token_logprobs
        if not reference:
            return compute(batch)
        return cast(torch.Tensor, self._reference.get(lambda: compute(batch, reference=True)))

    def reference_targets(self, batch: Batch) -> SoftTargets:
        compute = super().reference_targets
        return cast(SoftTargets, self._reference.get(lambda: compute(batch)))


def drops_quantization(job: TrainJob) -> bool:
    """Whether the job trains on quantized weights, and saves a result for the original ones."""
    return bool(job.model.quantization) and (job.merges_adapter or job.adapter.init_reads_quantization_error)


def is_qlora(job: TrainJob) -> bool:
    """Whether the result is an adapter that runs on the quantized weights of its training, and on the original ones."""
    return bool(job.model.quantization) and job.result_folder == "adapter" and not drops_quantization(job)


def must_validate_again(trained: TrainedModel) -> bool:
    """Whether the validations during training measured another model than the model that is evaluated."""
    job = trained.job
    if trained.load_quantized is None:
        return False

    config = job.method.rollout_config
    if is_qlora(job) and config is not None and config.is_scored and job.resources.rollout_workers:
        # An engine that loads the model itself, such as vLLM, has sampled from the original weights all along.
        return config.engine.needs_weights
    return True


def as_saved(job: TrainJob) -> TrainJob:
    """`job` with the base model on which its result is served."""
    if not job.model.quantization:
        return job
    return job.model_copy(update={"model": job.model.model_copy(update={"quantization": None})})


def validate_model(run: TrainedRun, load: Callable[[], torch.nn.Module]) -> tuple[dict[str, float], ExampleValues]:
    """The method's metrics for the model that `load` returns, and the values of single rows behind them. Raises
    ConfigError if they cannot be computed in this process, and StepAbortedError if the run is asked to stop."""
    job = run.job
    prepared = run.prepared
    ctx = _make_single_rank_context(run.ctx)
    baseline = _read_baseline(run)
    reference = _ReferenceOutputs(is_recording=job.method.needs_reference and job.method.rollout_config is None)

    def check_stop() -> None:
        if ctx.is_stop_requested():
            raise StepAbortedError("stop")

    def validate(model: torch.nn.Module) -> tuple[dict[str, float], ExampleValues]:
        policy = _FrozenPolicy(model, run, reference)
        policy.baseline = baseline
        policy.abort_check = throttle(check_stop)
        pad_token_id = get_pad_token_id(prepared.tokenizer)
        collator = MicroBatchCollator(policy, ctx, pad_token_id=pad_token_id, micro_batch=run.micro_batch)
        if isinstance(job.method, PoolingMethod):
            source = PoolingBatchSource(job.method, prepared, run.plan, collator, job.train.seed)
            metrics = source.evaluate()
            return metrics, source.example_values
        if not job.method.has_own_metrics:
            return _validate_loss(
                collator, prepared.eval_sequences, shares_prefixes=run.plan.prefix_sharing is not None
            )
        if job.method.rollout_config is None:
            return evaluate_objective(collator, prepared.eval_sequences)

        buffer = RolloutBuffer(job, run.plan, prepared, collator)
        metrics = buffer.evaluate()
        return metrics, buffer.example_values

    if reference.is_recording:
        validate(load_base_model(as_saved(job), run.plan, prepared, ctx.device))
        reference.is_recording = False
        free_memory()
    return validate(load())


def validate_initial_model(run: TrainedRun) -> dict[str, float]:
    """The `base.*` metrics that an online method takes before its first step, now on the original weights. Raises as
    `validate_model`."""
    job = as_saved(run.job)
    device = run.ctx.device
    if job.method.rollout_config is None or not job.evaluate.base:
        return {}

    def load() -> torch.nn.Module:
        model = load_base_model(job, run.plan, run.prepared, device)
        initial = find_initial_adapter(job)
        if initial is None:
            return model
        folder = Artifacts(open_store(job.storage)).checkout(initial)
        return attach_adapter(cast("HFModel", model), match_adapter_keys(folder, model))

    free_memory()
    metrics, _ = validate_model(run, load)
    return rename_scores(metrics, "base.")


def _validate_loss(
    collator: MicroBatchCollator, rows: PackedDataset, *, shares_prefixes: bool
) -> tuple[dict[str, float], ExampleValues]:
    losses = list[tuple[float, int]]()
    with collator.policy.abort_points():
        loss = held_out_loss(
            collator.policy.model,
            rows,
            batch_size=collator.micro_batch,
            pad_token_id=collator.pad_token_id,
            device=collator.ctx.device,
            on_losses=losses.extend,
            shares_prefixes=shares_prefixes,
        )
    return {"eval.loss": loss}, {"eval.loss": losses}


def _make_single_rank_context(ctx: RunContext) -> RunContext:
    """`ctx` without the other ranks, which have left, and without rollout workers, which hold the base model."""
    return LocalContext(
        ctx.folder,
        scratch=ctx.scratch,
        device=ctx.device,
        threads=ctx.threads,
        stop=ctx.is_stop_requested,
        retry=ctx.retry,
    )


def _read_baseline(run: TrainedRun) -> float:
    """The objective's baseline at the step whose weights are the result. An earlier attempt may have taken it."""
    if run.job.method.objective().baseline is None:
        return 0.0

    step = run.result_step
    for event in read_events(run.ctx.folder / RunFolder.EVENTS):
        if event["step"] == step and BASELINE_METRIC in event:
            return event[BASELINE_METRIC]
    raise ConfigError("method", f"this run has not recorded `{BASELINE_METRIC}` for step {step}")
