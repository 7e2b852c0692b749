"""Runs an endpoint's scheduled evaluations on its cluster, beside its replicas. Runs in the driver."""

from __future__ import annotations

import threading
from collections.abc import Callable

import ray

from lmray.context import Result
from lmray.errors import CapacityError
from lmray.job import EvaluateJob, ServeJob
from lmray.launcher.failures import reason
from lmray.on_ray.evaluate import evaluate
from lmray.serve.monitoring.schedule import Evaluator


def make_evaluator(serving: Callable[[], ServeJob], ends: threading.Event) -> Evaluator:
    """Of the endpoint whose job `serving` gives, until `ends` is set."""
    return Evaluator(serving, ends, run=evaluate_beside, reason=reason)


def evaluate_beside(job: EvaluateJob, *, ended: Callable[[], bool]) -> Result:
    """Evaluates without a reserved core, so that a replica that starts finds its own. Raises CapacityError where `job`
    would wait for a GPU, and those after it for its end."""
    if asked := job.resources.gpus_per_worker:
        free = int(ray.available_resources().get("GPU", 0))
        if free < asked:
            hint = "leave it a GPU that no replica takes, or evaluate on CPUs"
            raise CapacityError("resources.gpus_per_worker", f"{asked} asked for, {free} free", hint=hint)
    return evaluate(job, progress=False, reserves=False, ended=ended)
