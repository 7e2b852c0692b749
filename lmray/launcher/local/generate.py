"""Single-worker batch inference without Ray: in this process if it was forked for the job, else in a spawned one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, nullcontext

from lmray.context import Result
from lmray.generate.plan import GeneratePlan
from lmray.generate.program import generate as generate_program
from lmray.generate.program import in_this_process
from lmray.generate.shards import ShardRecord
from lmray.job import GenerateJob
from lmray.launcher.preamble import GeneratePreamble, lock_run
from lmray.launcher.resources import placed, without_gpus
from lmray.launcher.spawn import in_new_process
from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import Began
from lmray.metrics.display import make_display
from lmray.runs.storage import run_home
from lmray.storage.retry import Patience


def generate(job: GenerateJob, *, progress: bool = True) -> Result:
    """Runs batch inference on this machine. An interrupted or failed job resumes with the missing shards."""
    preamble = GeneratePreamble(job, logs_plan=progress and not Child.is_restarted())
    if preamble.result is not None:
        return preamble.result
    job = placed(job)
    with lock_run(preamble.storage):
        if Child.own is not None:
            return _generate_supervised(job, preamble.plan, progress)
        return in_new_process(_generate_supervised, job, preamble.plan, progress, **without_gpus(job.resources))


def _generate_supervised(job: GenerateJob, plan: GeneratePlan, progress: bool) -> Result:
    child, storage = Child.get(), run_home(job)
    started = Began(job.name, str(storage.folder), job.resources.max_failures, saves=False)

    def run_shards(job: GenerateJob, plan: GeneratePlan, shards: Sequence[int]) -> Iterator[ShardRecord]:
        for record in in_this_process(job, plan, shards):
            child.tell(started)  # a finished shard resets the failure count
            yield record

    child.tell(started)
    with storage.kept(Patience()), closing(make_display()) if progress else nullcontext() as display:
        return generate_program(job, plan, run_shards, display=display)
