"""The Ray actor of a site. A separate module, so that its process imports only training code, not the coordinator."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace

import ray

from lmray.context import Result
from lmray.federate.aggregation import AggregationMode
from lmray.federate.messages import EvalRequest, TrainRequest, TrainResult
from lmray.federate.site_worker import SiteWorker
from lmray.job import EvaluateJob, FederateJob, Site, Task, TrainJob
from lmray.on_ray.workers.driver_log import relay_to_driver
from lmray.on_ray.workers.workdir import call_in_workdir
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.store.runs.marker import StoreMarker
from lmray.store.runs.storage import open_run_storage


@ray.remote(max_restarts=0)
class SiteActor:
    """Runs a `SiteWorker` within the site's resources.

    Its messages may quote rows. They reach the coordinator, since both are on one cluster and share a store. A site of
    another organization runs on Flower instead, and sends only what its allowlist has.
    """

    def __init__(self, folder: str, place: str, mode: AggregationMode, site: Site):
        relay_to_driver(f"site `{site.name}`", is_subject=True)
        machine = get_local_machine()
        memory_bytes = site.memory_bytes or machine.memory_bytes
        machine = replace(
            machine, name=site.name, cpus=max(1, int(site.cpus)), gpus=site.gpus, memory_bytes=memory_bytes
        )
        self._folder = folder
        self._worker = SiteWorker(place, mode, machine, memory_bytes=site.memory_bytes)

    def pid(self) -> int:
        return os.getpid()

    def check_store(self, job: FederateJob, marker: StoreMarker) -> None:
        marker.check(open_run_storage(job))
        marker.adopt_actor()

    def train(self, job: TrainJob, request: TrainRequest) -> TrainResult:
        return call_in_workdir(self._folder, self._worker.train, job, request)

    def evaluate(self, job: EvaluateJob, request: EvalRequest, tasks: Sequence[Task]) -> Mapping[str, float]:
        return call_in_workdir(self._folder, self._worker.evaluate, job, request, tasks)

    def run_evaluation(self, job: EvaluateJob) -> Result:
        return call_in_workdir(self._folder, self._worker.run_evaluation, job)
