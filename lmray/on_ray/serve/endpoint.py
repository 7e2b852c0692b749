"""Starts or adopts, updates and stops an endpoint. Runs in its driver.

The endpoint's applications and its record outlive the driver. Only promotions of models with their own replicas,
scheduled evaluations and updates wait for the next one.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from operator import attrgetter

import httpx
import ray

from lmray.common.logs import get_logger
from lmray.common.proxies import make_direct_mounts
from lmray.config import dump
from lmray.context import Result
from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.job import EvaluateJob, ServeJob
from lmray.launcher.failures import describe_failure
from lmray.launcher.supervised import SupervisedProcess
from lmray.on_ray.cluster import get_job_api
from lmray.on_ray.connection.compatibility import check_installed_ray
from lmray.on_ray.dashboard.serve_state import Details, check_address, format_url, is_deployed, make_running_error
from lmray.on_ray.serve.applications import ServeApplications, remove_endpoint
from lmray.on_ray.serve.capacity import await_nodes, resolve_gpus, size_replicas
from lmray.on_ray.serve.claims import Claim, get_driver_id
from lmray.on_ray.serve.instance import (
    READY_TIMEOUT_S,
    STOP_TIMEOUT_S,
    inspect_ray_serve,
    join_ray_serve,
    leave_ray_serve,
)
from lmray.on_ray.serve.phases import PhaseReporter
from lmray.on_ray.serve.preemptor import Preemptor, has_replicas, list_waiting_replicas
from lmray.on_ray.serve.preflight import (
    Plans,
    await_plans,
    log_engines,
    prepare_on_cluster,
    prepare_promotion,
    start_preflight,
)
from lmray.on_ray.serve.records import EndpointRecord
from lmray.on_ray.serve.waits import WaitReporter
from lmray.on_ray.workers.driver_log import relay_replica_logs
from lmray.scheduling.queue import ResourceRequest
from lmray.serve.fallbacks import keep_planned_models
from lmray.serve.first_promotion import initialize_stages
from lmray.serve.fleet.restarts import ModelRestarter
from lmray.serve.fleet.rolling_update import EndpointState, RollingUpdater
from lmray.serve.fleet.stages import PromotionListener, StageFollower
from lmray.serve.monitoring.schedule import EvaluationScheduler
from lmray.serve.prepare import check_evaluations
from lmray.store.artifacts.leases import RENEW_S
from lmray.store.audit.log import record as record_action
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import open_store

FIXED_FIELDS = ("name", "http.host", "http.port", "http.route_prefix", "http.limits.send_timeout_s")
PREPARING = "preparing"
"""The phase in which the driver fetches and checks the models."""
RESTART_TIMEOUT_S = 30.0
"""Time for the cluster to notice that a restarted driver's predecessor is dead."""
logger = get_logger(__name__)


class Service:
    """A running endpoint."""

    def __init__(
        self,
        serving: EndpointState,
        record: EndpointRecord,
        claim: Claim,
        *,
        ended: Callable[[], bool],
        phases: PhaseReporter | None = None,
    ):
        job = serving.job
        self.name = job.name
        self.url = format_url(job.http.host, job.http.port, job.http.route_prefix)
        self._record = record
        self._claim = claim
        self._relay = ExitStack()
        """Logs the replicas' messages until it is closed."""
        self._stopping = threading.Event()
        self._stop_requested = ended
        self._phases = phases or PhaseReporter(job.name)
        self._applications = ServeApplications(record, self._should_stop, self._phases)
        self._rollout = RollingUpdater(self._applications, serving, ended=self._should_stop)
        plan = partial(prepare_promotion, ended=self._should_stop)
        self._stages = StageFollower(self._rollout, self._stopping, plan=plan, listener=_Promotions(self))
        self._restarter = ModelRestarter(self._rollout, self._stopping)
        self._evaluator = EvaluationScheduler(
            lambda: self._rollout.serving.job, self._stopping, run=evaluate_unreserved, reason=describe_failure
        )
        threading.Thread(target=self._renew_lease, name="lmray-lease", daemon=True).start()
        list_waiting = partial(list_waiting_replicas, job.name)
        waits = WaitReporter(job.name, self._phases, list_waiting, self._applications.models)
        preemptor = Preemptor(job.name, waits.list_waiting, on_waits=waits.report)
        threading.Thread(target=self._preempt, args=(preemptor,), name="lmray-preemptor", daemon=True).start()

    def _preempt(self, preemptor: Preemptor) -> None:
        with preemptor.run():
            while not self._should_stop():
                self._stopping.wait(1.0)

    def _renew_lease(self) -> None:
        """On its own thread, because an update may take longer than a lease lasts."""
        while not self._stopping.wait(RENEW_S / 4):
            if self._applications.lease is not None:
                self._applications.lease.renew()

    def _abandon(self) -> None:
        """Ends this driver's part in the endpoint. Gateways that go on hold their versions themselves."""
        self._stopping.set()
        if self._applications.lease is not None:
            self._applications.lease.release()
        self._relay.close()

    def _report_serving(self) -> None:
        self._phases.set_serving(len(self._rollout.serving.list_groups()))

    def _should_stop(self) -> bool:
        # A program may disconnect and leave its endpoint running. A call to Ray would then start another Ray.
        return self._stopping.is_set() or self._stop_requested() or not ray.is_initialized()

    def _start_threads(self) -> None:
        self._stages.start()
        self._restarter.start()
        if self._rollout.serving.job.evaluations:
            self._evaluator.start()

    def _audit(self, action: str, actor: str | None = None, **details: str) -> None:
        models = [plan.model_name for plan in self._rollout.serving.plans.values()]
        store = open_store(self._record.store, retry=None)
        record_action(store, action, self.name, actor=actor, models=models, **details)

    def update(self, job: ServeJob, *, actor: str | None = None) -> None:
        """Rolling update to `job` at the same address: other models, adapters, keys, limits or autoscaling bounds.
        `actor`: who asked for it, for the audit log.

        Replicas are drained and replaced one by one, so no request is rejected. If the cluster cannot fit a surge
        replica, requests wait for the first new one. Replicas keep their CPU count unless `job` sets one, or
        changes their GPUs or `cpu_fraction`.

        Raises ConfigError if one of `FIXED_FIELDS` differs, and as `prepare_models` and `size_replicas`. Raises
        RemoteError if the new replicas do not start, after a rollback; the error says if that failed too.
        """
        self._apply(resolve_gpus(job), actor)
        self._start_threads()

    def _apply(self, job: ServeJob, actor: str | None = None) -> None:
        with self._rollout.lock:  # a promotion in the meantime would be undone
            try:
                self._plan_and_roll_out(job, actor)
            finally:
                self._report_serving()
            self._stages.forget_failures()

    def _plan_and_roll_out(self, job: ServeJob, actor: str | None) -> None:
        running = self._rollout.serving
        for field in FIXED_FIELDS:
            _check_unchanged(field, *map(attrgetter(field), (running.job, job)))
        if job.fine_tuning and not running.job.fine_tuning and get_job_api() is None:
            raise ConfigError("fine_tuning", "needs a Jobs API, which this Ray lacks", hint="restart the endpoint")
        self._phases.set_phase(PREPARING)
        initialize_stages(job, actor)
        plans = prepare_on_cluster(
            job, previous=(running.job, self._rollout.list_kept_plans()), ended=self._should_stop
        )
        log_engines(job, plans)
        check_evaluations(job, known=running.job.evaluations)
        new = EndpointState(job, plans, *size_replicas(job, _list_kept_cores(job, running)))
        for key in plans.keys() & running.plans.keys():
            if (old := running.plans[key]).digest != plans[key].digest:
                logger.info("%s: `%s` gets other weights, from %s", self.name, old.model_name, plans[key].source)
        try:
            self._rollout.update(new)
        except RemoteError:
            if not self._should_stop():
                self._audit("endpoint.rollback", f"endpoint:{self.name}")
            raise
        self._audit("endpoint.update", actor)

    def stop(self, *, actor: str | None = None) -> None:
        """Stops the endpoint after draining in-flight requests. Other applications go on."""
        if self._stopping.is_set():
            return
        self._stopping.set()
        with self._rollout.lock:
            remove_endpoint(self._record)
            self._abandon()
            self._evaluator.join(STOP_TIMEOUT_S)
            self._audit("endpoint.stop", actor)
            leave_ray_serve(self._claim)

    def __enter__(self) -> Service:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()


class _Promotions(PromotionListener):
    """Reports the promotions that a service applies."""

    def __init__(self, service: Service):
        self._service = service

    def on_begin(self, name: str, source: str) -> None:
        logger.info("%s: `%s` moves to %s", self._service.name, name, source)
        self._service._phases.set_phase(PREPARING, name)

    def on_end(self, name: str, source: str, error: Exception | None) -> None:
        service = self._service
        if service._should_stop():
            return
        service._report_serving()
        if error is None:
            logger.info("%s: `%s` is now %s", service.name, name, source)
            log_engines(service._rollout.serving.job, service._rollout.serving.plans)
            service._audit("endpoint.update", f"endpoint:{service.name}", source=source)
        elif isinstance(error, RemoteError):
            service._audit("endpoint.rollback", f"endpoint:{service.name}", source=source)

    def on_errors(self, errors: Mapping[str, str]) -> None:
        self._service._phases.set_errors(errors)


def serve(job: ServeJob, *, ended: Callable[[], bool] = lambda: False, plan: Future[Plans] | None = None) -> Service:
    """Starts `job` on the connected cluster and blocks until it is ready. An endpoint of its name that has lost its
    driver is adopted, and updated to `job`. `ended` is polled while replicas start, now and during updates. `plan`: a
    preflight that runs elsewhere; Ray Serve starts meanwhile.

    Raises as `check_address` and `prepare_models` before any replica starts, CapacityError if `min_replicas` do not fit
    or the endpoint has a driver, and RemoteError if it does not start. What ran before keeps running.
    """
    check_installed_ray()
    job = resolve_gpus(job)
    claim = Claim.of_endpoint(job.name)
    if not claim.acquire(wait_s=RESTART_TIMEOUT_S if SupervisedProcess.is_restarted() else 0.0):
        raise make_running_error(job.name)
    phases = PhaseReporter(job.name)
    service = None
    relay = ExitStack()
    try:
        relay.enter_context(relay_replica_logs(job.name, get_driver_id()))  # replicas also warn while they start
        details = inspect_ray_serve()
        record = EndpointRecord.read(job.name)
        check_address(job, details)
        if is_deployed(job.name, details) and (serving := record.read_state()) is not None:
            service = Service(serving, record, claim, ended=ended, phases=phases)
            _adopt(service, job)
        else:
            phases.set_phase(PREPARING)
            with nullcontext(plan) if plan else start_preflight(job, is_running=bool(details), ended=ended) as plans:
                if plan is None:
                    await_plans(job, plans, ended)  # only a valid job may start something on a shared cluster
                # Between the reservation and the first replicas, nothing in Ray holds what the jobs have freed.
                waiting: dict[str, ResourceRequest] = {}
                waits = WaitReporter(job.name, phases, waiting.copy, models={})
                preemptor = Preemptor(
                    job.name, waits.list_waiting, keeps_room=lambda: not has_replicas(job.name), on_waits=waits.report
                )
                with preemptor.run():
                    service = _start(job, plans, details, record, claim, phases, waiting, ended=ended)
        record.origin = sha256_json(dump(job))
        record.write()
    except BaseException:
        if service is not None:
            service._abandon()
        relay.close()
        leave_ray_serve(claim)
        raise
    service._relay = relay
    service._report_serving()
    service._start_threads()
    return service


def _list_kept_cores(job: ServeJob, running: EndpointState) -> dict[str, int]:
    """The CPUs per replica that an update to `job` keeps. The share of a CPU node would not suit a GPU, for example."""
    if job.cpu_fraction != running.job.cpu_fraction:
        return {}
    num_gpus = {key: one.resources.num_gpus for key, one in job.split().items()}
    same = [key for key, one in running.job.split().items() if one.resources.num_gpus == num_gpus.get(key)]
    return {key: running.num_cpus[key] for key in same}


def _adopt(service: Service, job: ServeJob) -> None:
    """A restarted driver keeps the updates that the endpoint has had since its job was applied."""
    try:
        service._rollout.adopt()
    except RemoteError as error:  # it needs a driver all the more
        logger.error("%s: adopted, but not all of it is running\n%s", service.name, error)
    else:
        logger.info("%s: adopted the running endpoint", service.name)
    was_applied = SupervisedProcess.is_restarted() and service._record.origin == sha256_json(dump(job))
    if not was_applied and dump(job) != dump(service._rollout.serving.job):
        service._apply(job)


def _start(
    job: ServeJob,
    plans: Future[Plans],
    details: Details,
    record: EndpointRecord,
    claim: Claim,
    phases: PhaseReporter,
    waiting: dict[str, ResourceRequest],
    *,
    ended: Callable[[], bool],
) -> Service:
    """Applications that an earlier driver has left hold their resources, and are updated. They are removed after a
    failure unless they were serving, as under another version of lmray."""
    has_leftovers = any(name in details.get("applications", {}) for name in record.applications)
    was_serving = bool(record.version) and is_deployed(job.name, details)
    sizes = size_replicas(job) if has_leftovers else await_nodes(job, ended, waiting)
    service = None
    try:
        with join_ray_serve(job):
            prepared = await_plans(job, plans, ended)
            serving = EndpointState(keep_planned_models(job, prepared), prepared, *sizes)
            log_engines(serving.job, prepared)
            first = next(iter(prepared.values()))
            for name, cause in first.unavailable:
                logger.error("%s: starts without `%s`: %s", job.name, name, cause)

            service = Service(serving, record, claim, ended=ended, phases=phases)
            if was_serving:  # its applications may have other names, and must answer until the new ones do
                service._rollout.adopt()
            else:
                service._rollout.start(needs_all=not first.is_resumed)
        _await_ready(service.url)
    except BaseException:
        if service is not None:
            service._abandon()
        if not was_serving:
            remove_endpoint(record)
        raise
    service._audit("endpoint.start")
    return service


def evaluate_unreserved(job: EvaluateJob, *, ended: Callable[[], bool]) -> Result:
    """Evaluates without reserving a CPU, so that new replicas can still start. Raises CapacityError if `job` would wait
    for a GPU and block the evaluations after it."""
    if requested := job.resources.num_gpus:
        free = int(ray.available_resources().get("GPU", 0))
        if free < requested:
            hint = "leave a GPU free of replicas, or evaluate on CPUs"
            raise CapacityError("resources.gpus_per_worker", f"{requested} requested, {free} free", hint=hint)
    from lmray.on_ray.programs.evaluate import evaluate  # imports torch

    return evaluate(job, progress=False, reserves=False, should_stop=ended)


def _await_ready(url: str) -> None:
    """Blocks until `url/ready` returns 200: the proxy learns of a new application shortly after it starts."""
    last = "none"
    deadline = time.monotonic() + READY_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(httpx.HTTPError):
            with httpx.Client(mounts=make_direct_mounts(url)) as client:
                response = client.get(f"{url}/ready", timeout=READY_TIMEOUT_S)
            if response.status_code == 200:
                return
            last = f"HTTP {response.status_code}: {response.text[:200]}"
        time.sleep(0.1)
    raise RemoteError(url, f"is not ready after {READY_TIMEOUT_S:.0f} s; last response: {last}")


def _check_unchanged(field: str, old: object, new: object) -> None:
    if old != new:
        hint = "restart the endpoint"
        raise ConfigError(field, f"cannot change from {old} to {new} while the endpoint runs", hint=hint)
