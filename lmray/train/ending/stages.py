"""The ending of a training run: verifies, quantizes, scores and registers the saved model.

The ending follows the last step in the same process, or on fewer workers after a `Handover`. It also runs alone, from
the saved model and `trained.json`, after it has failed, or when a finished run's job has another `evaluate` or
`output`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from lmray.context import Result, RunContext
from lmray.errors import LmrayError
from lmray.evaluate.error_table import ERROR_FILES
from lmray.evaluate.group_scores import GROUPS_FILE
from lmray.evaluate.judge_report import SUMMARY as JUDGE_SUMMARY
from lmray.evaluate.scores import SCORES_FILE
from lmray.evaluate.suspect_labels import SUSPECTS_FILE
from lmray.job import TrainJob
from lmray.job.ending import has_sharded_tasks
from lmray.models.call import DECISION_ROUTE
from lmray.models.chat import CALL_FILES, HEAD_FILE
from lmray.scheduling.resources.spec import Resources
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.checkpoints import remove_temporary_files
from lmray.train.ending.call import describe_call, pose_job_question, save_call
from lmray.train.ending.final_evaluation import cache_final_losses
from lmray.train.ending.finished import FinishedTrainer, TrainingRecord
from lmray.train.ending.handover import Handover
from lmray.train.ending.result import RegisteredNames, UnverifiedModelError, evaluate_and_register, get_resume_hint
from lmray.train.ending.sharded_evaluation import evaluate_saved_on_shards
from lmray.train.guards.out_of_memory import EVALUATING, catch_oom, describe_saved_model
from lmray.train.guards.watchdog import watch_for_hangs
from lmray.train.model import free_memory
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.record import RESULT, TRAINED, read_sweep_decoding
from lmray.train.saving.trained import TrainedModel

SCORE_FILES = ("answers-*", *ERROR_FILES, SCORES_FILE, JUDGE_SUMMARY, GROUPS_FILE, SUSPECTS_FILE)
"""What an ending writes only for some tasks, so that an earlier ending's files might outlast the next ending."""
REPORT = "report.html"
EARLIER = "earlier-"
MIN_TIMEOUT_S: float = Resources.model_fields["step_timeout_s"].default
"""A job may allow a step far less time than it takes to load or merge the whole model."""


def end_alone(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    record: TrainingRecord,
    *,
    started: float,
    should_hand_over: Callable[[], bool] = lambda: False,
) -> Result:
    """Runs the ending of a run that an earlier attempt has trained. Collective. Raises EvaluationStoppedError.

    Rank 0 calls `should_hand_over` once it needs the other ranks no more, and if so returns a `Handover`.
    """
    # A killed ending may have left a temporary file beside the model, with which the model cannot be registered.
    ctx.broadcast_from_rank0(lambda: _write(ctx, partial(remove_temporary_files, ctx.folder)))

    on_shards = ctx.world_size > 1 and has_sharded_tasks(job, plan.loading)
    if ctx.world_size == 1:
        plan = replace(plan, loading="whole")
    trainer = record.restore_trainer(job, plan, prepared, ctx)
    eval_started = time.time()

    ctx.broadcast_from_rank0(partial(cache_final_losses, trainer))
    if on_shards:
        with watch_ending(job, ctx), explain_errors(job, ctx), catch_oom(None, activity=EVALUATING):
            evaluate_saved_on_shards(trainer)
    free_memory()
    with ctx.sync_errors():  # an engine may take the other ranks' GPUs, so rank 0 waits until they are free
        pass
    if ctx.rank != 0:
        return Result("succeeded", str(ctx.folder))

    prepare_s = eval_started - started
    if should_hand_over():
        return make_handover(plan, ctx, started=started, eval_started=eval_started, prepare_s=prepare_s)
    trained = record.restore_model(trainer)
    return end_run(trainer, trained, record, started=started, eval_started=eval_started, prepare_s=prepare_s)


def make_handover(
    plan: TrainPlan, ctx: RunContext, *, started: float, eval_started: float, prepare_s: float
) -> Handover:
    now = time.time()
    return Handover(
        "stopped",
        str(ctx.folder),
        seconds=now - started,
        world_size=ctx.world_size,
        loading=plan.loading,
        prepare_s=prepare_s,
        evaluate_s=now - eval_started,
    )


def end_after_handover(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    record: TrainingRecord,
    handover: Handover,
    *,
    started: float,
) -> Result:
    """Does what rank 0 of the workers that made `handover` had left to do. Collective. Raises EvaluationStoppedError.

    The scores of the shards are in the result caches, so one worker ends a model that it could not load.
    """
    ctx.broadcast_from_rank0(lambda: _write(ctx, partial(remove_temporary_files, ctx.folder)))
    if ctx.rank != 0:  # it only holds a GPU for the engine
        return Result("succeeded", str(ctx.folder))

    trainer = record.restore_trainer(job, replace(plan, loading=handover.loading), prepared, ctx)
    trainer.released_worker_s = (handover.world_size - ctx.world_size) * handover.seconds

    # The times go on from the handover. Any wait for these workers is left out, like the wait before the training.
    return end_run(
        trainer,
        record.restore_model(trainer),
        record,
        started=started - handover.seconds,
        eval_started=started - handover.evaluate_s,
        prepare_s=handover.prepare_s,
    )


def end_run(
    trainer: FinishedTrainer,
    trained: TrainedModel,
    record: TrainingRecord,
    *,
    started: float,
    eval_started: float,
    prepare_s: float,
    is_site: bool = False,
) -> Result:
    """Ends the run whose model is saved, on rank 0. Raises EvaluationStoppedError if the run is asked to stop."""
    job = trainer.job
    ctx = trainer.ctx
    with watch_ending(job, ctx), explain_errors(job, ctx):
        _write(ctx, partial(_remove_files, ctx.folder, SCORE_FILES))
        if not is_site:  # like a probe, the call has text of the rows
            _write(ctx, partial(_save_call, trainer, has_call=record.has_call))

        try:
            return evaluate_and_register(
                trainer,
                trained,
                peaks=record.peak_memory_bytes,
                started=started,
                eval_started=eval_started,
                prepare_s=prepare_s,
                is_site=is_site,
                registered=RegisteredNames(record.artifacts, partial(_note_registration, record, ctx.folder)),
            )
        except UnverifiedModelError as error:
            # A finished run's checkpoints may have been removed, and it must not silently train again.
            has_checkpoint = not ctx.uploads_checkpoints and any(ctx.folder.glob("checkpoint-*"))
            if has_checkpoint or not record.has_finished:
                with suppress(OSError):
                    (ctx.folder / TRAINED).unlink(missing_ok=True)
                error.hint = f"{error.hint}; the training is safe in its last checkpoint, which is then saved again"
            else:
                error.hint = f"{error.hint}; {RESTART_HINT}"
            raise


def _note_registration(record: TrainingRecord, folder: Path, name: str) -> None:
    if name not in record.artifacts and (folder / TRAINED).is_file():
        replace(record, artifacts=[*record.artifacts, name]).save(folder)


def set_aside_result(folder: Path) -> None:
    """Renames the result, the report and the scores of a finished run, so that an ending that fails loses none of them.
    Idempotent while the run has its `result.json`, which is renamed last."""
    paths = [path for pattern in (*SCORE_FILES, REPORT, RESULT) for path in folder.glob(pattern)]
    if (folder / f"{EARLIER}{RESULT}").is_file():  # those of the ending before
        _remove_files(folder, [f"{EARLIER}{pattern}" for pattern in (*SCORE_FILES, REPORT, RESULT)])
    for path in paths:
        path.replace(path.with_name(f"{EARLIER}{path.name}"))


@contextmanager
def watch_ending(job: TrainJob, ctx: RunContext) -> Iterator[None]:
    """Ends this process if the block makes no progress, as `resources.step_timeout_s` does in a step."""
    timeout_s = job.resources.step_timeout_s
    if timeout_s is not None:
        # An engine that starts too slowly has an error of its own.
        timeout_s = max(timeout_s, MIN_TIMEOUT_S) + getattr(job.evaluate.engine, "start_timeout_s", 0.0)
    with watch_for_hangs(ctx, timeout_s):
        yield


@contextmanager
def explain_errors(job: TrainJob, ctx: RunContext) -> Iterator[None]:
    """Adds to every error of the block that the training is safe, and how to go on."""
    text = describe_saved_model(job, ctx.folder)
    try:
        yield
    except UnverifiedModelError:  # the saved model is what is wrong
        raise
    except LmrayError as error:
        if text not in (error.hint or ""):
            error.hint = "; ".join(filter(None, [error.hint, text]))
        raise
    except Exception as error:  # such as from a plug-in's task
        error.add_note(text)
        raise


def _save_call(trainer: FinishedTrainer, *, has_call: bool) -> None:
    """Records beside the saved model how it is called, which depends on the job's tasks. Idempotent."""
    job = trainer.job
    prepared = trainer.prepared
    run = trainer.ctx.folder
    saved = run / job.artifact_kind

    # An earlier ending may have had other tasks, and may have fitted a temperature. Its head depends on no task, and
    # stays: with another batch size or machine, the same rows would give a head with other last digits.
    _remove_files(saved, [name for name in CALL_FILES if not (name == HEAD_FILE and job.fits_head)])
    _remove_files(run, CALL_FILES)
    if question := pose_job_question(job, prepared):
        question.save(saved)

    call = describe_call(job, prepared, has_steps=trainer.state.step > 0)
    if call is None or not has_call:
        return
    if call.route != DECISION_ROUTE and (decoding := read_sweep_decoding(run)):
        call = replace(call, decoding=decoding)
    save_call(call, job, prepared, run)


def _remove_files(folder: Path, patterns: Sequence[str]) -> None:
    for pattern in patterns:
        for path in folder.glob(pattern):
            path.unlink()


def _write(ctx: RunContext, write: partial[None]) -> None:
    ctx.retry(f"saving the result of {ctx.folder}", write, hint=get_resume_hint(ctx))
