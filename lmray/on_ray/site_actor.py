"""The Ray actor of a site. A separate module, so that its process imports only training code, not the coordinator."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import ray

from lmray.federate.aggregation import Way
from lmray.federate.messages import Answer, Ask, Look
from lmray.federate.site_worker import Seat
from lmray.job import EvaluateJob, Site, TrainJob
from lmray.on_ray.workdir import in_folder
from lmray.resources.hardware import this_machine


@ray.remote(max_restarts=0)
class RaySeat:
    """Runs a `SiteWorker` within the site's resources."""

    def __init__(self, folder: str, place: str, mode: Way, site: Site):
        machine = this_machine()
        limits = {"name": site.name, "cpus": max(1, int(site.cpus)), "gpus": site.gpus}
        machine = replace(machine, **limits, memory_bytes=site.memory_bytes or machine.memory_bytes)
        self._folder, self._worker = folder, Seat(place, mode, machine, memory_bytes=site.memory_bytes)

    def pid(self) -> int:
        return os.getpid()

    def train(self, job: TrainJob, request: Ask) -> Answer:
        return in_folder(self._folder, self._worker.train, job, request)

    def measure(self, job: EvaluateJob, request: Look, tasks: Any) -> Mapping[str, float]:
        return in_folder(self._folder, self._worker.measure, job, request, tasks)
