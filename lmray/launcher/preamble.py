"""The steps before a job starts, shared by the local and the Ray launcher: fetch, prepare, check, plan, lock.

Nothing is written before the lock. Imports are local so that one kind of job does not load the libraries of another.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.common.logs import get_logger
from lmray.job import BatchJob, EvaluateJob, TrainJob
from lmray.job.ending import narrow_to_ending
from lmray.launcher.state import Resumed
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.tracker import get_reporter
from lmray.scheduling.resources.disk import is_on_network_file_system
from lmray.store.metrics.display import POLL_S
from lmray.store.metrics.events import Attempt, read_attempts
from lmray.store.metrics.polling import polling
from lmray.store.metrics.progress import display_run_progress
from lmray.store.runs.storage import RunStorage, open_run_storage
from lmray.store.storage.files import check_writable

if TYPE_CHECKING:
    from lmray.scheduling.resources.hardware import Machine
    from lmray.train.planning.plan import TrainPlan

logger = get_logger(__name__)


class TrainPreamble:
    """Fetches the run, and prepares and checks a training job before it starts.

    `place` is the run's key in its store, which is given for a sweep's trial. The attribute `result` is set if the run
    is already done, and `is_trained` says that at most its ending is left.
    """

    def __init__(self, job: TrainJob, place: str | None = None):
        from lmray.train.ending.finished import check_result_is_kept, is_trained
        from lmray.train.planning.identity import load_stored_plan
        from lmray.train.planning.prepare import prepare_training
        from lmray.train.program import read_finished_result
        from lmray.train.rehearsal.launch import rehearse

        self.storage = open_run_storage(job, place)
        self.storage.pull()
        self.prepared = prepare_training(job)
        self._earlier_plan = load_stored_plan(job, self.prepared, self.storage.folder)
        self.result = read_finished_result(self.storage.folder, job, self.prepared)
        self.is_trained = is_trained(job, self.storage.folder)
        if self.result is not None:
            return

        check_result_is_kept(job, self.storage.folder)
        check_writable(self.storage.folder)
        is_trial = place is not None
        if self._earlier_plan is None and not is_trial and (line := rehearse(job, self.prepared)):
            logger.info(line)

    def make_plan(self, job: TrainJob, machines: Sequence[Machine] = ()) -> TrainPlan:
        """Plans the training for `machines`, by default for this machine.

        Planning is a separate step, because a cluster's nodes may arrive later.
        """
        from lmray.train.planning.plan import make_plan

        return make_plan(job, self.prepared, machines=machines, previous=self._earlier_plan)

    def download_weights(self, *, is_local: bool) -> None:
        """Downloads the weights of the model and of its teacher, if the workers will find them in this machine's cache.
        No GPU is reserved meanwhile. `is_local`: the workers run on this machine."""
        from lmray.models.loading.hub_models import fetch_weights

        if self.is_trained:  # an ending may not need the base model
            return
        folders = [self.prepared.model.folder]
        if self.prepared.teacher is not None:
            folders.append(self.prepared.teacher.model.folder)
        for folder in folders:
            if is_local or is_on_network_file_system(folder):
                fetch_weights(folder)

    def narrow_to_remaining_work(self, job: TrainJob) -> TrainJob:
        """`job`, with only the workers of its ending if the run is trained."""
        if not self.is_trained or self._earlier_plan is None:
            return job
        return narrow_to_ending(job, self._earlier_plan.get("loading", "whole"))

    def describe(self, plan: TrainPlan) -> str:
        """What is about to run, for the log."""
        return "\n".join(plan.ending_lines() if self.is_trained else plan.summary_lines())


class EvaluatePreamble:
    """Prepares an evaluation job before it starts, and checks that its run folder can be written."""

    def __init__(self, job: EvaluateJob):
        from lmray.evaluate.prepare import prepare_evaluation

        self.prepared = prepare_evaluation(job)
        self.storage = open_run_storage(job)
        check_writable(self.storage.folder)


class GeneratePreamble:
    """Fetches the run, and plans and checks batch inference. `result` is set if the run is already done."""

    def __init__(self, job: BatchJob, *, logs_plan: bool):
        from lmray.generate.plan import check_can_start, plan_generation
        from lmray.generate.program import load_finished_result

        self.storage = open_run_storage(job)
        self.storage.pull()
        self.plan = plan_generation(job)
        check_can_start(job, self.plan)
        if logs_plan:
            logger.info("\n".join(self.plan.lines()))
        self.result = load_finished_result(job, self.plan)


@contextmanager
def lock_run(storage: RunStorage, *, progress: bool = False, remote: bool = False) -> Iterator[None]:
    """Holds the run's write lock during the block.

    Args:
        storage: The storage of the run.
        progress: Whether to display the run's progress.
        remote: Whether to keep downloading what other nodes write to the run.
    """
    with (
        storage.write_lock(),
        storage.syncing_down() if remote else nullcontext(),
        display_run_progress(storage.folder) if progress else nullcontext(),
        _report_resumes(storage.folder, is_logged=progress),
    ):
        yield


def _report_resumes(folder: Path, *, is_logged: bool) -> AbstractContextManager[None]:
    """Watches the run in `folder` during the block, and reports each step from which the training resumes.

    This works no matter who has restarted the workers.
    """
    report = get_reporter()
    known = _read_last_attempt(folder)

    def poll() -> None:
        nonlocal known
        if (attempt := _read_last_attempt(folder)) is None or attempt == known:
            return
        known = attempt
        if attempt.attempt > 1 or SupervisedProcess.is_restarted():
            report(Resumed(attempt.after_step))
            if is_logged:
                logger.info(f"resuming from step {attempt.after_step}")

    return polling(poll, interval_s=POLL_S, name="lmray-resumes")


def _read_last_attempt(folder: Path) -> Attempt | None:
    try:
        return read_attempts(folder)[-1]
    except (IndexError, OSError, ValueError):  # there is no attempt yet, or the store is unavailable
        return None
