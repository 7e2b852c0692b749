"""The training program: from a job to a saved adapter or model. Runs on every rank; rank 0 writes the run folder.

The run folder holds `job.yaml`, `plan.json`, `data.json`, `events.jsonl`, `progress.json`, `attempts.json`,
checkpoints, `adapter/` or `model/`, `answers-*.jsonl`, `loss.png`, `report.html` and, written last, `result.json`.
Quantization adds `quantized/`. Images add `thumbnails/`, pruning `masks.jsonl` and `pruned/`, an OOM
`memory.json`, a hang `stacks-RANK.txt`, and profiling `trace-RANK.json.gz`. A run with a `result.json` is finished.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from statistics import median_high
from typing import Any, cast

import torch
import yaml

from lmray.artifacts.artifact import Artifact, Artifacts, name_unquantized
from lmray.config import dump
from lmray.context import Result, RunContext
from lmray.errors import CapacityError, DataError, DivergenceError
from lmray.evaluate.completions import completions_path, save_completions
from lmray.evaluate.confidence import deltas_json
from lmray.evaluate.evaluator import TargetResult
from lmray.evaluate.result_cache import clear_result_cache
from lmray.job import TrainJob
from lmray.methods._pooling import PoolingMethod
from lmray.methods.base import get_data_kind
from lmray.metrics.events import EventLog
from lmray.models.chat import RECORDED_FIELDS
from lmray.models.loading.load import get_pad_token_id
from lmray.models.precision import allow_tf32
from lmray.resources.hardware import Machine, limit_onednn_cache
from lmray.storage.files import MANIFEST, read_json, write_atomic, write_json
from lmray.storage.store import open_store
from lmray.trackers.base import TrackedRun
from lmray.train.callbacks.base import Callback, TrainerCallback
from lmray.train.callbacks.early_stopping import EarlyStoppingCallback
from lmray.train.callbacks.loss_scale import LossScaleCallback
from lmray.train.callbacks.profiler import ProfilerCallback
from lmray.train.callbacks.pruning import PruningCallback
from lmray.train.callbacks.tracking import TrackingCallback
from lmray.train.callbacks.weight_averaging import WeightAveragingCallback
from lmray.train.final_evaluation import (
    EvaluationStoppedError,
    cache_final_losses,
    check_stop,
    evaluate_final_model,
    naming_saved_model,
    quantize_final_model,
    save_final_model,
)
from lmray.train.initial_adapter import find_initial_adapter
from lmray.train.kernel_check import check_kernels
from lmray.train.local_round import LocalRound
from lmray.train.micro_batches import MicroBatchCollator, SamplerBatchSource
from lmray.train.model import RecoveryFinalizer, TrainedModel, make_policy
from lmray.train.out_of_memory import EVALUATING, StepOutOfMemoryError, catch_oom, choose_micro_batch_size, handle_oom
from lmray.train.planning.disk import check_worker_disk
from lmray.train.planning.evaluation import evaluates_on_shards
from lmray.train.planning.identity import load_stored_plan, resume_recovery
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.preflight import compute_cost
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.quantization import add_quantized_loss, check_quantizer
from lmray.train.planning.statistics import compute_statistics
from lmray.train.pooling import PoolingBatchSource
from lmray.train.record import DATA, DIVERGED, JOB, PLAN, RESULT
from lmray.train.recovery import Recovery, prepare_recovery
from lmray.train.reference_cache import ReferenceCache
from lmray.train.reporting.report import write_report
from lmray.train.rollouts.buffer import RolloutBuffer
from lmray.train.sharded_evaluation import evaluate_on_shards
from lmray.train.trainer import Trainer
from lmray.train.watchdog import archive_stack_dumps, watch_for_hangs

BASE_MODEL_FIELDS = ("source", "revision", "digest", "rope_scaling", "prompts", *RECORDED_FIELDS)
"""The plan's facts about the base model that an artifact records."""


def read_finished_result(folder: Path, job: TrainJob | None = None) -> Result | None:
    """The result of the run in `folder`, with status `already-done`; None if it is not finished, or is not quantized as
    `job` asks."""
    path = folder / RESULT
    if not path.is_file():
        return None
    fields = read_json(path, hint="remove it, and the same command evaluates and saves the run's result again")
    if job is not None and fields.get("details", {}).get("quantize") != job.quantization_settings:
        return None
    return Result(**{"details": {}, **fields, "status": "already-done"}).seen_in(folder)


def train(
    job: TrainJob,
    ctx: RunContext,
    *,
    plan: TrainPlan | None = None,
    prepared: PreparedTraining | None = None,
    machines: Sequence[Machine] = (),
    until: int | None = None,
    part: LocalRound | None = None,
    callbacks: Sequence[TrainerCallback] = (),
) -> Result:
    """Runs `job` to its end or until asked to stop, resuming from the last committed checkpoint.

    `plan`: if None, rank 0 plans the job for `machines`, or for its own machine. `prepared`: model and data, if this
    process has read them already. `until`: an optimizer step after which to stop. `part`: trains one federated
    round only. `callbacks` run after the built-in ones and the job's.

    Raises planning errors, ConfigError if the run folder holds another run, and OutOfMemoryError on a rank that ran out
    of memory, unless it is the only rank and `resources.on_oom` lets it retry.
    """
    started = time.time()
    torch.set_num_threads(ctx.threads)
    limit_onednn_cache()
    with ctx.sync_errors():
        _check_workers(job, ctx)
        prepared = prepared or prepare_training(job)
    planned = ctx.broadcast_from_rank0(lambda: _plan_run(job, prepared, ctx, plan, machines))
    if isinstance(planned, Result):
        return planned
    with ctx.sync_errors():
        _check_same_data(planned, prepared, ctx)
        if part is None:  # a federated round saves no final result
            check_worker_disk(job, planned, ctx)
    job = add_quantized_loss(resume_recovery(job, planned.model))
    planned = _check_kernels(job, planned, prepared, ctx)
    options = {"until": part.end_step if part else until, "part": part, "callbacks": callbacks}
    while True:
        micro_batch = ctx.broadcast_from_rank0(lambda: choose_micro_batch_size(job, ctx))
        try:
            with allow_tf32() if job.train.tf32 else nullcontext():
                return _attempt(job, planned, prepared, ctx, started=started, micro_batch=micro_batch, **options)
        except StepOutOfMemoryError as error:
            oom = error.to_json(micro_batch=micro_batch, rank=ctx.rank)
        handle_oom(job, planned, prepared, ctx, oom)  # outside `except`, whose traceback holds the model


def _attempt(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    *,
    started: float,
    part: LocalRound | None,
    **options: Any,
) -> Result:
    """One attempt: resumes from the last checkpoint, trains, then saves and evaluates the model."""
    recovery = None
    if job.method.slices:
        search = partial(_train_jointly, prepared=prepared, ctx=ctx, **options)
        recovery = prepare_recovery(job, plan, prepared, ctx, micro_batch=options["micro_batch"], train_jointly=search)
        if recovery is None:
            return Result("stopped", str(ctx.folder), seconds=time.time() - started)
    with catch_oom(step=None):
        trainer = _make_trainer(job, plan, prepared, ctx, part=part, recovery=recovery, **options)
    if part is not None:
        part.begin(trainer)
    ctx.begin_attempt(trainer.last_logged_step)
    prepare_s = time.time() - started
    result = None
    try:
        with watch_for_hangs(ctx, job.resources.step_timeout_s):
            is_done = _run_trainer(trainer)
            if part is not None:
                part.end(trainer)
            if not is_done:
                return (result := Result("stopped", str(ctx.folder), seconds=time.time() - started))
            peaks = trainer.gather_peak_memory()
            eval_started = time.time()
            with catch_oom(None, activity="gathering the trained weights"):
                trained = _make_trained_model(trainer, recovery)
            is_saved = _finish_together(trainer, trained)
        if ctx.rank != 0:  # rank 0 continues alone, so no rank waits for it in a collective
            return (result := Result("succeeded", str(ctx.folder)))
        if not is_saved:
            check_stop(ctx)
            save_final_model(trained, ctx)
        times = {"started": started, "eval_started": eval_started, "prepare_s": prepare_s}
        return (result := _evaluate_and_register(trainer, trained, peaks=peaks, **times))
    except EvaluationStoppedError:
        return (result := Result("stopped", str(ctx.folder), seconds=time.time() - started))
    finally:
        for callback in trainer.callbacks:
            callback.on_run_end(result)


def _run_trainer(trainer: Trainer) -> bool:
    try:
        return trainer.train()
    except DivergenceError:
        if trainer.ctx.rank == 0:
            write_report(trainer.ctx.folder)
        raise


def _train_jointly(
    job: TrainJob, plan: TrainPlan, end: int, *, prepared: PreparedTraining, ctx: RunContext, **options: Any
) -> Trainer:
    """The steps up to `end`, which train the dense model while its masks are searched: an attempt of their own."""
    options["until"] = min(end, options["until"] or end)
    with catch_oom(step=None):
        trainer = _make_trainer(job, plan, prepared, ctx, part=None, **options)
    ctx.begin_attempt(trainer.last_logged_step)
    result = None
    try:
        with watch_for_hangs(ctx, job.resources.step_timeout_s):
            _run_trainer(trainer)
        result = Result("stopped", str(ctx.folder))
        return trainer
    finally:
        for callback in trainer.callbacks:
            callback.on_run_end(result)


def _make_trainer(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    *,
    micro_batch: int,
    until: int | None,
    part: LocalRound | None,
    callbacks: Sequence[TrainerCallback],
    recovery: Recovery | None = None,
) -> Trainer:
    """Loads the model, and assembles the batch source and the callbacks that `job` needs."""
    if recovery is not None:
        plan = recovery.plan
        policy = make_policy(recovery.job, plan, recovery.prepared, ctx)
    else:
        policy = make_policy(job, plan, prepared, ctx, base_deltas=part.base_deltas if part else {})
    pad_token_id = get_pad_token_id(prepared.tokenizer)
    collator = MicroBatchCollator(policy, ctx, pad_token_id=pad_token_id, micro_batch=micro_batch)
    rollouts = RolloutBuffer(job, plan, prepared, collator) if job.method.rollout_config else None
    source = rollouts or SamplerBatchSource(prepared.sequences, plan, seed=job.train.seed)
    if isinstance(job.method, PoolingMethod):
        source = PoolingBatchSource(job.method, prepared, plan, collator, job.train.seed)
    built_in: list[TrainerCallback] = list(filter(None, (rollouts, rollouts.dispatcher))) if rollouts else []
    if job.method.needs_reference and get_data_kind(job.method) in ("pairs", "unpaired"):
        built_in.append(ReferenceCache(collator, source, num_rows=plan.data["rows"], rows_per_step=plan.rows_per_step))
    if policy.method_callback is not None:
        built_in.append(PruningCallback(policy.method_callback, job, plan, prepared, collator=collator))
    if recovery is not None:
        built_in.append(recovery)
    if policy.scaler.is_enabled():
        built_in.append(LossScaleCallback(policy.scaler))
    if job.train.profile:
        built_in.append(ProfilerCallback(ctx, steps=plan.steps))
    if job.train.weight_averaging is not None:
        built_in.append(WeightAveragingCallback(job.train.weight_averaging, policy.parallel, steps=plan.steps))
    if job.train.early_stopping_patience is not None:
        built_in.append(EarlyStoppingCallback(job.train.early_stopping_patience))
    if ctx.rank == 0:
        run = TrackedRun(job.name, ctx.folder, open_store(job.storage).root, plan.fields, _to_yaml(job))
        built_in.append(TrackingCallback(job.report_to, run))
    plugins = [cast(Callback, callback.model_copy(deep=True)) for callback in job.callbacks]
    for plugin in plugins:
        plugin.setup(policy.model, ctx)
    options: dict[str, Any] = {"until": until, "num_dense_steps": recovery.num_dense_steps if recovery else 0}
    callbacks = [*built_in, *plugins, *callbacks]
    return Trainer(job, plan, prepared, collator=collator, source=source, callbacks=callbacks, **options)


def _plan_run(
    job: TrainJob, prepared: PreparedTraining, ctx: RunContext, plan: TrainPlan | None, machines: Sequence[Machine]
) -> TrainPlan | Result:
    """Writes the plan for all ranks into the run folder and returns it, or returns the result of a finished run."""
    before = load_stored_plan(job, prepared, ctx.folder)
    if (done := read_finished_result(ctx.folder, job)) is not None:
        return done
    check_quantizer(job)
    final_plan = plan or make_plan(job, prepared, machines=machines, previous=before)
    write = partial(_init_run_folder, job, final_plan, prepared, ctx.folder)
    ctx.retry(f"writing {ctx.folder}/plan.json", write, hint=_resume_hint(ctx))
    return final_plan


def _check_kernels(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext) -> TrainPlan:
    """The plan that will run. If a kernel fell back, rank 0 warns and rewrites `plan.json`. Collective."""
    checked = check_kernels(job, plan, prepared, ctx)

    def record() -> None:
        for warning in checked.warnings[len(plan.warnings) :]:
            ctx.retry.log(f"run `{job.name}`: warning: {warning}")
        write = partial(write_json, ctx.folder / PLAN, checked.to_json())
        ctx.retry(f"writing {ctx.folder / PLAN}", write, hint=_resume_hint(ctx))

    if checked is not plan:
        ctx.broadcast_from_rank0(record)
    return checked


def _check_workers(job: TrainJob, ctx: RunContext) -> None:
    requested = job.resources.workers
    if not requested.min <= ctx.world_size <= requested.max:
        problem = f"the job asks for {requested}, {ctx.world_size} were started"
        raise CapacityError("resources.workers", problem, allowed=f"{ctx.world_size}")


def _check_same_data(plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext) -> None:
    digests = {
        "model": (prepared.model.digest, plan.model["digest"]),
        "dataset": (prepared.digest, plan.data["digest"]),
        "teacher": (prepared.teacher and prepared.teacher.digest, plan.model.get("teacher", {}).get("digest")),
    }
    for what, (found, planned) in digests.items():
        if found != planned:
            hint = "use a location that is the same for every worker: a URL, or a path that all machines share"
            problem = f"worker {ctx.rank} reads a {what} that differs from the plan's"
            raise DataError(f"run `{plan.name}`", problem, hint=hint)


def _resume_hint(ctx: RunContext) -> str:
    return f"once {ctx.folder} can be written, the same command resumes"


def _make_trained_model(trainer: Trainer, recovery: Recovery | None) -> TrainedModel:
    """Collective."""
    job = trainer.job
    policy = trainer.policy
    device = trainer.ctx.device
    weights = trainer.gather_weights() or policy.model
    if recovery is not None:
        is_saved = weights == trainer.ctx.folder / job.kept
        finalizer = None if is_saved else RecoveryFinalizer()
        return TrainedModel(recovery.job, recovery.plan, recovery.prepared, device, weights, finalizer)
    finalizer = policy.method_callback.finalizer() if policy.method_callback else job.method.finalizer()
    return TrainedModel(job, trainer.plan, trainer.prepared, device, weights, finalizer)


def _finish_together(trainer: Trainer, trained: TrainedModel) -> bool:
    """Evaluates a sharded model as far as its shards can, after saving it, and frees the optimizer and the shards.
    Returns whether the model is saved. Collective."""
    job = trainer.job
    ctx = trainer.ctx
    ctx.broadcast_from_rank0(partial(cache_final_losses, trainer))
    on_shards = evaluates_on_shards(job, trainer.plan.loading)
    if on_shards:
        if ctx.broadcast_from_rank0(ctx.is_stop_requested):
            raise EvaluationStoppedError
        ctx.broadcast_from_rank0(partial(save_final_model, trained, ctx))
        with naming_saved_model(job, ctx), catch_oom(None, activity=EVALUATING):
            evaluate_on_shards(trainer)
    trainer.release_model()
    if job.evaluate.engine is not None:  # which may take the GPUs of the other ranks
        with ctx.sync_errors():
            if ctx.rank != 0:
                trained.release(ctx.folder / job.kept)
    return on_shards


def _evaluate_and_register(
    trainer: Trainer,
    trained: TrainedModel,
    *,
    peaks: Sequence[float],
    started: float,
    eval_started: float,
    prepare_s: float,
) -> Result:
    """Rank 0's work after the model is saved."""
    ctx = trainer.ctx
    times = {"run.prepare_seconds": prepare_s, "run.train_seconds": trainer.state.seconds}
    if trainer.job.quantize:
        quantize_final_model(trainer, trained)
    evaluations = evaluate_final_model(trainer, trained)
    held_out_s = sum(event.get("eval.seconds", 0.0) for event in EventLog(ctx.folder / "events.jsonl").read())
    times["run.evaluate_seconds"] = held_out_s + time.time() - eval_started
    save = partial(_save_result, trainer, trained, evaluations=evaluations, peaks=peaks, times=times, started=started)
    return ctx.retry(f"saving the result of {ctx.folder}", save, hint=_resume_hint(ctx))


def _to_yaml(job: TrainJob) -> str:
    return yaml.safe_dump(dump(job), sort_keys=False, allow_unicode=True)


def _init_run_folder(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, folder: Path) -> None:
    (folder / DIVERGED).unlink(missing_ok=True)  # left by an earlier attempt
    (folder / RESULT).unlink(missing_ok=True)  # of another quantization
    archive_stack_dumps(folder)
    write_json(folder / PLAN, plan.to_json())
    write_json(folder / DATA, compute_statistics(prepared))
    write_atomic(folder / JOB, _to_yaml(job))


def _train_metrics(trainer: Trainer) -> dict[str, float]:
    """Summary metrics from the event log, which includes earlier attempts."""
    events = EventLog(trainer.ctx.folder / "events.jsonl").read()
    last = events[-1] if events else {}
    metrics: dict[str, float] = {"train.steps": trainer.state.step}
    names = [name for name in last if name == "train.loss" or name.startswith("eval.")]
    metrics |= {name: last[name] for name in names if name != "eval.seconds"}
    metrics |= {name: value for event in events[:1] for name, value in event.items() if name.startswith("base.")}
    compiling = [event["train.compile_seconds"] for event in events if "train.compile_seconds" in event]
    metrics |= {"train.compile_seconds": sum(compiling)} if compiling else {}
    for name in ("train.tokens_per_s", "train.mfu"):
        if values := [event[name] for event in events if name in event]:
            metrics[name] = median_high(values)
    gpu = [event["train.peak_gpu_memory_bytes"] for event in events if "train.peak_gpu_memory_bytes" in event]
    metrics |= {"train.peak_gpu_memory_bytes": max(gpu)} if gpu else {}
    result_step = trainer.monitor.best_step if trainer.best_folder else trainer.state.step
    averaged = {event["step"]: event["train.averaged_steps"] for event in events if "train.averaged_steps" in event}
    metrics |= {"train.averaged_steps": averaged[result_step]} if result_step in averaged else {}
    if trainer.monitor.best_step is not None and trainer.monitor.best_loss is not None:
        metrics["train.best_step"] = trainer.monitor.best_step
        if trainer.job.train.load_best_model_at_end:
            metrics[trainer.metric_for_best] = trainer.metric_sign * trainer.monitor.best_loss
    return metrics


def _save_result(
    trainer: Trainer,
    trained: TrainedModel,
    *,
    evaluations: Mapping[str, TargetResult],
    peaks: Sequence[float],
    times: dict[str, float],
    started: float,
) -> Result:
    """Registers the saved model, and writes the report and, last, `result.json`. Idempotent."""
    job = trainer.job
    plan = trainer.plan
    folder = trainer.ctx.folder
    folder.stat()  # fails if the storage is unmounted, instead of recreating it below the mount point
    for label, entry in evaluations.items():
        if entry.completions:
            save_completions(entry.completions, completions_path(folder, label))
    kind = "model" if job.quantize else job.kept
    result_folder = folder / job.result_folder
    metrics: dict[str, float] = {"model.parameters": trained.num_parameters}
    metrics |= {"model.trainable_parameters": plan.model["trainable_parameters"], **_train_metrics(trainer)}
    if job.quantize:
        loss = {"train.unquantized_loss": metrics["eval.loss"]} if "eval.loss" in metrics else {}
        metrics = {name: value for name, value in metrics.items() if not name.startswith("eval.")} | loss
    metrics |= {name: value for entry in evaluations.values() for name, value in entry.metrics.items()}
    metrics["train.peak_memory_bytes"] = max(peaks)
    metrics |= {name: round(seconds, 3) for name, seconds in times.items()}
    metrics["run.seconds"] = round(time.time() - started, 3)
    if job.resources.price_per_worker_hour is not None:
        cost = compute_cost(job.resources, metrics["run.seconds"], workers=trainer.ctx.world_size)
        metrics["run.cost"] = round(cost, 6)
    base = {name: value for name, value in plan.model.items() if name in BASE_MODEL_FIELDS}
    parents = (*trainer.prepared.model.parents, *(one.ref for one in [find_initial_adapter(job)] if one))
    origin = {"kind": kind, "base": base, "parents": parents, "run_key": plan.run_key}
    mappings = [dump(source.mapping) for source in job.data.train if source.mapping is not None]
    data = {"datasets": trainer.prepared.examples.findings.get("commits"), "mappings": mappings}
    details: dict[str, Any] = {kind: str(result_folder), **origin, "micro_batch": trainer.micro_batch}
    details |= {"quantize": job.quantization_settings} if job.quantize else {}
    details["origin"] = {name: value for name, value in data.items() if value}
    details["peak_memory_bytes_by_worker"] = list(peaks)
    details["deltas"] = deltas_json({label: entry.task_scores for label, entry in evaluations.items()})
    files = (path for path in result_folder.rglob("*") if path.is_file() and path.name != MANIFEST)
    ref = None
    metrics["model.bytes"] = sum(path.stat().st_size for path in files)
    if job.output is not None and job.output.registry:
        origin |= {"base": job.output.extend_base(base), "origin": details["origin"]}
        artifact = _register(job, job.output.artifact, folder, metrics, origin)
        ref = artifact.ref
        metrics["model.bytes"] = artifact.num_bytes
    result = Result("succeeded", str(folder), ref, metrics, time.time() - started, details)
    if trainer.ctx.has_report:
        write_report(folder, result)
    write_json(folder / RESULT, result.to_json())
    clear_result_cache(folder)
    return result


def _register(job: TrainJob, name: str, folder: Path, metrics: Mapping[str, float], origin: dict[str, Any]) -> Artifact:
    """Registers the result in the run folder `folder`; if it is quantized, after the model that it was made from."""
    artifacts = Artifacts(open_store(job.storage))
    if job.quantize:
        trained: dict[str, Any] = origin | {"kind": job.kept}
        parent = artifacts.register(name_unquantized(name), folder / job.kept, link=True, **trained)
        origin = origin | {"parents": (parent.ref,)}
    return artifacts.register(name, folder / job.result_folder, metrics=metrics, link=True, **origin)
