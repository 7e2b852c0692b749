"""Runs `lmray.federate.program` on Ray, with one actor per site that reserves the site's cores and memory."""

from __future__ import annotations

import os
import threading
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import Any

import ray
from ray.exceptions import RayActorError, RayError, RayTaskError

from lmray.context import Result
from lmray.errors import CapacityError, RemoteError
from lmray.federate.aggregation import make_aggregation_mode
from lmray.federate.jobs import (
    check_federation,
    evaluate_at_sites,
    get_site_place,
    has_per_site_eval,
    make_eval_job,
    make_site_job,
)
from lmray.federate.messages import EvalRequest, TrainRequest, TrainResult
from lmray.federate.partition import partition_dataset
from lmray.federate.prepare import prepare_federation
from lmray.federate.program import read_finished_result, run_federation
from lmray.job import EvaluateJob, FederateJob, Site
from lmray.job.inputs import pin_current_versions
from lmray.launcher.failures import describe_failure, find_lmray_error, log_failure, split_traceback
from lmray.models.precision import with_estimated_flops
from lmray.on_ray.capacity.reservation import reserve
from lmray.on_ray.capacity.resources import probe_machines
from lmray.on_ray.cluster import connect_ray, read_cluster_resources
from lmray.on_ray.connection.environment import joins_existing_cluster
from lmray.on_ray.leasing.job_leases import offer_workers
from lmray.on_ray.programs.site_actor import SiteActor
from lmray.on_ray.workers.driver_log import relay_worker_logs, skip_repeated_messages
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.store.runs.marker import StoreMarker, mark_store
from lmray.store.runs.storage import RunStorage, make_run_storage, open_run_storage
from lmray.store.storage.files import check_writable
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import open_store


@skip_repeated_messages()
def federate(job: FederateJob, *, progress: bool = True) -> Result:
    """Runs or resumes the federation on the cluster and registers the global adapter.

    Raises planning errors before Ray is started or anything is written, CapacityError if the sites do not fit on the
    cluster, and the errors of `lmray.federate.program.run_federation`.
    """
    if job.superlink is not None:
        from lmray.federate.flower.submit import submit

        return submit(job, progress=progress)
    storage = open_run_storage(job)
    storage.pull()
    check_federation(job, storage.folder)
    if (done := read_finished_result(job, storage.folder)) is not None:
        return done
    on_gpu = any(site.gpus for site in job.sites)
    setup = None
    if not joins_existing_cluster():
        machines = (with_estimated_flops(get_local_machine(), job.job.model.dtype, on_gpu=on_gpu),)
        setup = prepare_federation(job, machines)
    check_writable(storage.folder)
    with connect_ray(job):
        bundles = [{"CPU": site.cpus, "GPU": site.gpus, "memory": _get_reserved_bytes(site)} for site in job.sites]
        largest = replace(job.request_resources(), workers=1, max_workers=1)
        with reserve(largest, check=lambda: _check_capacity(job), bundles=bundles, storage=storage):
            if setup is None:
                setup = prepare_federation(job, probe_machines(on_gpu=on_gpu, speed_in=job.job.model.dtype))
        if not progress:
            setup.log = lambda text: None
        resolved = job.model_copy(update={"storage": open_store(job.storage).location})  # a site's default may differ
        with storage.write_lock(), storage.syncing_up(Retry()), relay_worker_logs():
            if job.partitions_data:
                partition_dataset(resolved)
            sites = SiteActors(pin_current_versions(resolved))
            if not has_per_site_eval(job):
                setup.run_evaluation = sites.run_evaluation
            try:
                with mark_store(storage) as marker:
                    sites.check_store(marker)
                with offer_workers(job.priority, lambda: sites.num_trained):
                    return run_federation(resolved, sites, setup)
            finally:
                sites.close()


def _check_capacity(job: FederateJob) -> None:
    """Raises CapacityError if the cluster can never hold all sites at once."""
    nodes = [[node.cpus, node.gpus, node.memory_bytes] for node in read_cluster_resources().nodes]
    for site in sorted(job.sites, key=lambda site: (site.gpus, site.cpus, _get_reserved_bytes(site)), reverse=True):
        candidates = [node for node in nodes if node[0] >= site.cpus and node[1] >= site.gpus]
        memory = _get_reserved_bytes(site)
        if not candidates:
            cpus = sum(peer.cpus for peer in job.sites)
            gpus = sum(peer.gpus for peer in job.sites)
            total = f"{cpus:g} cores and {gpus:g} GPU(s)"
            problem = f"its {site.cpus:g} core(s) and {site.gpus:g} GPU(s) do not fit; all sites need {total}"
            cluster = read_cluster_resources()
            allowed = f"{cluster.cpus:g} cores and {cluster.gpus:g} GPU(s)"
            raise CapacityError(f"site `{site.name}`", problem, allowed=allowed, hint="lower `cpus` of the sites")
        free = next((node for node in candidates if node[2] >= memory), None)
        if free is None:
            problem = f"its {site.memory_gb:g} GB of memory do not fit beside the other sites"
            allowed = f"{max(node[2] for node in candidates) // 1e8 / 10:g} GB"
            raise CapacityError(f"site `{site.name}`", problem, allowed=allowed, hint="lower `memory_gb` of the sites")
        free[:] = free[0] - site.cpus, free[1] - site.gpus, free[2] - memory


def _get_reserved_bytes(site: Site) -> int:
    """Host memory to reserve. A GPU site's limit refers to GPU memory, which comes with the GPU."""
    return 0 if site.gpus else site.memory_bytes or 0


class SiteActors:
    """Implements `lmray.federate.program.Sites` with Ray actors. A dead actor is restarted at its next request."""

    def __init__(self, job: FederateJob):
        self._job = job
        self._lock = threading.Lock()
        self._actors: dict[str, Any] = {}
        self._closed = False
        self.num_trained = 0
        """The training requests that sites have answered."""
        for storage in self._list_run_storages():  # clear the stop requests of an earlier attempt
            storage.clear_stop()

    def check_store(self, marker: StoreMarker) -> None:
        """Starts all sites, and raises UnsharedStoreError if one lacks the driver's store."""

        def check(site: Site) -> None:
            with suppress(RemoteError):  # a site that dies does not end the federation
                self._call(site, "check_store", self._job, marker)

        pool = ThreadPoolExecutor(len(self._job.sites))
        try:
            list(pool.map(check, self._job.sites))
        finally:
            pool.shutdown(wait=False)  # after an interrupt, `close` ends the calls

    def train(self, site: Site, request: TrainRequest) -> TrainResult:
        result = self._call(site, "train", make_site_job(self._job, site), request)
        self.num_trained += 1
        return result

    def evaluate(self, request: EvalRequest, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]:
        def evaluate_at(site: Site) -> Mapping[str, float]:
            return self._call(site, "evaluate", make_eval_job(self._job, site), request, self._job.job.evaluate.tasks)

        return evaluate_at_sites(self._job, busy, evaluate_at)

    def run_evaluation(self, job: EvaluateJob) -> Result:
        """Runs `job` with the resources of the largest site."""
        site = max(self._job.sites, key=lambda site: (site.gpus, site.cpus))
        resources = make_eval_job(self._job, site).resources
        return self._call(site, "run_evaluation", job.model_copy(update={"resources": resources}))

    def stop(self) -> None:
        for storage in self._list_run_storages():
            storage.request_stop()

    def _list_run_storages(self) -> Iterator[RunStorage]:
        store = open_store(self._job.storage, retry=None)
        for site in self._job.sites:
            place = get_site_place(self._job, site.name)
            for run in open_store(self._job.storage).folders(place):
                yield make_run_storage(store, f"{place}/{run}")

    def pid(self, site: Site) -> int:
        """Process id of the site's actor, on its node."""
        return self._call(site, "pid")

    def close(self) -> None:
        """Kills all actors, and refuses later requests from other threads."""
        with self._lock:
            self._closed = True
            actors = list(self._actors.values())
        for actor in actors:
            with suppress(RayError):
                ray.kill(actor)

    def _call(self, site: Site, method: str, *arguments: object) -> Any:
        try:
            return ray.get(getattr(self._get_actor(site), method).remote(*arguments))
        except Exception as error:
            if (inner := find_lmray_error(error)) is not None:
                raise inner from None
            with self._lock:
                self._actors.pop(site.name, None)
            if isinstance(error, RayTaskError):
                cause, traceback = split_traceback(str(error))
                log_failure(f"site `{site.name}` failed: {cause}", traceback)
            problem = "its process died" if isinstance(error, RayActorError) else f"failed: {describe_failure(error)}"
            raise RemoteError(f"site `{site.name}`", problem, hint="it is retried in the next round") from None

    def _get_actor(self, site: Site) -> Any:
        with self._lock:
            if self._closed:
                raise RemoteError(f"site `{site.name}`", "got a request after the federation ended")
            if site.name not in self._actors:
                options: dict[str, Any] = {"num_cpus": site.cpus, "num_gpus": site.gpus}
                if memory := _get_reserved_bytes(site):
                    options["memory"] = memory
                arguments = os.getcwd(), get_site_place(self._job, site.name), make_aggregation_mode(self._job), site
                self._actors[site.name] = SiteActor.options(**options).remote(*arguments)
            return self._actors[site.name]
