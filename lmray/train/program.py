"""The training program: from a job to a saved adapter or model. Runs on every rank; rank 0 writes the run folder.

The run folder holds `job.yaml`, `plan.json`, `data.json`, `events.jsonl`, `progress.json`, `attempts.json`,
checkpoints, `adapter/` or `model/`, `answers-*.jsonl`, `errors-*`, `loss.png`, `report.html` and, written last,
`result.json`.
The last step adds `probe.json`, `trained.json`, `call.json` and, for a decision model, `decision.json`.
Rewards, tools and artifacts add `inputs.json`.
Validation adds `validation.json`, and `losses.json` or `example_metrics.json`.
Quantization adds `quantized/`. Images add `thumbnails/`, pruning `masks.jsonl` and `pruned/`, an OOM
`memory.json`, a hang `stacks-RANK.txt`, and profiling `trace-RANK.json.gz`. An embedder that decides no better for
its tuning adds `frozen/`. A run with a `result.json` is finished.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import cast

import torch

from lmray.common.redaction import redact_urls
from lmray.components.adapters.lora import Lora
from lmray.components.methods._pooling import PoolingMethod
from lmray.components.trackers.base import TrackedRun
from lmray.config import dump
from lmray.config.writer import to_yaml
from lmray.context import Result, RunContext
from lmray.errors import CapacityError, DataError, DivergenceError
from lmray.evaluate.groups import has_same_groups
from lmray.evaluate.result_cache import clear_result_cache
from lmray.job import TrainJob
from lmray.job.ending import has_sharded_tasks
from lmray.job.inputs import record_run_inputs
from lmray.job.stored import write_stored_job
from lmray.job.version_recipe import write_recipe
from lmray.models.loading.load import get_pad_token_id
from lmray.models.precision import allow_tf32
from lmray.scheduling.resources.hardware import Machine, limit_onednn_cache
from lmray.store.run_folder import RunFolder
from lmray.store.runs.owner import write_owner_if_new
from lmray.store.runs.written import unlist_files
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store, run_folder
from lmray.store.upgrade.formats import with_format
from lmray.train.callbacks.base import Callback, TrainerCallback
from lmray.train.callbacks.early_stopping import EarlyStoppingCallback
from lmray.train.callbacks.loss_scale import LossScaleCallback
from lmray.train.callbacks.profiler import ProfilerCallback
from lmray.train.callbacks.pruning import PruningCallback
from lmray.train.callbacks.tracking import TrackingCallback, reopen_trackers
from lmray.train.callbacks.weight_averaging import WeightAveragingCallback
from lmray.train.choices import resume_job
from lmray.train.ending.final_evaluation import (
    EvaluationStoppedError,
    cache_final_losses,
    recover_final_losses,
    save_final_model,
)
from lmray.train.ending.finished import (
    TrainedRun,
    TrainingRecord,
    check_result_is_kept,
    is_trained,
    read_training_record,
)
from lmray.train.ending.handover import AttemptTimes, Handover
from lmray.train.ending.probe import BestProbeCallback, save_probe
from lmray.train.ending.result import BASE_MODEL_FIELDS, get_resume_hint
from lmray.train.ending.stages import (
    end_run,
    remove_leftovers,
    set_aside_result,
    watch_ending,
)
from lmray.train.guards.allocator import enable_expandable_segments
from lmray.train.guards.out_of_memory import (
    StepOutOfMemoryError,
    catch_oom,
    choose_micro_batch_size,
    fall_back_to_full_recomputation,
    handle_oom,
)
from lmray.train.guards.watchdog import archive_stack_dumps, watch_for_hangs
from lmray.train.local_round import LocalRound
from lmray.train.model import make_policy
from lmray.train.planning.disk import check_worker_disk
from lmray.train.planning.facts import dump_facts
from lmray.train.planning.identity import (
    has_same_ending,
    has_same_ending_inputs,
    load_stored_plan,
    resume_recovery,
)
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.quantization import add_quantized_loss, check_quantizer
from lmray.train.planning.references import drop_unscorable_tasks
from lmray.train.planning.statistics import compute_statistics
from lmray.train.record import DATA, VALIDATION
from lmray.train.recovery import Recovery, prepare_recovery
from lmray.train.reference_cache import ReferenceCache
from lmray.train.reporting.report import write_report
from lmray.train.rollouts.buffer import RolloutBuffer
from lmray.train.saving.trained import TrainedModel
from lmray.train.startup_checks.judge_check import check_remote_judges
from lmray.train.startup_checks.kernel_check import check_kernels
from lmray.train.startup_checks.save_check import check_save
from lmray.train.step.micro_batches import BatchSource, MicroBatchCollator, SamplerBatchSource
from lmray.train.trainer import Promote, Trainer
from lmray.train.validation.digests import hash_validation
from lmray.train.validation.pooling import PoolingBatchSource

__all__ = ["BASE_MODEL_FIELDS", "read_finished_result", "train"]

GATHERING = "gathering the trained weights"


@dataclass(frozen=True)
class _TrainerOptions:
    """The settings of an attempt's trainer that come neither from the job nor from the plan."""

    micro_batch: int
    """Rows per forward pass: the job's, or fewer after running out of memory."""
    until: int | None
    """The optimizer step after which to stop, if any."""
    callbacks: Sequence[TrainerCallback]
    """The caller's callbacks, which run after all others."""
    promote: Promote | None
    federated_round: LocalRound | None
    """The round to train, if this is a site of a federation."""
    hand_over: Callable[[Handover], bool]
    """Offers the ending to other workers, and returns whether they take it."""


def read_finished_result(
    folder: Path, job: TrainJob | None = None, prepared: PreparedTraining | None = None
) -> Result | None:
    """The result of the run in `folder`, with status `already-done`; None if it is not finished, or was not scored,
    quantized and registered as `job` asks, or if the rows of `prepared` are in other groups by now."""
    if not RunFolder(folder).is_finished:
        return None
    fields = RunFolder(folder).read_result(
        hint="remove it, and the same command evaluates and saves the run's result again"
    )
    if job is not None and not has_same_ending(job, fields, folder):
        return None
    if job is not None and prepared is not None and not has_same_groups(folder, job.evaluate, prepared.scored_examples):
        return None

    fields["status"] = "already-done"
    return Result(**fields).with_run_folder(folder)


def train(
    job: TrainJob,
    ctx: RunContext,
    *,
    plan: TrainPlan | None = None,
    prepared: PreparedTraining | None = None,
    machines: Sequence[Machine] = (),
    until: int | None = None,
    promote: Promote | None = None,
    federated_round: LocalRound | None = None,
    callbacks: Sequence[TrainerCallback] = (),
    on_handover: Callable[[Handover], None] | None = None,
    handover: Handover | None = None,
) -> Result:
    """Runs `job` to its end or until asked to stop, resuming from the last committed checkpoint.

    Args:
        plan: The plan to run. If it is None, rank 0 plans the job.
        prepared: The model and the data, if this process has read them already.
        machines: The machines to plan for. The default is rank 0's machine.
        until: The optimizer step after which to stop.
        promote: Is asked at step `until`, and may name a later step at which to stop.
        federated_round: Trains only this round of a federation.
        callbacks: They run after the built-in callbacks and the job's callbacks.
        on_handover: Lets the run stop once its ending needs no other rank. Rank 0 then calls it.
        handover: What `on_handover` got in an earlier call. This call ends that run, and may have fewer ranks.

    Raises:
        ConfigError: The job cannot be planned, or the run folder holds another run. See `make_plan` for other errors.
        OutOfMemoryError: This rank ran out of memory. A single rank retries first, if `resources.on_oom` allows it.
    """
    started = time.time()
    job, prepared = _prepare_rank(job, ctx, plan, prepared)
    hand_over = partial(_hand_over, job, ctx, on_handover)

    # Only rank 0 plans: a plan depends on the machine, and all ranks must run the same one.
    is_site = federated_round is not None
    planned = ctx.broadcast_from_rank0(lambda: _plan_run(job, prepared, ctx, plan, machines, is_site=is_site))
    if isinstance(planned, Result):  # the run had finished already
        return planned

    record = _check_start(job, planned, prepared, ctx, is_site=is_site)
    job = resume_recovery(job, dump_facts(planned.model))
    job = drop_unscorable_tasks(add_quantized_loss(job), has_references=bool(prepared.references))
    planned = _check_kernels(job, planned, prepared, ctx)
    if federated_round is not None:
        until = federated_round.end_step

    # After running out of memory, `handle_oom` either raises or lets the next attempt take less.
    planned_job = job.with_planned(planned.settings)
    while True:
        micro_batch = ctx.broadcast_from_rank0(lambda: choose_micro_batch_size(planned_job, ctx))
        if planned.keeps_attention:
            planned = ctx.broadcast_from_rank0(partial(_choose_recomputation, job, planned, ctx))
        options = _TrainerOptions(micro_batch, until, callbacks, promote, federated_round, hand_over)
        try:
            with allow_tf32() if job.train.tf32 else nullcontext():
                if record is None:
                    return _fit_and_end(job, planned, prepared, ctx, options, started=started)
                return _end_again(job, planned, prepared, ctx, record, options, handover, started=started)
        except StepOutOfMemoryError as error:
            oom = error.to_json(micro_batch=micro_batch, rank=ctx.rank, keeps_attention=planned.keeps_attention)
        # Handled outside `except`, where the traceback would keep the model in memory.
        handle_oom(planned_job, planned, prepared, ctx, oom)


def _prepare_rank(
    job: TrainJob, ctx: RunContext, plan: TrainPlan | None, prepared: PreparedTraining | None
) -> tuple[TrainJob, PreparedTraining]:
    """Sets up this process, and returns the job with its run's values, and its model and data. Collective."""
    torch.set_num_threads(ctx.threads)
    limit_onednn_cache()
    enable_expandable_segments(ctx.device)
    with ctx.sync_errors():
        if not is_trained(job, ctx.folder):  # an ending may need fewer workers
            _check_workers(job, ctx)
        # A caller that brings a plan or the data has resumed the job already, and so has a trial's sweep.
        if plan is None and prepared is None and ctx.folder == run_folder(job):
            job = resume_job(job, ctx.folder)
        prepared = prepared or prepare_training(job)
    return job, prepared


def _check_start(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext, *, is_site: bool
) -> TrainingRecord | None:
    """Checks each rank's data and disk, and returns the run's record if it is trained already. Collective."""
    record = None
    if not is_site:
        record = ctx.broadcast_from_rank0(partial(read_training_record, job, plan, ctx.folder))
    with ctx.sync_errors():
        _check_same_data(plan, prepared, ctx)
        if not is_site and record is None:  # a federated round saves no final result
            check_worker_disk(job, plan, ctx)
    return record


def _fit_and_end(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    options: _TrainerOptions,
    *,
    started: float,
) -> Result:
    """Makes one attempt at the run: resumes from the last checkpoint, trains, saves the model, and ends the run."""
    # A method that slices prunes the model first. Training the smaller model is then called its recovery.
    recovery = None
    if job.method.slices:
        search = partial(_train_jointly, prepared=prepared, ctx=ctx, options=options)
        recovery = prepare_recovery(job, plan, prepared, ctx, micro_batch=options.micro_batch, train_jointly=search)
        if recovery is None:
            return _make_stopped_result(ctx, started)

    with catch_oom(step=None):
        trainer = _make_trainer(job, plan, prepared, ctx, options, recovery=recovery)
    if options.federated_round is not None:
        options.federated_round.begin(trainer)
    ctx.begin_attempt(trainer.last_logged_step)
    prepare_s = time.time() - started

    result = None  # what the callbacks get after an error
    try:
        if _fit(trainer, options.federated_round):
            result = _save_and_end(trainer, recovery, options, AttemptTimes(started, time.time(), prepare_s))
        else:
            result = _make_stopped_result(ctx, started)
        return result
    except EvaluationStoppedError:
        result = _make_stopped_result(ctx, started)
        return result
    finally:
        for callback in trainer.callbacks:
            callback.on_run_end(result)


def _save_and_end(trainer: Trainer, recovery: Recovery | None, options: _TrainerOptions, times: AttemptTimes) -> Result:
    """Saves and frees the trained model, and ends the run from the saved files. Raises EvaluationStoppedError."""
    ctx = trainer.ctx
    on_shards = has_sharded_tasks(trainer.job, trainer.plan.loading)
    record = _save_training(trainer, recovery, options, on_shards=on_shards)
    if record is None:  # rank 0 needs this rank no more
        return Result("succeeded", str(ctx.folder))

    is_site = options.federated_round is not None
    run = TrainedRun(trainer.job, trainer.plan, trainer.prepared, ctx, record, is_site=is_site)
    result = end_run(run, times, on_shards=on_shards, hand_over=options.hand_over)

    # A job with callbacks gets its record only now. Another ending needs the losses, which the result does not have.
    has_ended = ctx.rank == 0 and result.status == "succeeded"
    if has_ended and not is_site and not (ctx.folder / RunFolder.TRAINED).is_file():
        _save_record(record, ctx)
    return result


def _end_again(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    record: TrainingRecord,
    options: _TrainerOptions,
    handover: Handover | None,
    *,
    started: float,
) -> Result:
    """Makes one attempt at a run that is trained already, or continues the attempt of `handover`."""
    if handover is None:
        ctx.begin_attempt(record.state["step"])
        if ctx.world_size == 1:
            plan = replace(plan, loading="whole")
        now = time.time()
        times = AttemptTimes(started, now, prepare_s=now - started)
    else:
        plan = replace(plan, loading=handover.loading)
        times = handover.continue_times(started, ctx.world_size)

    remove_leftovers(ctx)
    run = TrainedRun(job, plan, prepared, ctx, record)
    on_shards = handover is None and has_sharded_tasks(job, plan.loading)
    tracking = None
    if ctx.rank == 0:
        tracking = _make_tracking_callback(job, plan, ctx)
        tracking.start()

    result = None  # what the trackers get after an error
    try:
        result = end_run(run, times, on_shards=on_shards, hand_over=options.hand_over)
        return result
    except EvaluationStoppedError:
        result = _make_stopped_result(ctx, started)
        return result
    finally:
        if tracking is not None:
            tracking.on_run_end(result)


def _hand_over(
    job: TrainJob, ctx: RunContext, on_handover: Callable[[Handover], None] | None, handover: Handover
) -> bool:
    """Passes on `handover` if new workers would end the run as this process does. They read the job's inputs again,
    and would refuse a dataset that was overwritten during the training."""
    if on_handover is None:
        return False
    if not (ctx.folder / RunFolder.TRAINED).is_file():  # a job's callbacks await the result in this process
        return False

    with suppress(Exception):  # whatever a reader raises, this process can still end the run
        load_stored_plan(job, prepare_training(job), ctx.folder)
        if has_same_ending_inputs(job, ctx.folder):
            on_handover(handover)
            return True

    found = "an input has changed during the training, or cannot be read again"
    ctx.retry.log(f"run `{job.name}`: note: {found}, so the workers stay until the run has ended")
    return False


def _fit(trainer: Trainer, federated_round: LocalRound | None) -> bool:
    """Trains on all ranks, and returns whether the last step is done."""
    ctx = trainer.ctx
    with watch_for_hangs(ctx, trainer.job.resources.step_timeout_s):
        if federated_round is None and trainer.plan.steps:  # otherwise nothing is saved from this model
            with catch_oom(None, activity=GATHERING):
                check_save(trainer.policy.parallel, trainer.job.adapter, ctx)
        with _reporting_divergence(ctx):
            is_done = trainer.train()
        if federated_round is not None:
            federated_round.end(trainer)
    return is_done


def _save_training(
    trainer: Trainer, recovery: Recovery | None, options: _TrainerOptions, *, on_shards: bool
) -> TrainingRecord | None:
    """Saves the trained model, frees it, and returns the record of its training. Collective.

    The other ranks get the record only if they go on to score the model `on_shards`. Otherwise they do not wait for
    rank 0, whose conversion of a large model may outlast the timeout of a collective.
    """
    job = trainer.job
    ctx = trainer.ctx
    with watch_for_hangs(ctx, job.resources.step_timeout_s):
        record = TrainingRecord.from_training(trainer, trainer.gather_peak_memory())
        with catch_oom(None, activity=GATHERING):
            # A probe holds training rows, and a site's folder may be in the federation's store.
            if options.federated_round is None:
                save_probe(trainer)
            trained = _make_trained_model(trainer, recovery)
        trainer.release_model()

        # An engine may take the other ranks' GPUs, so rank 0 waits here until they have freed them.
        with ctx.sync_errors():
            if ctx.rank != 0:
                trained.release(ctx.folder / job.artifact_kind)

    run = TrainedRun(job, trainer.plan, trainer.prepared, ctx, replace(record, warnings=tuple(trainer.warnings)))
    ctx.broadcast_from_rank0(partial(cache_final_losses, run))  # for the attempt that resumes if the save fails
    if ctx.broadcast_from_rank0(ctx.is_stop_requested):
        raise EvaluationStoppedError

    save = partial(_save_model_and_record, run, trained, options)
    with watch_ending(job, ctx):
        if on_shards:
            return ctx.broadcast_from_rank0(save)
        return save() if ctx.rank == 0 else None


def _save_model_and_record(run: TrainedRun, trained: TrainedModel, options: _TrainerOptions) -> TrainingRecord:
    """Saves the model, and then the record by which a later attempt needs no trainer. On rank 0."""
    ctx = run.ctx
    save_final_model(trained, ctx)
    record = recover_final_losses(run)
    record = replace(record, saved_parameters=trained.num_parameters, warnings=(*record.warnings, *trained.warnings))
    trained.release(ctx.folder / run.job.artifact_kind)
    ctx.flush()  # the record must not reach a bucket before the weights, and other nodes load them from there

    # Callbacks are told of the run's end with the state of their checkpoint, so after a failure a trainer must resume.
    has_callbacks = run.job.callbacks or options.callbacks
    if not has_callbacks and options.federated_round is None:
        _save_record(record, ctx)
    return record


def _save_record(record: TrainingRecord, ctx: RunContext) -> None:
    ctx.retry(f"saving the result of {ctx.folder}", partial(record.save, ctx.folder), hint=get_resume_hint(ctx))


def _make_stopped_result(ctx: RunContext, started: float) -> Result:
    return Result("stopped", str(ctx.folder), seconds=time.time() - started)


@contextmanager
def _reporting_divergence(ctx: RunContext) -> Iterator[None]:
    """If training diverges within the block, rank 0 writes the run's report before the error goes on."""
    try:
        yield
    except DivergenceError:
        if ctx.rank == 0:
            write_report(ctx.folder)
        raise


def _train_jointly(
    job: TrainJob, plan: TrainPlan, end: int, *, prepared: PreparedTraining, ctx: RunContext, options: _TrainerOptions
) -> Trainer:
    """Trains the dense model up to step `end` while its pruning masks are searched, as an attempt of its own."""
    options = replace(options, until=min(end, options.until or end), promote=None, federated_round=None)
    with catch_oom(step=None):
        trainer = _make_trainer(job, plan, prepared, ctx, options)
    ctx.begin_attempt(trainer.last_logged_step)

    result = None  # what the callbacks get after an error
    try:
        with watch_for_hangs(ctx, job.resources.step_timeout_s), _reporting_divergence(ctx):
            trainer.train()
        result = Result("stopped", str(ctx.folder))  # the run goes on, with the pruned model and another trainer
        return trainer
    finally:
        for callback in trainer.callbacks:
            callback.on_run_end(result)


def _make_trainer(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    options: _TrainerOptions,
    *,
    recovery: Recovery | None = None,
) -> Trainer:
    """Loads the model, and assembles the batch source and the callbacks that `job` needs."""
    if recovery is not None:
        plan = recovery.plan
        pruned_job = recovery.job
        if not plan.steps:  # a new LoRA changes no output, and needs next to no memory
            pruned_job = pruned_job.model_copy(update={"adapter": Lora(r=4)})
        policy = make_policy(pruned_job, plan, recovery.prepared, ctx)
    elif (local_round := options.federated_round) is not None:
        train = job.train
        if local_round.policy_seed is not None:
            train = train.model_copy(update={"seed": local_round.policy_seed})
        shared_job = job.model_copy(update={"train": train})
        policy = make_policy(shared_job, plan, prepared, ctx, base_deltas=local_round.base_deltas)
    else:
        policy = make_policy(job, plan, prepared, ctx)

    pad_token_id = get_pad_token_id(prepared.tokenizer)
    collator = MicroBatchCollator(policy, ctx, pad_token_id=pad_token_id, micro_batch=options.micro_batch)
    source = _make_batch_source(job, plan, prepared, collator)

    built_in = _make_built_in_callbacks(job, plan, prepared, collator, source, recovery)
    # A job's callbacks keep their state in attributes, so every attempt starts from fresh copies.
    plugins = [cast(Callback, callback.model_copy(deep=True)) for callback in job.callbacks]
    for plugin in plugins:
        plugin.setup(policy.model, ctx)
    callbacks = [*built_in, *plugins, *options.callbacks]
    if job.train.load_best_model_at_end and not policy.parallel.is_replicated:
        callbacks.append(BestProbeCallback(job, prepared, collator, callbacks))

    return Trainer(
        job,
        plan,
        prepared,
        collator=collator,
        source=source,
        callbacks=callbacks,
        until=options.until,
        promote=options.promote,
        num_dense_steps=recovery.num_dense_steps if recovery else 0,
    )


def _make_batch_source(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, collator: MicroBatchCollator
) -> BatchSource:
    if isinstance(job.method, PoolingMethod):
        return PoolingBatchSource(job.method, prepared, plan, collator, job.train.seed)
    if job.method.rollout_config:
        return RolloutBuffer(job, plan, prepared, collator)
    return SamplerBatchSource(prepared.sequences, plan, seed=job.train.seed)


def _make_built_in_callbacks(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    collator: MicroBatchCollator,
    source: BatchSource,
    recovery: Recovery | None,
) -> list[TrainerCallback]:
    """The callbacks that the job's method and settings call for, in the order in which they run."""
    policy = collator.policy
    ctx = collator.ctx
    callbacks: list[TrainerCallback] = []

    if isinstance(source, RolloutBuffer):
        callbacks.append(source)
        if source.dispatcher is not None:
            callbacks.append(source.dispatcher)
    if job.method.needs_reference and job.method.data_kind in ("pairs", "unpaired"):
        callbacks.append(ReferenceCache(collator, source, num_rows=plan.data.rows, rows_per_step=plan.rows_per_step))
    if policy.method_callback is not None:
        callbacks.append(PruningCallback(policy.method_callback, job, plan, prepared, collator=collator))
    if recovery is not None:
        callbacks.append(recovery)

    if policy.scaler.is_enabled():
        callbacks.append(LossScaleCallback(policy.scaler))
    if job.train.profile and plan.steps:
        callbacks.append(ProfilerCallback(ctx, steps=plan.steps))
    if job.train.weight_averaging is not None and plan.steps:
        callbacks.append(WeightAveragingCallback(job.train.weight_averaging, policy.parallel, steps=plan.steps))
    if job.train.early_stopping_patience is not None:
        callbacks.append(EarlyStoppingCallback(job.train.early_stopping_patience))

    if ctx.rank == 0:  # trackers are fed from the event log, which only rank 0 writes
        callbacks.append(_make_tracking_callback(job, plan, ctx))
    return callbacks


def _make_tracking_callback(job: TrainJob, plan: TrainPlan, ctx: RunContext) -> TrackingCallback:
    store = open_store(job.storage)
    run = TrackedRun(job.name, ctx.folder, store.root, redact_urls(plan.fields), redact_urls(_to_yaml(job)))
    return TrackingCallback(job.report_to, run)


def _plan_run(
    job: TrainJob,
    prepared: PreparedTraining,
    ctx: RunContext,
    plan: TrainPlan | None,
    machines: Sequence[Machine],
    *,
    is_site: bool,
) -> TrainPlan | Result:
    """Writes the plan for all ranks into the run folder and returns it, or returns the result of a finished run."""
    # This comes first because it refuses a folder that holds another run, whose result must not pass for this one's.
    stored_plan = load_stored_plan(job, prepared, ctx.folder)
    finished = read_finished_result(ctx.folder, job, prepared)
    if finished is not None:
        return finished
    check_result_is_kept(job, ctx.folder)

    final_plan = plan or make_plan(job, prepared, machines=machines, previous=stored_plan)
    check_quantizer(job, prepared)
    check_remote_judges(job, prepared, ctx.folder, is_trained=is_trained(job, ctx.folder))

    if RunFolder(ctx.folder).is_finished:
        reopen = partial(_reopen_run, job, final_plan, ctx.folder)
        ctx.retry(f"writing to {ctx.folder}", reopen, hint=get_resume_hint(ctx))
        ctx.flush()  # beside the new plan in a bucket, the old result would pass for this job's result

    write = partial(_init_run_folder, job, final_plan, prepared, ctx.folder, is_site=is_site)
    ctx.retry(f"writing {ctx.folder}/{RunFolder.PLAN}", write, hint=get_resume_hint(ctx))
    return final_plan


def _check_kernels(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext) -> TrainPlan:
    """Tries the plan's GPU kernels, and returns the plan that will run. If a kernel fell back, rank 0 warns and
    rewrites `plan.json`. Collective."""
    checked = check_kernels(job, plan, prepared, ctx)

    def record() -> None:
        for warning in checked.warnings[len(plan.warnings) :]:
            ctx.retry.log(f"run `{job.name}`: warning: {warning}")
        _rewrite_plan(checked, ctx)

    if checked is not plan:
        ctx.broadcast_from_rank0(record)
    return checked


def _choose_recomputation(job: TrainJob, plan: TrainPlan, ctx: RunContext) -> TrainPlan:
    """The plan of the next attempt, which `plan.json` then holds. On rank 0."""
    chosen = fall_back_to_full_recomputation(job, plan, ctx)
    if chosen is not plan:
        _rewrite_plan(chosen, ctx)
    return chosen


def _rewrite_plan(plan: TrainPlan, ctx: RunContext) -> None:
    write = partial(write_json, ctx.folder / RunFolder.PLAN, with_format(plan.to_json()))
    ctx.retry(f"writing {ctx.folder / RunFolder.PLAN}", write, hint=get_resume_hint(ctx))


def _check_workers(job: TrainJob, ctx: RunContext) -> None:
    requested = job.resources.workers
    if not requested.min <= ctx.world_size <= requested.max:
        problem = f"the job asks for {requested}, {ctx.world_size} were started"
        raise CapacityError("resources.workers", problem, allowed=f"{ctx.world_size}")


def _check_same_data(plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext) -> None:
    """Raises DataError unless this rank has read the model, dataset and teacher that the plan was made for. Each rank
    reads them itself, and one path may hold different files on two machines."""
    digests = {
        "model": (prepared.model.digest, plan.model.digest),
        "dataset": (prepared.digest, plan.data.digest),
        "teacher": (prepared.teacher and prepared.teacher.digest, plan.model.teacher and plan.model.teacher["digest"]),
    }
    for what, (found, planned) in digests.items():
        if found != planned:
            hint = "use a location that is the same for every worker: a URL, or a path that all machines share"
            problem = f"worker {ctx.rank} reads a {what} that differs from the plan's"
            raise DataError(f"run `{plan.name}`", problem, hint=hint)


def _make_trained_model(trainer: Trainer, recovery: Recovery | None) -> TrainedModel:
    """Gathers the trained weights, with the method's conversion that is still to be applied to them. Collective."""
    job = trainer.job
    policy = trainer.policy
    device = trainer.ctx.device
    if recovery is not None and not recovery.plan.steps:
        weights = recovery.prepared.model.folder
    else:
        weights = trainer.gather_weights() or policy.model
    if recovery is not None:
        trainer.warnings += recovery.warnings
        return TrainedModel(recovery.job, recovery.plan, recovery.prepared, device, weights)

    finalizer = policy.method_callback.finalizer() if policy.method_callback else job.method.finalizer()
    return TrainedModel(job, trainer.plan, trainer.prepared, device, weights, finalizer)


def _to_yaml(job: TrainJob) -> str:
    return to_yaml(dump(job))


def _reopen_run(job: TrainJob, plan: TrainPlan, folder: Path) -> None:
    """Makes the finished run in `folder` unfinished, for another ending, and keeps what only its result knows."""
    record = read_training_record(job, plan, folder)
    assert record is not None
    unlist_files(folder)
    record.save(folder)

    reopen_trackers(folder)
    set_aside_result(folder)


def _init_run_folder(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, folder: Path, *, is_site: bool
) -> None:
    (folder / RunFolder.DIVERGED).unlink(missing_ok=True)  # left by an earlier attempt
    if not is_trained(job, folder):  # the record's model is gone, and is saved again from the last checkpoint
        (folder / RunFolder.TRAINED).unlink(missing_ok=True)
    archive_stack_dumps(folder)

    if not has_same_ending_inputs(job, folder):  # the key of a cache has only the paths of a task's files
        clear_result_cache(folder)
    record_run_inputs(job, folder)
    if not is_site:  # a federation's version has the recipe of the federation
        facts = {
            "steps": plan.steps,
            "train_examples": plan.data.train_examples,
            "data_digest": plan.data.digest,
            "machines": list(plan.machines),
        }
        write_recipe(job, folder, facts=facts, model_revision=plan.model.revision)
    write_json(folder / RunFolder.PLAN, with_format(plan.to_json()))
    write_json(folder / DATA, with_format(redact_urls(compute_statistics(prepared))))
    if prepared.eval_sequences:
        write_json(folder / VALIDATION, hash_validation(prepared).to_json())
    write_owner_if_new(folder)
    write_stored_job(folder, job)
