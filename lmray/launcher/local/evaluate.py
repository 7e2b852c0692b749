"""Single-worker evaluation without Ray: in this process if it was forked for the job, else in a spawned one."""

from __future__ import annotations

from lmray.context import Result
from lmray.evaluate.program import PreparedEvaluation
from lmray.evaluate.program import evaluate as evaluate_program
from lmray.job import EvaluateJob
from lmray.launcher.preamble import EvaluatePreamble, lock_run
from lmray.launcher.resources import placed, without_gpus
from lmray.launcher.spawn import in_new_process
from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import Began
from lmray.programs import placed_here
from lmray.runs.storage import run_home


def evaluate(job: EvaluateJob, *, progress: bool = True) -> Result:
    """Evaluates `job` on this machine. An interrupted job resumes with the examples that are left."""
    preamble, job = EvaluatePreamble(job), placed(job)
    with lock_run(preamble.storage, progress=progress):
        if Child.own is not None:
            return _evaluate_supervised(job, preamble.prepared)
        return in_new_process(_evaluate_supervised, job, **without_gpus(job.resources))


def _evaluate_supervised(job: EvaluateJob, prepared: PreparedEvaluation | None = None) -> Result:
    child = Child.get()
    child.tell(Began(job.name, str(run_home(job).folder), job.resources.max_failures, saves=False))
    with placed_here(job, scratch_root=child.scratch) as context:
        return evaluate_program(job, context, prepared=prepared)
