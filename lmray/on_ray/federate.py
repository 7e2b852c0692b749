"""Runs a federation on Ray: `lmray.federate.program` decides, each site is an actor with its cores and memory."""

from __future__ import annotations

import os
import threading
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from importlib import import_module
from typing import Any

import ray
from ray.exceptions import RayActorError, RayError

from lmray.context import Result
from lmray.errors import CapacityError, RemoteError
from lmray.federate.aggregation import way_of
from lmray.federate.jobs import check_federation, judging_job, measured_by, site_job, site_place
from lmray.federate.messages import Answer, Ask, Look
from lmray.federate.partition import deal
from lmray.federate.prepare import prepare_federation
from lmray.federate.program import federate as federation
from lmray.federate.program import finished
from lmray.job import FederateJob, Site
from lmray.launcher.failures import error_inside, reason
from lmray.models.precision import measured
from lmray.on_ray.cluster import cluster_resources, connected, joins
from lmray.on_ray.reservation import reserve
from lmray.on_ray.resources import cluster_machines
from lmray.on_ray.site_actor import RaySeat
from lmray.resources.hardware import this_machine
from lmray.runs.storage import Home, home_of, run_home
from lmray.scheduling.queue import needs
from lmray.storage.files import check_writable
from lmray.storage.retry import Patience
from lmray.storage.store import open_store


def federate(job: FederateJob, *, progress: bool = True) -> Result:
    """Runs the federation on the cluster and keeps what the sites came to; goes on where an earlier attempt stopped.

    Raises what planning its job raises before Ray is started or anything written, CapacityError for sites that there is
    no room for, and what `lmray.federate.program.federate` raises."""
    if job.superlink is not None:
        return import_module("lmray.federate.flower.submit").submit(job, progress=progress)
    home = run_home(job)
    home.bring()
    check_federation(job, home.folder)
    if (done := finished(job, home.folder)) is not None:
        return done
    on_gpu, setting = any(site.gpus for site in job.sites), None
    if not joins():
        machines = (measured(this_machine(), job.job.model.dtype, on_gpu=on_gpu),)
        setting = prepare_federation(job, machines)
    check_writable(home.folder)
    with connected(job):
        bundles = [{"CPU": site.cpus, "GPU": site.gpus, "memory": _reserved_bytes(site)} for site in job.sites]
        largest = replace(needs(job), workers=1, most=1)
        with reserve(largest, check=lambda: _check_room(job), bundles=bundles, home=home):
            if setting is None:
                setting = prepare_federation(job, cluster_machines(on_gpu=on_gpu, speed_in=job.job.model.dtype))
        if not progress:
            setting.say = _say_nothing
        placed = job.model_copy(update={"storage": open_store(job.storage).place})  # a site's own may be another
        with home.only_writer(), home.kept(Patience()):
            if job.dealt:
                deal(placed)
            sites = Actors(placed)
            try:
                return federation(placed, sites, setting)
            finally:
                sites.close()


def _check_room(job: FederateJob) -> None:
    """Raises CapacityError where the cluster can never hold all sites at once."""
    nodes = [[node.cpus, node.gpus, node.memory_bytes] for node in cluster_resources().nodes]
    for site in sorted(job.sites, key=lambda one: (one.gpus, one.cpus, _reserved_bytes(one)), reverse=True):
        rooms, memory = [one for one in nodes if one[0] >= site.cpus and one[1] >= site.gpus], _reserved_bytes(site)
        if not rooms:
            asked = f"{sum(one.cpus for one in job.sites):g} cores and {sum(one.gpus for one in job.sites):g} GPU(s)"
            found = (
                f"its {site.cpus:g} core(s) and {site.gpus:g} GPU(s) are not left beside the others', {asked} in all"
            )
            there = cluster_resources()
            allowed = f"{there.cpus:g} cores and {there.gpus:g} GPU(s)"
            raise CapacityError(f"site `{site.name}`", found, allowed=allowed, hint="lower `cpus` of the sites")
        room = next((one for one in rooms if one[2] >= memory), None)
        if room is None:
            found = f"its {site.memory_gb:g} GB of memory are not left beside the others'"
            allowed = f"{max(one[2] for one in rooms) // 1e8 / 10:g} GB"
            raise CapacityError(f"site `{site.name}`", found, allowed=allowed, hint="lower `memory_gb` of the sites")
        room[:] = room[0] - site.cpus, room[1] - site.gpus, room[2] - memory


def _reserved_bytes(site: Site) -> int:
    """Of its node's memory; that of a GPU comes with the GPU."""
    return 0 if site.gpus else site.memory_bytes or 0


class Actors:
    """A `lmray.federate.program.Sites`: one that dies is started again when it is asked next."""

    def __init__(self, job: FederateJob):
        self._job, self._lock = job, threading.Lock()
        self._actors: dict[str, Any] = {}
        self._closed = False
        for home in self._homes():  # which an attempt before may have asked
            home.forget_stop()

    def train(self, site: Site, ask: Ask) -> Answer:
        return self._asked(site, "train", site_job(self._job, site), ask)

    def measure(self, look: Look, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]:
        def measured(site: Site) -> Mapping[str, float]:
            return self._asked(site, "measure", judging_job(self._job, site), look, self._job.job.evaluate.tasks)

        return measured_by(self._job, busy, measured)

    def stop(self) -> None:
        for home in self._homes():
            home.ask_to_stop()

    def _homes(self) -> Iterator[Home]:
        """Of all runs that the sites have."""
        store = open_store(self._job.storage, patience=None)
        for site in self._job.sites:
            place = site_place(self._job, site.name)
            for run in open_store(self._job.storage).folders(place):
                yield home_of(store, f"{place}/{run}")

    def pid(self, site: Site) -> int:
        """Of its process, on its machine."""
        return self._asked(site, "pid")

    def close(self) -> None:
        """Ends all of them, for good: threads may still ask."""
        with self._lock:
            self._closed, there = True, [*self._actors.values()]
        for actor in there:
            with suppress(RayError):
                ray.kill(actor)

    def _asked(self, site: Site, what: str, *arguments: Any) -> Any:
        try:
            return ray.get(getattr(self._actor(site), what).remote(*arguments))
        except Exception as error:
            if (inner := error_inside(error)) is not None:
                raise inner from None
            with self._lock:
                self._actors.pop(site.name, None)
            found = "its process died" if isinstance(error, RayActorError) else f"failed: {reason(error)}"
            raise RemoteError(f"site `{site.name}`", found, hint="it is asked again in the next round") from None

    def _actor(self, site: Site) -> Any:
        with self._lock:
            if self._closed:
                raise RemoteError(f"site `{site.name}`", "is asked after the federation's end")
            if site.name not in self._actors:
                how: dict[str, Any] = {"num_cpus": site.cpus, "num_gpus": site.gpus}
                if memory := _reserved_bytes(site):
                    how["memory"] = memory
                own = (
                    os.getcwd(),
                    site_place(self._job, site.name),
                    way_of(self._job),
                    site,
                )
                self._actors[site.name] = RaySeat.options(**how).remote(*own)
            return self._actors[site.name]


def _say_nothing(text: str) -> None:
    pass
