"""Runs training, evaluation or batch inference without Ray or a supervisor."""

from __future__ import annotations

from contextlib import nullcontext

from lmray.api.runner.restart import restart_runs
from lmray.context import Result
from lmray.job import Job
from lmray.programs import run_on_one_rank


def run_in_process(job: Job, /, *, restart: bool = False) -> Result:
    """The simplest `JobRunner`. `restart` archives what `lmray run --restart` does, after the same checks."""
    with restart_runs(job, report=lambda event: None) if restart else nullcontext():
        return run_on_one_rank(job)
