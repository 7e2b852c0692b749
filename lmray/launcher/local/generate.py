"""Single-worker batch inference without Ray.

It runs in this process if that is the job's driver, else in a new process.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, nullcontext

from lmray.context import Result
from lmray.generate.plan import GeneratePlan
from lmray.generate.program import generate as generate_program
from lmray.generate.program import generate_in_process
from lmray.generate.shards import ShardRecord
from lmray.job import BatchJob
from lmray.launcher.preamble import GeneratePreamble, lock_run
from lmray.launcher.resources import make_gpu_variables, resolve_resources
from lmray.launcher.spawn import call_in_driver
from lmray.launcher.state import Saved, Started
from lmray.launcher.supervised import SupervisedProcess
from lmray.store.metrics.display import make_display
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.retry import Retry


def generate(job: BatchJob, *, progress: bool = True) -> Result:
    """Runs batch inference on this machine. An interrupted or failed job resumes with the missing shards."""
    preamble = GeneratePreamble(job, logs_plan=progress and not SupervisedProcess.is_restarted())
    if preamble.result is not None:
        return preamble.result
    job = resolve_resources(job)
    with lock_run(preamble.storage):
        if SupervisedProcess.current is not None:
            return _generate_supervised(job, preamble.plan, progress)
        variables = make_gpu_variables(job.resources)
        return call_in_driver(_generate_supervised, job, preamble.plan, progress, **variables)


def _generate_supervised(job: BatchJob, plan: GeneratePlan, progress: bool) -> Result:
    child = SupervisedProcess.get()
    storage = open_run_storage(job)

    def run_shards(job: BatchJob, plan: GeneratePlan, shards: Sequence[int]) -> Iterator[ShardRecord]:
        for record in generate_in_process(job, plan, shards):
            child.send(Saved())
            yield record

    child.send(Started(job.name, str(storage.folder), job.resources.max_failures, saves_on_stop=False))
    with storage.syncing_up(Retry()), closing(make_display()) if progress else nullcontext() as display:
        return generate_program(job, plan, run_shards, display=display)
