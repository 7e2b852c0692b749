"""Serving on Ray Serve: starts, updates and stops the deployments of an endpoint. Converts types; decides nothing.

Runs in the driver; what it starts is in `lmray.on_ray.serve.replicas`.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import httpx
from ray import serve as ray_serve
from ray.exceptions import GetTimeoutError, RayActorError, RayError
from ray.serve.exceptions import RayServeException
from ray.serve.schema import ApplicationStatus, ApplicationStatusOverview

from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.job import ServeJob
from lmray.launcher.supervised import Child
from lmray.on_ray import private
from lmray.on_ray.cluster import cluster_resources, read_cluster
from lmray.on_ray.jobs.supervisor import check_fits
from lmray.on_ray.reservation import reserve
from lmray.on_ray.serve.deployments import (
    endpoint_application,
    engine_application,
    merged_application,
    to_replica_needs,
)
from lmray.on_ray.serve.evaluations import make_evaluator
from lmray.on_ray.serve.proxy import proxy_environment
from lmray.scheduling.autoscaling import shutdown_s
from lmray.scheduling.queue import count_cores, needs
from lmray.serve.fleet.merged import MergedModels
from lmray.serve.fleet.rolling_update import Rollout, Serving
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import check_evaluations, prepare_endpoint

POLL_S = 0.1
START_TIMEOUT_S = 600.0
"""For a replica to find room and load its model, besides the answers that the one it replaces has begun."""
READY_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 30.0
"""For Ray Serve to end, besides the answers that were begun."""
_RAISED = re.compile(r"^[A-Za-z_][\w.]*: (.*(?:\n  \w+: .*)*)", re.MULTILINE)
"""An exception as a traceback ends with it, with the lines `allowed:` and `hint:` below."""
_START_ERRORS = (RayError, RayServeException, RuntimeError, TimeoutError)
_QUIET = {"log_level": "WARNING", "enable_access_log": False}
_CONTROLLER = {
    private.PROXY_READY_TIMEOUT_VARIABLE: f"{READY_TIMEOUT_S:.0f}",
    private.CONTROL_LOOP_INTERVAL_VARIABLE: "0.25",
}
"""For Ray Serve's controller, which else kills a proxy that takes 5 s to start, as one does on a busy machine, and
looks at its replicas ten times a second, which took a third of what an idle endpoint costs."""


class Service:
    """A running endpoint."""

    def __init__(self, serving: Serving, *, ended: Callable[[], bool]):
        job = serving.job
        self.name, self.url = job.name, f"http://{_reachable(job.http.host)}:{job.http.port}"
        self._ends, self._told_to_end = threading.Event(), ended
        self._rollout = Rollout(_Applications(job.name, self._ended), serving, ended=self._ended)
        self._merged = MergedModels(self._rollout, self._ends)
        self._evaluator = make_evaluator(lambda: self._rollout.serving.job, self._ends)

    def _ended(self) -> bool:
        return self._ends.is_set() or self._told_to_end()

    def _start(self) -> None:
        """Returns once all replicas serve. Raises RemoteError where they do not start."""
        self._rollout.start()
        self._watch()

    def _watch(self) -> None:
        self._merged.start()
        if self._rollout.serving.job.evaluations:
            self._evaluator.start()

    def update(self, job: ServeJob) -> None:
        """Serves `job` instead, at the same address: other adapters, keys, limits or bounds of its replicas.

        Replicas that have to be replaced are, one after another, and end with their last answer, so no request is
        refused but for a merged model that is left out; where the cluster has no room for one more meanwhile, requests
        wait for the first new one. Replicas keep their number of CPUs unless `job` names another. Raises ConfigError
        for another name, address, time to read or base model, what `prepare_endpoint` raises, and RemoteError where the
        new replicas do not start: then what ran has been started again, and the error says so where that failed too.
        """
        running = self._rollout.serving
        for field in ("name", "http.host", "http.port", "http.limits.send_timeout_s"):
            _check_kept(field, *(_field(one, field) for one in (running.job, job)))
        plan = prepare_endpoint(job, listens=True)
        check_evaluations(job, known=running.job.evaluations)
        if plan.digest != running.plan.digest:  # prompts are tokenised for one model, wherever they go
            _check_kept("model.source", running.job.model.source, f"`{job.model.source}`, with other weights")
        self._rollout.update(Serving(job, plan, _cpus_per_replica(job, running=running.num_cpus)))
        self._watch()

    def stop(self) -> None:
        """Takes the endpoint down, once the answers it has begun are done."""
        self._ends.set()
        with self._rollout.turn:
            for name in ray_serve.status().applications:
                private.delete_application(name)
            answer_timeout_s = self._rollout.serving.job.http.limits.answer_timeout_s
            deadline = time.monotonic() + shutdown_s(answer_timeout_s) + STOP_TIMEOUT_S
            while ray_serve.status().applications and time.monotonic() < deadline:
                time.sleep(POLL_S)
            self._evaluator.join(STOP_TIMEOUT_S)
            _end_ray_serve()

    def __enter__(self) -> Service:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()


class _Applications:
    """An endpoint's `Deployments`, as applications of Ray Serve."""

    def __init__(self, endpoint: str, ended: Callable[[], bool]):
        self._endpoint, self._ended = endpoint, ended

    def put(self, serving: Serving, merged: str | None, plan: ServePlan, *, num_lost: int) -> None:
        """Raises RemoteError where the replicas do not start, find no room in time, or the endpoint ends before."""
        make = endpoint_application if merged is None else engine_application
        application = make(serving.job, plan, serving.num_cpus, num_lost=num_lost)
        name = self._endpoint if merged is None else merged_application(self._endpoint, merged)
        prefix = "/" if merged is None else None
        target = ray_serve.RunTarget(application, name=name, route_prefix=prefix, logging_config=_QUIET)
        try:
            ray_serve.run_many([target], wait_for_applications_running=False)
            self._await_running(name, serving.job)
        except _START_ERRORS as error:
            raise RemoteError(f"endpoint `{name}`", f"did not start: {error}") from None

    def remove(self, merged: str) -> None:
        private.delete_application(merged_application(self._endpoint, merged))

    def _await_running(self, name: str, job: ServeJob) -> None:
        one_s = START_TIMEOUT_S + shutdown_s(job.http.limits.answer_timeout_s)
        limit_s = job.autoscaling.max_replicas * one_s
        where, deadline = f"endpoint `{name}`", time.monotonic() + limit_s
        while (found := ray_serve.status().applications[name]).status != ApplicationStatus.RUNNING:
            if found.status == ApplicationStatus.DEPLOY_FAILED:
                raise RemoteError(where, f"did not start: {_why(found)}")
            if self._ended():
                raise RemoteError(where, "was stopped before it answered")
            if time.monotonic() > deadline:
                hint = "its replicas may find no room: lower `resources`, or stop the endpoint and start it again"
                raise RemoteError(where, f"did not start within {limit_s:.0f} s: {_why(found)}", hint=hint)
            time.sleep(POLL_S)


def serve(job: ServeJob, *, ended: Callable[[], bool] = lambda: False) -> Service:
    """Starts `job` on the connected cluster and returns once it answers. `ended` says whether to give up: it is asked
    again and again while replicas start, now and in an update.

    Raises what `prepare` raises before anything starts, CapacityError where the smallest number of replicas does not
    fit or Ray Serve is taken, RemoteError where the endpoint does not come up.
    """
    if Child.own is not None and Child.own.attempt and job.name in ray_serve.status().applications:
        _end_ray_serve()  # its replicas outlive the driver that died, and hold port and machines
    plan = prepare_endpoint(job)
    _check_free(job)
    service = Service(Serving(job, plan, _await_nodes(job, ended)), ended=ended)
    logging.getLogger("ray.serve").setLevel(logging.WARNING)
    try:
        _start_ray_serve(job)
        service._start()
        _await_ready(service.url)
    except BaseException:
        service.stop()
        raise
    return service


def _start_ray_serve(job: ServeJob) -> None:
    """Raises RemoteError where it cannot, as where the port is taken."""
    http = {"host": job.http.host, "port": job.http.port}
    controller = {"runtime_env": {"env_vars": {**_CONTROLLER, **proxy_environment(job.http.limits)}}}
    try:
        ray_serve.start(http_options=http, logging_config=_QUIET, controller_options=controller)
    except _START_ERRORS as error:
        found = f"Ray Serve did not start: {str(error).strip().splitlines()[-1]}"
        raise RemoteError(f"endpoint `{job.name}`", found, hint="is the port free, and the machine idle?") from None


def _end_ray_serve() -> None:
    with suppress(ValueError, RayActorError, GetTimeoutError):  # a controller that is slow to end is ended below
        private.stop_serve_controller(timeout_s=STOP_TIMEOUT_S)
    ray_serve.shutdown()


def _await_nodes(job: ServeJob, ended: Callable[[], bool]) -> int:
    """Waits for room for the fewest replicas, and returns the cores of each."""
    how: dict[str, Any] = {"check": lambda: _cpus_per_replica(job), "ended": ended}
    with reserve(needs(job), **how):
        num_cpus = _cpus_per_replica(job)
    with reserve(to_replica_needs(job, num_cpus), **how):
        return num_cpus


def _cpus_per_replica(job: ServeJob, *, running: int = 0) -> int:
    """Cores a replica reserves and computes with; `running`: those of the endpoint's replicas now. Raises CapacityError
    where the fewest replicas can never fit."""
    cluster = read_cluster()
    own = to_replica_needs(job, job.resources.cpus_per_worker or running or count_cores(needs(job), cluster.machines))
    if cluster.grows:
        check_fits(own, cluster)
    elif (room := sum(map(own.count_workers, cluster.machines))) < own.workers:
        offered = cluster_resources().select(job.resources)
        found = f"{own.describe().replace('worker', 'replica', 1)} cannot be placed; there is room for {room}"
        allowed = f"{offered.cpus:g} CPUs and {offered.gpus:g} GPUs on {len(offered.nodes)} node(s)"
        raise CapacityError("autoscaling.min_replicas", found, allowed=allowed, hint="lower it, or `resources`")
    return own.cpus or 1


def _check_free(job: ServeJob) -> None:
    where, hint = f"endpoint `{job.name}`", "stop it first, or serve from another cluster"
    for name in ray_serve.status().applications:
        raise CapacityError(where, f"Ray Serve already runs `{name}`", hint=hint)
    with suppress(ValueError):
        private.get_serve_controller()
        hint = "end it with `serve shutdown`, or serve from another cluster"
        raise CapacityError(where, "Ray Serve already runs there, with an address and limits of its own", hint=hint)


def _why(application: ApplicationStatusOverview) -> str:
    """What a replica of `application` raised while it started, else what Ray Serve says itself.

    Ray Serve hands on the text of a traceback only; its last entry is the exception with lmray's own lines below it.
    """
    said = [one.message for one in application.deployments.values() if one.message]
    raised = [entry for text in said for entry in _RAISED.findall(text)]
    return (raised or said or [application.message])[-1]


def _await_ready(url: str) -> None:
    """Returns once `url/ready` answers 200: Serve's proxy learns of a new application a moment after it runs."""
    said, deadline = "nothing", time.monotonic() + READY_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(httpx.HTTPError):
            response = httpx.get(f"{url}/ready", timeout=READY_TIMEOUT_S)
            if response.status_code == 200:
                return
            said = f"HTTP {response.status_code}: {response.text[:200]}"
        time.sleep(0.1)
    raise RemoteError(url, f"is not ready after {READY_TIMEOUT_S:.0f} s; it said {said}")


def _check_kept(field: str, old: object, new: object) -> None:
    if old != new:
        hint = "stop the endpoint and start it again"
        raise ConfigError(field, f"is {new}, and a running endpoint keeps {old}", hint=hint)


def _field(job: ServeJob, name: str) -> Any:
    value: Any = job
    for part in name.split("."):
        value = getattr(value, part)
    return value


def _reachable(host: str) -> str:
    """An address to ask when the endpoint listens on all of them."""
    plain = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    return f"[{plain}]" if ":" in plain else plain
