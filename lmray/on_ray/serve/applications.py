"""Deploys, awaits and removes an endpoint's Ray Serve applications, and records them. Runs in the driver."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import ray
from ray import serve as ray_serve
from ray.serve.schema import ApplicationStatus, ApplicationStatusOverview

from lmray.errors import RemoteError
from lmray.on_ray import private
from lmray.on_ray.dashboard.serve_logs import list_replicas
from lmray.on_ray.dashboard.serve_state import ENGINE, find_phase, has_failed_to_start
from lmray.on_ray.serve.capacity import has_spare_capacity, to_replica_needs
from lmray.on_ray.serve.deployments import (
    build_engine_application,
    build_gateway_application,
    compute_engine_version,
    compute_gateway_version,
    get_application_name,
)
from lmray.on_ray.serve.instance import POLL_S, QUIET, START_ERRORS, STOP_TIMEOUT_S
from lmray.on_ray.serve.phases import PhaseReporter, read_replica_phase
from lmray.on_ray.serve.records import EndpointRecord
from lmray.scheduling.autoscaling import START_TIMEOUT_S, compute_shutdown_timeout_s
from lmray.serve.fleet.rolling_update import EndpointState, ReplicaGroup
from lmray.serve.fleet.stages import record_last_served
from lmray.serve.plan import list_stages, list_versions
from lmray.store.artifacts.leases import LeaseHolder, release_endpoint
from lmray.store.audit.log import ACTOR_VARIABLE
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import open_store

ROLLING_STEPS = 5
"""The steps in which a rolling update replaces any number of gateways, a fifth at a time."""
PAUSE_PER_READ = 9
"""The driver pauses this many times as long as a read of the status took, up to `MAX_PAUSE_S`."""
MAX_PAUSE_S = 2.0
PHASE_INTERVAL_S = 0.5
"""Interval at which the phase of starting replicas is read."""
_EXCEPTION_LINES = re.compile(r"^[A-Za-z_][\w.]*: (.*(?:\n  \w+: .*)*)", re.MULTILINE)
"""The exception line of a traceback, with the `allowed:` and `hint:` lines below it."""


class _Pacer:
    """Pauses between reads of Ray Serve's status. Each pickles every router and policy anew, here and in the
    controller, so reading ten times a second would take the core on which a replica starts."""

    def __init__(self) -> None:
        self._resumed_s = time.monotonic()

    def pause(self) -> None:
        busy_s = time.monotonic() - self._resumed_s
        time.sleep(min(MAX_PAUSE_S, POLL_S + PAUSE_PER_READ * busy_s))
        self._resumed_s = time.monotonic()


class ServeApplications:
    """`Deployments` implemented as Ray Serve applications. One that is as it should be is not deployed again."""

    def __init__(self, record: EndpointRecord, ended: Callable[[], bool], phases: PhaseReporter | None = None):
        self._record = record
        self._phases = phases or PhaseReporter(record.name)
        self.lease: LeaseHolder | None = None
        """Holds the versions that are deployed, or that a rollback would deploy. Its owner renews and releases it."""
        self.models: dict[str, str] = {}
        """The name of the model of each application that this driver has deployed or adopted."""
        self._should_stop = ended
        self._runtime_env = _get_replica_environment()

    def put(self, serving: EndpointState, group: ReplicaGroup | None) -> bool:
        self._hold_versions(serving, keeps_others=True)  # before a replica reads them
        name = self._get_name(group)
        if group is not None:
            self.models[name] = group.name
        digest = self._compute_digest(serving, group)
        record = self._record
        running = ray_serve.status().applications.get(name)
        is_running = running is not None and running.status != ApplicationStatus.DELETING
        if is_running and record.applications.get(name) == digest:
            return False
        record.applications[name] = ""
        record.store = next(iter(serving.plans.values())).store
        record.drain_s = max(record.drain_s, compute_shutdown_timeout_s(serving.job.http.limits.answer_timeout_s))
        record.write()
        try:
            if group is None:
                application = build_gateway_application(serving, runtime_env=self._runtime_env)
            else:
                if group.stops_replicas:
                    group = replace(group, starts_idle=True)
                    is_running = False  # an update would keep the number of replicas
                elif is_running:
                    group = replace(group, initial_replicas=self._count_trial_replicas(group))
                application = build_engine_application(
                    group, runtime_env=self._runtime_env, num_lost=serving.num_lost[group.name], is_running=is_running
                )
            prefix = serving.job.http.route_prefix if group is None else None
            target = ray_serve.RunTarget(application, name=name, route_prefix=prefix, logging_config=QUIET)
            ray_serve.run_many(
                [target], wait_for_ingress_deployment_creation=False, wait_for_applications_running=False
            )
        except (*START_ERRORS, ValueError) as error:
            raise RemoteError(self._locate(group), f"did not start: {str(error).strip().splitlines()[-1]}") from None
        record.applications[name] = digest
        record.write()
        return True

    def await_running(self, serving: EndpointState, group: ReplicaGroup | None, *, first_only: bool = False) -> None:
        """Also raises RemoteError if the replicas cannot be placed in time, or the endpoint stops first."""
        per_replica_s = START_TIMEOUT_S + compute_shutdown_timeout_s(serving.job.http.limits.answer_timeout_s)
        per_replica_s += 0 if group is None else getattr(group.job.engine, "start_timeout_s", 0)
        bounds = serving.job.http.gateways if group is None else group.job.autoscaling
        limit_s = (bounds.max_replicas or bounds.min_replicas + ROLLING_STEPS) * per_replica_s
        where = self._locate(group)
        deadline = time.monotonic() + limit_s
        report_s = 0.0
        pacer = _Pacer()
        while (overview := self._read_status(group)).status != ApplicationStatus.RUNNING:
            if overview.status == ApplicationStatus.DEPLOY_FAILED:
                self._report_failed_replicas(group)
                raise RemoteError(where, f"did not start: {_get_failure_reason(overview)}")
            if first_only and _count_running(overview):
                return
            if time.monotonic() >= report_s:
                report_s = time.monotonic() + PHASE_INTERVAL_S
                self._report_phase(group)
            if self._should_stop():
                raise RemoteError(where, "was stopped before it was ready")
            if time.monotonic() > deadline:
                self._report_failed_replicas(group)
                hint = "the cluster may lack capacity for its replicas: lower `resources`, or restart the endpoint"
                problem = f"did not start within {limit_s:.0f} s: {_get_failure_reason(overview)}"
                raise RemoteError(where, problem, hint=hint)
            pacer.pause()

    def count_replicas(self, group: ReplicaGroup) -> int:
        overview = ray_serve.status().applications.get(self._get_name(group))
        if overview is None or overview.status == ApplicationStatus.DELETING:
            return 0
        return _count_running(overview)

    def has_given_up(self, group: ReplicaGroup) -> bool:
        overview = ray_serve.status().applications.get(self._get_name(group))
        deployment = None if overview is None else overview.deployments.get(ENGINE)
        if deployment is None or any(deployment.replica_states.values()):
            return False
        is_final = deployment.status in ("UNHEALTHY", "DEPLOY_FAILED")
        return is_final and has_failed_to_start(deployment.message, is_running=False)

    def has_capacity(self, group: ReplicaGroup, num_replicas: int | None = None) -> bool:
        count = (num_replicas or max(1, group.job.autoscaling.min_replicas)) * group.job.engine.num_nodes
        return has_spare_capacity(replace(to_replica_needs(group.job, group.num_cpus), workers=count))

    def list_obsolete(self, serving: EndpointState) -> list[str]:
        return sorted(self._record.applications.keys() - set(map(self._get_name, [*serving.list_groups(), None])))

    def remove(self, application: str) -> None:
        private.delete_application(application)
        del self._record.applications[application]
        self._record.write()

    def warn(self, group: ReplicaGroup, message: str) -> None:
        self._phases.set_warning(group.name, message)

    def save(self, serving: EndpointState) -> None:
        self._record.write_state(serving)
        self._hold_versions(serving, keeps_others=False)
        record_last_served(serving)

    def _count_trial_replicas(self, group: ReplicaGroup) -> int:
        """1 to update a model that is at zero replicas, if one fits; else 0. Only a replica shows whether the update
        starts, and Ray Serve gives up on a deployment of which none has ever run."""
        is_at_zero = group.job.autoscaling.min_replicas == 0 and self.count_replicas(group) == 0
        return int(is_at_zero and self.has_capacity(group))

    def _hold_versions(self, serving: EndpointState, *, keeps_others: bool) -> None:
        """The gateways hold the versions of adapters that are not merged."""
        plans = list(serving.plans.values())
        store = open_store(plans[0].store, retry=None)
        if self.lease is None or self.lease.store.location != store.location:  # a lease in another store lapses
            self.lease = LeaseHolder(store, self._record.name, "driver")

        versions = [version for plan in plans for version in list_versions(plan)]
        if keeps_others:
            versions += self.lease.versions
        stages = [stage for plan in plans for stage in list_stages(plan)]
        # An unmerged adapter's next version may need replicas, and a promotion then looks for this lease.
        unmerged = [plan.unmerged for plan in plans if plan.unmerged is not None]
        stages += [f"{model.name}@{model.stage}" for model in unmerged if model.stage]
        self.lease.hold(versions, stages)

    def _report_phase(self, group: ReplicaGroup | None) -> None:
        if group is None:
            self._phases.set_phase("starting the gateways")
            return

        with suppress(*START_ERRORS):  # `_read_status` reports a controller that is gone
            application = private.read_serve_details().get("applications", {}).get(self._get_name(group), {})
            deployment = application.get("deployments", {}).get(ENGINE, {})
            phase = find_phase(deployment, partial(read_replica_phase, self._record.name))
            if phase is not None:
                num_replicas = deployment["target_num_replicas"]
                num_starting = sum(replica["state"] == "STARTING" for replica in deployment["replicas"])
                num_running = sum(replica["state"] == "RUNNING" for replica in deployment["replicas"])
                num_ready = max(0, min(num_running, num_replicas - num_starting))  # one that is replaced still runs
                self._phases.set_phase(phase, group.name, num_ready=num_ready, num_replicas=num_replicas)

    def _report_failed_replicas(self, group: ReplicaGroup | None) -> None:
        """Ray Serve forgets them when the rollback deletes their application, but their logs remain."""
        name = self._get_name(group)
        with suppress(*START_ERRORS):
            application = private.read_serve_details().get("applications", {}).get(name, {})
            self._phases.set_failed_replicas(None if group is None else group.name, list_replicas(name, application))

    def _get_name(self, group: ReplicaGroup | None) -> str:
        return self._record.name if group is None else get_application_name(group)

    def _locate(self, group: ReplicaGroup | None) -> str:
        return f"endpoint `{self._record.name}`" + ("" if group is None else f": model `{group.name}`")

    def _compute_digest(self, serving: EndpointState, group: ReplicaGroup | None) -> str:
        if group is None:
            return sha256_json([compute_gateway_version(serving), self._runtime_env])
        job = group.job
        version = compute_engine_version(job, group.plan, group.num_cpus, num_lost=serving.num_lost[group.name])
        return sha256_json([version, repr(job.autoscaling), job.http.limits.answer_timeout_s, self._runtime_env])

    def _read_status(self, group: ReplicaGroup | None) -> ApplicationStatusOverview:
        try:
            return ray_serve.status().applications[self._get_name(group)]
        except KeyError:
            raise RemoteError(self._locate(group), "did not start: its application was deleted") from None
        except START_ERRORS as error:
            raise RemoteError(self._locate(group), f"did not start: {error}") from None


def remove_endpoint(record: EndpointRecord) -> None:
    """Drains and deletes the applications of `record`, then releases its versions and deletes the record itself."""

    def list_own() -> list[str]:
        """The names of the endpoint's applications, including those that an update has removed and that still drain."""
        names = ray_serve.status().applications
        return [name for name in names if name in record.applications or name.startswith(f"{record.name}:")]

    for name in list_own():
        private.delete_application(name)
    deadline = time.monotonic() + record.drain_s + STOP_TIMEOUT_S
    pacer = _Pacer()
    while list_own() and time.monotonic() < deadline:
        pacer.pause()
    if record.store is not None:
        release_endpoint(open_store(record.store, retry=None), record.name)
    record.delete()


def _count_running(application: ApplicationStatusOverview) -> int:
    states = [deployment.replica_states.items() for deployment in application.deployments.values()]
    return sum(count for items in states for state, count in items if state == "RUNNING")


def _get_replica_environment() -> dict[str, Any]:
    """The driver's runtime environment without what only describes its submission: replicas are replaced whenever it
    changes, and should not be merely because another job has taken the endpoint over."""
    environment = dict(ray.get_runtime_context().runtime_env)
    if environment.get("working_dir") and os.listdir() == ["job.yaml"]:
        environment["working_dir"] = None  # or Ray Serve adds it again
    if variables := environment.get("env_vars"):
        environment["env_vars"] = {name: value for name, value in variables.items() if name != ACTOR_VARIABLE}
    return environment


def _get_failure_reason(application: ApplicationStatusOverview) -> str:
    """The error that a replica of `application` raised at startup, or else Ray Serve's status message.

    Ray Serve reports only the text of a traceback, whose last entry is the exception.
    """
    messages = [deployment.message for deployment in application.deployments.values() if deployment.message]
    raised = [entry for text in messages for entry in _EXCEPTION_LINES.findall(text)]
    return (raised or messages or [application.message])[-1]
