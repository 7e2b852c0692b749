"""Runs an endpoint's preflight for its driver. The checks of the model import torch, which the driver has no other use
for, so they run in a child process that exits; a local Ray starts meanwhile."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from importlib import import_module

from lmray.errors import LmrayError
from lmray.job import ServeJob
from lmray.launcher.spawn import can_pickle, start_in_subprocess
from lmray.launcher.supervised import pause_gc
from lmray.serve.access import check_access
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import check_evaluations, prepare_models

Plans = dict[str, ServePlan]


@contextmanager
def start_preflight(job: ServeJob, *, is_running: bool) -> Iterator[Future[Plans]]:
    """The future result of `prepare_models`. Address and keys are checked before the block, and so is everything else
    if this process has torch already. An error of the preflight takes precedence over one of the block. `is_running`:
    Ray Serve holds the port."""
    check_access(job, is_running=is_running)
    if "torch" in sys.modules or not can_pickle(job):
        plan: Future[Plans] = Future()
        plan.set_result(_prepare(job))
        yield plan
        return
    with start_in_subprocess(_prepare_in_child, job) as plan:
        try:
            yield plan
        except LmrayError:
            if (error := plan.exception()) is not None:
                raise error from None
            raise


def _prepare_in_child(job: ServeJob) -> Plans:
    with pause_gc():
        import_module("lmray.models.loading.load")
    return _prepare(job)


def _prepare(job: ServeJob) -> Plans:
    plans = prepare_models(job, is_running=True)  # by now, Ray Serve may hold the port
    check_evaluations(job)
    return plans
