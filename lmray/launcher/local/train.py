"""Trains with one worker, without Ray. This process plans; where it is a child that was forked for the job it trains as
well, else a new process does.
"""

from __future__ import annotations

import sys
from contextlib import nullcontext

from lmray.context import WRITER_LOCK, WRITER_WAIT_S, LocalContext, Result
from lmray.job import TrainJob
from lmray.launcher.resources import placed, without_gpus
from lmray.launcher.spawn import in_new_process
from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import Began
from lmray.metrics.progress import follow
from lmray.programs import run
from lmray.resources.cuda import device_for
from lmray.runs.storage import Home, run_home
from lmray.storage.files import check_writable
from lmray.storage.retry import Patience
from lmray.train.planning.identity import begun
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.program import finished


def train(job: TrainJob, *, progress: bool = True) -> Result:
    """Trains `job` on this machine. Raises what planning raises before anything is written, CapacityError for cores and
    GPUs that it does not have, and what the training raises once its failures exceed `resources.max_failures`.

    `progress`: show it on stderr."""
    home = run_home(job)
    home.bring()
    folder, ready = home.folder, prepare_training(job)
    before = begun(job, ready, folder)
    if (done := finished(folder)) is not None:
        return done
    check_writable(folder)
    plan, job = make_plan(job, ready, before=before), placed(job)
    if progress and not (Child.own and Child.own.attempt):
        print("\n".join(plan.head()), file=sys.stderr, flush=True)
    with home.only_writer(), follow(folder) if progress else nullcontext():
        home.forget_stop()
        if Child.own is not None:
            return _train(job, plan, ready)
        return in_new_process(_train, job, plan, **without_gpus(job.resources))


def _train(job: TrainJob, plan: TrainPlan, ready: PreparedTraining | None = None) -> Result:
    """Trains in this process, whose parent starts it again where it dies."""
    child, home = Child.own, run_home(job)
    assert child is not None
    patience = Patience(say=child.say)

    def work() -> Result:
        # A worker of a driver that was killed, on Ray, may outlive it by seconds.
        with home.only_writer(lock_name=WRITER_LOCK, wait_s=WRITER_WAIT_S), home.kept(patience):
            return run(job, _Context(job, home, child, patience), plan=plan, prepared=ready)

    try:
        return child.attempted(Began(job.name, str(home.folder), job.resources.max_failures), work)
    except KeyboardInterrupt:  # before there was a step to save
        return Result("stopped", str(home.folder))


class _Context(LocalContext):
    """Of a child's process. Once its steps begin they are saved before it stops."""

    def __init__(self, job: TrainJob, home: Home, child: Child, patience: Patience):
        super().__init__(
            home.folder,
            home=home,
            scratch=child.scratch / "checkpoints",
            device=device_for(job.resources.gpus_per_worker),
            threads=job.resources.cpus_per_worker or 1,
            stop=lambda: child.asked or home.is_asked_to_stop(),
            patience=patience,
        )
        self._child = child

    def begin_attempt(self, step: int) -> None:
        super().begin_attempt(step)
        self._child.saves = True
