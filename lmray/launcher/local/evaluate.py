"""Evaluates with one worker, without Ray: here where this is a child forked for the job, else in a new process."""

from __future__ import annotations

from contextlib import nullcontext

from lmray.context import LocalContext, Result
from lmray.evaluate.program import PreparedEvaluation, prepare_evaluation
from lmray.job import EvaluateJob
from lmray.launcher.resources import placed, without_gpus
from lmray.launcher.spawn import in_new_process
from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import Began
from lmray.metrics.progress import follow
from lmray.programs import run
from lmray.resources.cuda import device_for
from lmray.runs.storage import run_home
from lmray.storage.files import check_writable
from lmray.storage.retry import Patience


def evaluate(job: EvaluateJob, *, progress: bool = True) -> Result:
    """Evaluates `job` on this machine; after an interrupt the same job goes on with what it had not asked yet.

    `progress`: show it on stderr."""
    ready, home = prepare_evaluation(job), run_home(job)
    folder = home.folder
    check_writable(folder)
    job = placed(job)
    with home.only_writer(), follow(folder) if progress else nullcontext():
        if Child.own is not None:
            return _evaluate(job, ready)
        return in_new_process(_evaluate, job, **without_gpus(job.resources))


def _evaluate(job: EvaluateJob, ready: PreparedEvaluation | None = None) -> Result:
    """Evaluates in this process, whose parent starts it again where it dies."""
    child, home = Child.own, run_home(job)
    assert child is not None
    child.tell(Began(job.name, str(home.folder), job.resources.max_failures, saves=False))
    patience = Patience(say=child.say)
    context = LocalContext(
        home.folder,
        home=home,
        scratch=child.scratch / "evaluated",
        device=device_for(job.resources.gpus_per_worker),
        threads=job.resources.cpus_per_worker or 1,
        patience=patience,
    )
    with home.kept(patience):
        return run(job, context, prepared=ready)
