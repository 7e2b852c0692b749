"""The process of a site of a federation. It brings in what a training needs, and nothing of what rounds are decided
with."""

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
    """Works for one site, by what the site has."""

    def __init__(self, folder: str, place: str, way: Way, site: Site):
        machine = this_machine()
        own = {"name": site.name, "cpus": max(1, int(site.cpus)), "gpus": site.gpus}
        machine = replace(machine, **own, memory_bytes=site.memory_bytes or machine.memory_bytes)
        self._folder, self._seat = folder, Seat(place, way, machine, memory_bytes=site.memory_bytes)

    def pid(self) -> int:
        return os.getpid()

    def train(self, job: TrainJob, ask: Ask) -> Answer:
        return in_folder(self._folder, self._seat.train, job, ask)

    def measure(self, job: EvaluateJob, look: Look, tasks: Any) -> Mapping[str, float]:
        return in_folder(self._folder, self._seat.measure, job, look, tasks)
