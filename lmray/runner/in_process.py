"""The in-process runner: runs training, evaluation or batch inference without Ray or a supervisor."""

from __future__ import annotations

from lmray.context import Result
from lmray.job import Job
from lmray.programs import run_on_one_rank
from lmray.runner.kinds import JOB_KINDS
from lmray.runs.archive import archive_runs


def run_in_process(job: Job, /, *, restart: bool = False) -> Result:
    """The simplest `JobRunner`. `restart` archives what `lmray run --restart` does, after the same checks."""
    earlier_outputs = JOB_KINDS[job.kind].list_outputs(job) if restart else ()
    with archive_runs(earlier_outputs):
        return run_on_one_rank(job)
