"""Single-worker evaluation without Ray. It runs in this process if that is the job's driver, else in a new process."""

from __future__ import annotations

from lmray.context import Result
from lmray.evaluate.prepare import PreparedEvaluation
from lmray.evaluate.program import evaluate as evaluate_program
from lmray.job import EvaluateJob
from lmray.launcher.preamble import EvaluatePreamble, lock_run
from lmray.launcher.resources import make_gpu_variables, resolve_resources
from lmray.launcher.spawn import call_in_driver
from lmray.launcher.state import Started
from lmray.launcher.supervised import SupervisedProcess
from lmray.programs import open_local_context
from lmray.store.runs.storage import open_run_storage


def evaluate(job: EvaluateJob, *, progress: bool = True) -> Result:
    """Evaluates `job` on this machine. An interrupted job resumes with the examples that are left."""
    preamble = EvaluatePreamble(job)
    job = resolve_resources(job)
    with lock_run(preamble.storage, progress=progress):
        if SupervisedProcess.current is not None:
            return _evaluate_supervised(job, preamble.prepared)
        variables = make_gpu_variables(job.resources, spans_gpus=job.engine is not None and job.engine.spans_gpus)
        return call_in_driver(_evaluate_supervised, job, **variables)


def _evaluate_supervised(job: EvaluateJob, prepared: PreparedEvaluation | None = None) -> Result:
    child = SupervisedProcess.get()
    child.send(Started(job.name, str(open_run_storage(job).folder), job.resources.max_failures, saves_on_stop=False))
    with open_local_context(job, scratch_root=child.scratch) as context:
        return evaluate_program(job, context, prepared=prepared)
