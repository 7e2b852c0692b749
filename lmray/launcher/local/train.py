"""Single-worker training without Ray: in this process if it was forked for the job, else in a spawned one."""

from __future__ import annotations

from lmray.context import LocalContext, Result
from lmray.job import TrainJob
from lmray.launcher.preamble import TrainPreamble, lock_run
from lmray.launcher.resources import placed, without_gpus
from lmray.launcher.spawn import in_new_process
from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import Began
from lmray.logs import get_logger
from lmray.programs import placed_here
from lmray.runs.storage import run_home
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.program import train as train_program

logger = get_logger(__name__)


def train(job: TrainJob, *, progress: bool = True) -> Result:
    """Trains `job` on this machine. Raises planning errors and CapacityError before anything is written, and the
    training's error once `resources.max_failures` is exceeded."""
    preamble = TrainPreamble(job)
    if preamble.result is not None:
        return preamble.result
    plan, job = preamble.make_plan(job), placed(job)
    if progress and not Child.is_restarted():
        logger.info("\n".join(plan.head()))
    with lock_run(preamble.storage, progress=progress):
        preamble.storage.forget_stop()
        if Child.own is not None:
            return _train_supervised(job, plan, preamble.prepared)
        return in_new_process(_train_supervised, job, plan, **without_gpus(job.resources))


def _train_supervised(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining | None = None) -> Result:
    child, folder = Child.get(), str(run_home(job).folder)
    try:
        with (
            child.restart_on_error(Began(job.name, folder, job.resources.max_failures)),
            placed_here(job, waits=True, scratch_root=child.scratch, stop=lambda: child.asked, cls=_Context) as context,
        ):
            return train_program(job, context, plan=plan, prepared=prepared)
    except KeyboardInterrupt:  # before there was a step to save
        return Result("stopped", folder)


class _Context(LocalContext):
    """Once the steps begin, a signal no longer interrupts: the trainer saves a checkpoint first."""

    def begin_attempt(self, step: int) -> None:
        super().begin_attempt(step)
        Child.get().saves = True
