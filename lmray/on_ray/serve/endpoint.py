"""Starts, updates and stops an endpoint's Ray Serve deployments. Converts types and makes no decisions.

Runs in the driver; the deployments are in `lmray.on_ray.serve.replicas`.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from operator import attrgetter
from typing import Any

import httpx
import ray
from ray import serve as ray_serve
from ray.exceptions import GetTimeoutError, RayActorError, RayError
from ray.serve.exceptions import RayServeException
from ray.serve.schema import ApplicationStatus, ApplicationStatusOverview

from lmray.context import Result
from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.job import EvaluateJob, ServeJob
from lmray.launcher.failures import describe_failure
from lmray.launcher.supervised import SupervisedProcess
from lmray.on_ray import private
from lmray.on_ray.cluster import read_cluster, read_cluster_resources
from lmray.on_ray.jobs.supervisor import check_fits
from lmray.on_ray.reservation import reserve
from lmray.on_ray.serve.deployments import (
    build_endpoint_application,
    build_engine_application,
    get_merged_application_name,
    to_replica_needs,
)
from lmray.on_ray.serve.proxy import build_proxy_environment
from lmray.scheduling.autoscaling import compute_shutdown_timeout_s
from lmray.scheduling.queue import count_cores, make_request
from lmray.serve.fleet.merged import MergedModelUpdater
from lmray.serve.fleet.rolling_update import EndpointState, RollingUpdater
from lmray.serve.monitoring.schedule import EvaluationScheduler
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import check_evaluations, prepare_endpoint

POLL_S = 0.1
START_TIMEOUT_S = 600.0
"""Time for a replica to be placed and load its model, on top of draining the replica that it replaces."""
READY_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 30.0
"""Time for Ray Serve to stop, on top of draining in-flight requests."""
_EXCEPTION_LINES = re.compile(r"^[A-Za-z_][\w.]*: (.*(?:\n  \w+: .*)*)", re.MULTILINE)
"""The exception line of a traceback, with the `allowed:` and `hint:` lines below it."""
_START_ERRORS = (RayError, RayServeException, RuntimeError, TimeoutError)
_QUIET = {"log_level": "WARNING", "enable_access_log": False}
_CONTROLLER_ENV = {
    private.PROXY_READY_TIMEOUT_VARIABLE: f"{READY_TIMEOUT_S:.0f}",
    private.CONTROL_LOOP_INTERVAL_VARIABLE: "0.25",
}
"""Environment of the Serve controller. By default it kills a proxy that takes 5 s to start, as on a busy machine, and
polls replicas ten times a second, which was a third of an idle endpoint's cost."""


class Service:
    """A running endpoint."""

    def __init__(self, serving: EndpointState, *, ended: Callable[[], bool]):
        job = serving.job
        self.name, self.url = job.name, f"http://{_to_connect_host(job.http.host)}:{job.http.port}"
        self._stopping, self._stop_requested = threading.Event(), ended
        self._rollout = RollingUpdater(_Applications(job.name, self._should_stop), serving, ended=self._should_stop)
        self._merged = MergedModelUpdater(self._rollout, self._stopping)
        self._evaluator = EvaluationScheduler(
            lambda: self._rollout.serving.job, self._stopping, run=evaluate_unreserved, reason=describe_failure
        )

    def _should_stop(self) -> bool:
        return self._stopping.is_set() or self._stop_requested()

    def _start(self) -> None:
        self._rollout.start()
        self._start_threads()

    def _start_threads(self) -> None:
        self._merged.start()
        if self._rollout.serving.job.evaluations:
            self._evaluator.start()

    def update(self, job: ServeJob) -> None:
        """Rolling update to `job` at the same address: other adapters, keys, limits or autoscaling bounds.

        Replicas are drained and replaced one by one, so no request is rejected, except for a merged model that is
        removed. If the cluster cannot fit a surge replica, requests wait for the first new one. Replicas keep their CPU
        count unless `job` sets one.

        Raises ConfigError if the name, address, send timeout or base model differs, and as `prepare_endpoint`. Raises
        RemoteError if the new replicas do not start, after a rollback; the error says if that failed too.
        """
        running = self._rollout.serving
        for field in ("name", "http.host", "http.port", "http.limits.send_timeout_s"):
            _check_unchanged(field, *map(attrgetter(field), (running.job, job)))
        plan = prepare_endpoint(job, is_running=True)
        check_evaluations(job, known=running.job.evaluations)
        if plan.digest != running.plan.digest:  # prompts are tokenized for one model, whichever replica gets them
            _check_unchanged("model.source", running.job.model.source, f"`{job.model.source}`, with other weights")
        self._rollout.update(EndpointState(job, plan, _cpus_per_replica(job, running=running.num_cpus)))
        self._start_threads()

    def stop(self) -> None:
        """Stops the endpoint after draining in-flight requests."""
        self._stopping.set()
        with self._rollout.lock:
            for name in ray_serve.status().applications:
                private.delete_application(name)
            answer_timeout_s = self._rollout.serving.job.http.limits.answer_timeout_s
            deadline = time.monotonic() + compute_shutdown_timeout_s(answer_timeout_s) + STOP_TIMEOUT_S
            while ray_serve.status().applications and time.monotonic() < deadline:
                time.sleep(POLL_S)
            self._evaluator.join(STOP_TIMEOUT_S)
            _stop_ray_serve()

    def __enter__(self) -> Service:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()


class _Applications:
    """`Deployments` implemented as Ray Serve applications."""

    def __init__(self, endpoint: str, ended: Callable[[], bool]):
        self._endpoint, self._should_stop = endpoint, ended

    def put(self, serving: EndpointState, merged: str | None, plan: ServePlan, *, num_lost: int) -> None:
        """Raises RemoteError if the replicas do not start or cannot be placed in time, or the endpoint stops first."""
        make = build_endpoint_application if merged is None else build_engine_application
        application = make(serving.job, plan, serving.num_cpus, num_lost=num_lost)
        name = self._endpoint if merged is None else get_merged_application_name(self._endpoint, merged)
        prefix = "/" if merged is None else None
        target = ray_serve.RunTarget(application, name=name, route_prefix=prefix, logging_config=_QUIET)
        try:
            ray_serve.run_many([target], wait_for_applications_running=False)
            self._await_running(name, serving.job)
        except _START_ERRORS as error:
            raise RemoteError(f"endpoint `{name}`", f"did not start: {error}") from None

    def remove(self, merged: str) -> None:
        private.delete_application(get_merged_application_name(self._endpoint, merged))

    def _await_running(self, name: str, job: ServeJob) -> None:
        per_replica_s = START_TIMEOUT_S + compute_shutdown_timeout_s(job.http.limits.answer_timeout_s)
        limit_s = job.autoscaling.max_replicas * per_replica_s
        where, deadline = f"endpoint `{name}`", time.monotonic() + limit_s
        while (overview := ray_serve.status().applications[name]).status != ApplicationStatus.RUNNING:
            if overview.status == ApplicationStatus.DEPLOY_FAILED:
                raise RemoteError(where, f"did not start: {_get_failure_reason(overview)}")
            if self._should_stop():
                raise RemoteError(where, "was stopped before it was ready")
            if time.monotonic() > deadline:
                hint = "the cluster may lack capacity for its replicas: lower `resources`, or restart the endpoint"
                problem = f"did not start within {limit_s:.0f} s: {_get_failure_reason(overview)}"
                raise RemoteError(where, problem, hint=hint)
            time.sleep(POLL_S)


def serve(
    job: ServeJob, *, ended: Callable[[], bool] = lambda: False, plan: Future[ServePlan] | None = None
) -> Service:
    """Starts `job` on the connected cluster and blocks until it is ready. `ended` is polled while replicas start,
    now and during updates. `plan`: a preflight that runs elsewhere; Ray Serve starts meanwhile.

    Raises as `prepare_endpoint` before any replica starts, CapacityError if `min_replicas` do not fit or Ray Serve is
    in use, and RemoteError if the endpoint does not start.
    """
    process = SupervisedProcess.current
    if process is not None and process.attempt and job.name in ray_serve.status().applications:
        _stop_ray_serve()  # its replicas outlive a crashed driver and hold the port and the nodes
    if plan is None:
        plan = Future()
        plan.set_result(prepare_endpoint(job))
    _check_free(job)
    num_cpus, stop = _await_nodes(job, ended), _stop_ray_serve
    logging.getLogger("ray.serve").setLevel(logging.WARNING)
    try:
        _start_ray_serve(job)
        service = Service(EndpointState(job, _await_plan(job, plan, ended), num_cpus), ended=ended)
        stop = service.stop
        service._start()
        _await_ready(service.url)
    except BaseException:
        stop()
        raise
    return service


def _await_plan(job: ServeJob, plan: Future[ServePlan], ended: Callable[[], bool]) -> ServePlan:
    while not ended():
        if wait([plan], POLL_S).done:
            return plan.result()
    raise RemoteError(f"endpoint `{job.name}`", "was stopped before it was ready")


def evaluate_unreserved(job: EvaluateJob, *, ended: Callable[[], bool]) -> Result:
    """Evaluates without reserving a CPU, so that new replicas can still start. Raises CapacityError if `job` would wait
    for a GPU and block the evaluations after it."""
    if requested := job.resources.gpus_per_worker:
        free = int(ray.available_resources().get("GPU", 0))
        if free < requested:
            hint = "leave a GPU free of replicas, or evaluate on CPUs"
            raise CapacityError("resources.gpus_per_worker", f"{requested} requested, {free} free", hint=hint)
    from lmray.on_ray.evaluate import evaluate  # imports torch

    return evaluate(job, progress=False, reserves=False, should_stop=ended)


def _start_ray_serve(job: ServeJob) -> None:
    """Raises RemoteError on failure, such as a port in use."""
    http = {"host": job.http.host, "port": job.http.port}
    controller = {"runtime_env": {"env_vars": {**_CONTROLLER_ENV, **build_proxy_environment(job.http.limits)}}}
    try:
        ray_serve.start(http_options=http, logging_config=_QUIET, controller_options=controller)
    except _START_ERRORS as error:
        problem = f"Ray Serve did not start: {str(error).strip().splitlines()[-1]}"
        raise RemoteError(f"endpoint `{job.name}`", problem, hint="is the port free, and the machine idle?") from None


def _stop_ray_serve() -> None:
    with suppress(ValueError, RayActorError, GetTimeoutError):  # a slow controller is stopped below
        private.stop_serve_controller(timeout_s=STOP_TIMEOUT_S)
    ray_serve.shutdown()


def _await_nodes(job: ServeJob, ended: Callable[[], bool]) -> int:
    """Waits for capacity for `min_replicas`, and returns the CPUs per replica."""
    options: dict[str, Any] = {"check": lambda: _cpus_per_replica(job), "should_stop": ended}
    with reserve(make_request(job), **options):
        num_cpus = _cpus_per_replica(job)
    with reserve(to_replica_needs(job, num_cpus), **options):
        return num_cpus


def _cpus_per_replica(job: ServeJob, *, running: int = 0) -> int:
    """CPUs that a replica reserves and uses; `running` is the current count. Raises CapacityError if `min_replicas` can
    never fit."""
    cluster = read_cluster()
    num_cpus = job.resources.cpus_per_worker or running or count_cores(make_request(job), cluster.nodes)
    needs = to_replica_needs(job, num_cpus)
    if cluster.is_autoscaled:
        check_fits(needs, cluster)
    elif (capacity := sum(map(needs.count_workers, cluster.nodes))) < needs.workers:
        offered = read_cluster_resources().select(job.resources)
        problem = f"{needs.describe().replace('worker', 'replica', 1)} cannot be placed; the cluster fits {capacity}"
        allowed = f"{offered.cpus:g} CPUs and {offered.gpus:g} GPUs on {len(offered.nodes)} node(s)"
        raise CapacityError("autoscaling.min_replicas", problem, allowed=allowed, hint="lower it, or `resources`")
    return needs.cpus or 1


def _check_free(job: ServeJob) -> None:
    where, hint = f"endpoint `{job.name}`", "stop it first, or serve from another cluster"
    for name in ray_serve.status().applications:
        raise CapacityError(where, f"Ray Serve already runs `{name}`", hint=hint)
    with suppress(ValueError):
        private.get_serve_controller()
        hint = "stop it with `serve shutdown`, or serve from another cluster"
        raise CapacityError(where, "Ray Serve is already running, with its own address and limits", hint=hint)


def _get_failure_reason(application: ApplicationStatusOverview) -> str:
    """The error that a replica of `application` raised at startup, or else Ray Serve's status message.

    Ray Serve reports only the text of a traceback, whose last entry is the exception.
    """
    messages = [deployment.message for deployment in application.deployments.values() if deployment.message]
    raised = [entry for text in messages for entry in _EXCEPTION_LINES.findall(text)]
    return (raised or messages or [application.message])[-1]


def _await_ready(url: str) -> None:
    """Blocks until `url/ready` returns 200: the proxy learns of a new application shortly after it starts."""
    last, deadline = "none", time.monotonic() + READY_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(httpx.HTTPError):
            response = httpx.get(f"{url}/ready", timeout=READY_TIMEOUT_S)
            if response.status_code == 200:
                return
            last = f"HTTP {response.status_code}: {response.text[:200]}"
        time.sleep(0.1)
    raise RemoteError(url, f"is not ready after {READY_TIMEOUT_S:.0f} s; last response: {last}")


def _check_unchanged(field: str, old: object, new: object) -> None:
    if old != new:
        hint = "restart the endpoint"
        raise ConfigError(field, f"cannot change from {old} to {new} while the endpoint runs", hint=hint)


def _to_connect_host(host: str) -> str:
    """The host to connect to: loopback if the endpoint listens on all interfaces."""
    plain = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    return f"[{plain}]" if ":" in plain else plain
