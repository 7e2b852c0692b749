"""Answers prompts with one worker, without Ray: here where this is a child forked for it, else in a new process."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, nullcontext

from lmray.context import Result
from lmray.generate.plan import GeneratePlan, check_begin, continued, make_plan, prepare_answers
from lmray.generate.program import finished, in_this_process
from lmray.generate.program import generate as generate_program
from lmray.generate.shards import ShardRecord
from lmray.job import GenerateJob
from lmray.launcher.resources import placed, without_gpus
from lmray.launcher.spawn import in_new_process
from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import Began
from lmray.metrics.display import make_display
from lmray.runs.storage import run_home
from lmray.storage.retry import Patience


def generate(job: GenerateJob, *, progress: bool = True) -> Result:
    """Answers the prompts of `job` on this machine; after an interrupt or a failure the same job goes on with the
    shards that are missing. Raises what planning raises before anything is written.

    `progress`: show it on stderr."""
    home = run_home(job)
    home.bring()
    plan = continued(job, make_plan(job, prepare_answers(job)))
    check_begin(job, plan)
    if progress and not (Child.own and Child.own.attempt):
        print("\n".join(plan.lines()), file=sys.stderr, flush=True)
    if (done := finished(job, plan)) is not None:
        return done
    job = placed(job)
    with home.only_writer():
        if Child.own is not None:
            return _generate(job, plan, progress)
        return in_new_process(_generate, job, plan, progress, **without_gpus(job.resources))


def _generate(job: GenerateJob, plan: GeneratePlan, progress: bool) -> Result:
    """Answers in this process, whose parent starts it again where it dies; the shards that are done stay."""
    child, home = Child.own, run_home(job)
    assert child is not None
    began = Began(job.name, str(home.folder), job.resources.max_failures, saves=False)

    def answered(job: GenerateJob, plan: GeneratePlan, shards: Sequence[int]) -> Iterator[ShardRecord]:
        for record in in_this_process(job, plan, shards):
            child.tell(began)  # again: what failed before this shard was done does not count any more
            yield record

    child.tell(began)
    with home.kept(Patience(say=child.say)), closing(make_display()) if progress else nullcontext() as display:
        return generate_program(job, plan, answered, display=display)
