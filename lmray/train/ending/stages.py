"""The ending of a training run: verifies, quantizes, scores and registers the saved model.

The ending always starts from the saved model and the record of its training. So it is the same right after the last
step, on fewer workers after a `Handover`, after it has failed, and when a finished run's job has another `evaluate` or
`output`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from lmray.context import Result, RunContext
from lmray.errors import LmrayError
from lmray.evaluate.error_table import list_label_files
from lmray.evaluate.group_scores import GROUPS_FILE
from lmray.evaluate.judge_report import SUMMARY as JUDGE_SUMMARY
from lmray.evaluate.scores import SCORES_FILE
from lmray.evaluate.suspect_labels import SUSPECTS_FILE
from lmray.job import TrainJob
from lmray.models.chat import CALL_FILES, HEAD_FILE
from lmray.scheduling.resources.spec import Resources
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.checkpoints import remove_temporary_files
from lmray.train.ending.call import describe_call, pose_job_question, save_call
from lmray.train.ending.final_evaluation import cache_final_losses
from lmray.train.ending.finished import TrainedRun
from lmray.train.ending.handover import AttemptTimes, Handover
from lmray.train.ending.result import UnverifiedModelError, evaluate_and_register, get_resume_hint
from lmray.train.ending.sharded_evaluation import evaluate_on_shards
from lmray.train.guards.out_of_memory import EVALUATING, catch_oom, describe_saved_model
from lmray.train.guards.watchdog import watch_for_hangs
from lmray.train.model import free_memory

LABEL_FILES = (*list_label_files("base"), *list_label_files("tuned"))
SCORE_FILES = (*LABEL_FILES, SCORES_FILE, JUDGE_SUMMARY, GROUPS_FILE, SUSPECTS_FILE)
"""What an ending writes only for some tasks, so that an earlier ending's files might outlast the next ending."""
EARLIER = "earlier-"
MIN_TIMEOUT_S: float = Resources.model_fields["step_timeout_s"].default
"""A job may allow a step far less time than it takes to load or merge the whole model."""


def end_run(
    run: TrainedRun,
    times: AttemptTimes,
    *,
    on_shards: bool,
    hand_over: Callable[[Handover], bool],
) -> Result:
    """Ends the run whose model is saved. Raises EvaluationStoppedError if the run is asked to stop.

    Args:
        on_shards: Whether all ranks score the model together first. Only then is the call collective.
        hand_over: Is called on rank 0 once the other ranks are needed no more. If it accepts, these workers stop.
    """
    job = run.job
    ctx = run.ctx
    if on_shards:
        _score_on_shards(run)

    # Rank 0 continues alone. The others leave, so that none waits in a collective for as long as it evaluates.
    if ctx.rank != 0:
        return Result("succeeded", str(ctx.folder))
    handover = _make_handover(run, times)
    if hand_over(handover):
        return Result("stopped", str(ctx.folder), seconds=handover.seconds)

    with watch_ending(job, ctx), explain_errors(job, ctx):
        cache_final_losses(run)
        _write(ctx, partial(_remove_files, ctx.folder, SCORE_FILES))
        if not run.is_site:  # like a probe, the call has text of the rows
            _write(ctx, partial(_save_call, run))
        try:
            return evaluate_and_register(run, times)
        except UnverifiedModelError as error:
            error.hint = f"{error.hint}; {_give_up_saved_model(run)}"
            raise


def _score_on_shards(run: TrainedRun) -> None:
    """Leaves the shards' scores in the result caches, so that one worker can end a model that it could not load."""
    job = run.job
    ctx = run.ctx
    ctx.broadcast_from_rank0(partial(cache_final_losses, run))
    with watch_ending(job, ctx), explain_errors(job, ctx), catch_oom(None, activity=EVALUATING):
        evaluate_on_shards(run)

    free_memory()
    with ctx.sync_errors():  # an engine may take the other ranks' GPUs, so rank 0 waits until they are free
        pass


def _make_handover(run: TrainedRun, times: AttemptTimes) -> Handover:
    now = time.time()
    return Handover(
        world_size=run.ctx.world_size,
        loading=run.plan.loading,
        seconds=now - times.started,
        prepare_s=times.prepare_s,
        evaluate_s=now - times.trained,
    )


def _give_up_saved_model(run: TrainedRun) -> str:
    """Lets the next attempt save the model again from the last checkpoint, and returns the hint that says so."""
    ctx = run.ctx

    # A finished run's checkpoints may have been removed, and it must not silently train again.
    has_checkpoint = not ctx.uploads_checkpoints and any(ctx.folder.glob("checkpoint-*"))
    if run.record.has_finished and not has_checkpoint:
        return RESTART_HINT

    with suppress(OSError):
        (ctx.folder / RunFolder.TRAINED).unlink(missing_ok=True)
    return "the training is safe in its last checkpoint, which is then saved again"


def remove_leftovers(ctx: RunContext) -> None:
    """Removes what a killed ending has left beside the model, with which that cannot be registered. Collective."""
    ctx.broadcast_from_rank0(lambda: _write(ctx, partial(remove_temporary_files, ctx.folder)))


def set_aside_result(folder: Path) -> None:
    """Renames the result, the report and the scores of a finished run, so that an ending that fails loses none of them.
    Idempotent while the run has its `result.json`, which is renamed last."""
    paths = [path for pattern in (*SCORE_FILES, RunFolder.REPORT, RunFolder.RESULT) for path in folder.glob(pattern)]
    if (folder / f"{EARLIER}{RunFolder.RESULT}").is_file():  # those of the ending before
        _remove_files(folder, [f"{EARLIER}{pattern}" for pattern in (*SCORE_FILES, RunFolder.REPORT, RunFolder.RESULT)])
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


def _save_call(run: TrainedRun) -> None:
    """Records beside the saved model how it is called, which depends on the job's tasks. Idempotent."""
    job = run.job
    prepared = run.prepared
    folder = run.ctx.folder
    saved = folder / job.artifact_kind

    # An earlier ending may have had other tasks, and may have fitted a temperature. Its head depends on no task, and
    # stays: with another batch size or machine, the same rows would give a head with other last digits.
    _remove_files(saved, [name for name in CALL_FILES if not (name == HEAD_FILE and job.fits_head)])
    _remove_files(folder, CALL_FILES)
    if question := pose_job_question(job, prepared):
        question.save(saved)

    call = describe_call(job, prepared, has_steps=run.state.step > 0)
    if call is None or not run.record.has_call:
        return
    save_call(call, job, prepared, folder)


def _remove_files(folder: Path, patterns: Sequence[str]) -> None:
    for pattern in patterns:
        for path in folder.glob(pattern):
            path.unlink()


def _write(ctx: RunContext, write: partial[None]) -> None:
    ctx.retry(f"saving the result of {ctx.folder}", write, hint=get_resume_hint(ctx))
