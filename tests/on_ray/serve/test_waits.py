"""Replicas that wait for resources: what the driver reports, and what a gateway does with their model's requests."""

from __future__ import annotations

import asyncio
import logging
import time
from types import SimpleNamespace

import httpx
import pytest

from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.protocol.failures import StarvedError
from lmray.on_ray.serve import endpoint, handles, phases, waits
from lmray.on_ray.serve.deployments import get_application_name
from lmray.on_ray.serve.handles import RoutedReplicas
from lmray.on_ray.serve.waits import LAPSE_S, QUIET_S, WaitReporter, count_starved_replicas
from lmray.scheduling.preemption import ReplicaWait
from lmray.scheduling.queue import ResourceRequest
from tests.support.serving import build_gateway_app, prepare_endpoint
from tests.unit.serve.deployments import merging_job, serving_of
from tests.unit.serve.stored_jobs import make_job

APPLICATION = "chat:faq:1234"
REASON = "waits for 1 GPU, held by job secret-1 (3 GPUs)"
STARVED = ReplicaWait(f"{REASON}; nothing can give way", is_starved=True)
EVENTS = [TokenEvent("r", 70, "length")]


class Driver:
    """The driver of the endpoint `chat`, whose clock begins so that the first starvation is posted at the real time."""

    def __init__(self) -> None:
        self.now_s = time.time() - QUIET_S
        self.actors = [f"SERVE_REPLICA::{APPLICATION}#engine#a", f"SERVE_REPLICA::{APPLICATION}.merged#engine#b"]
        self._reporter = WaitReporter(
            "chat", phases.PhaseReporter("chat"), self._list_waiting, {APPLICATION: "faq"}, clock=lambda: self.now_s
        )

    def _list_waiting(self) -> dict[str, ResourceRequest]:
        return dict.fromkeys(self.actors, ResourceRequest(1, 1))

    def poll(self, wait: ReplicaWait | None, *, after_s: float = 0.0, application: str = APPLICATION) -> None:
        self.now_s += after_s
        self._reporter.list_waiting()
        self._reporter.report({} if wait is None else {application: wait})

    def starve(self) -> None:
        self.poll(STARVED)
        self.poll(STARVED, after_s=QUIET_S)


@pytest.fixture
def reports(monkeypatch) -> list[dict]:
    published: list[dict] = []
    monkeypatch.setattr(phases, "publish_file", lambda name, report: published.append(report))
    return published


@pytest.fixture
def driver(cluster, reports) -> Driver:
    return Driver()


def test_each_change_of_a_wait_is_logged_once(driver, reports, caplog):
    caplog.set_level(logging.INFO)
    for wait in (ReplicaWait(REASON, is_starved=False), STARVED, None):
        for _ in range(3):
            driver.poll(wait, after_s=QUIET_S)

    assert [(record.levelname, record.message) for record in caplog.records] == [
        ("INFO", f"chat: faq: a replica {REASON}"),
        ("WARNING", f"chat: faq: a replica {STARVED.reason}"),
        ("INFO", "chat: faq: no longer waits for resources"),
    ]
    assert [[wait["num_starved"] for wait in report["waits"].values()] for report in reports] == [[0], [1], []]


def test_short_wait_is_not_reported(driver, reports, cluster):
    for wait in (STARVED, STARVED, None, STARVED, None):
        driver.poll(wait, after_s=QUIET_S / 2)
    assert not reports and not cluster.values


def test_gateways_learn_the_starved_replicas_but_not_the_holders(driver, cluster):
    driver.starve()
    assert count_starved_replicas(APPLICATION) == 1
    assert count_starved_replicas("chat:other:1234") == count_starved_replicas("other:faq:1234") == 0
    assert b"secret" not in b"".join(cluster.values.values())

    driver.poll(ReplicaWait(REASON, is_starved=False))
    assert count_starved_replicas(APPLICATION) == 0


def test_starvation_lapses_unless_the_driver_confirms_it(driver):
    driver.starve()
    later_s = driver.now_s + LAPSE_S + 1
    assert count_starved_replicas(APPLICATION, clock=lambda: later_s) == 0

    driver.poll(STARVED, after_s=LAPSE_S)
    assert count_starved_replicas(APPLICATION, clock=lambda: later_s) == 1


def test_endpoint_reports_the_waits_of_its_start_and_of_its_models(cluster, reports, tmp_path, monkeypatch):
    callbacks = []
    make_preemptor = endpoint.Preemptor

    def record(*arguments, on_waits, **options):
        callbacks.append(on_waits)
        return make_preemptor(*arguments, **options)

    monkeypatch.setattr(endpoint, "Preemptor", record)
    monkeypatch.setattr(waits, "QUIET_S", 0.0)
    job = merging_job(str(tmp_path))
    group = serving_of(job).list_groups()[0]
    with endpoint.serve(job):
        of_start, of_service = callbacks
        of_service({get_application_name(group): STARVED, job.name: STARVED})
        of_start({})  # both poll while the first replicas start

    found = {(wait["model"], wait["message"].split(" waits")[0]) for wait in reports[-1]["waits"].values()}
    assert found == {(group.name, "a replica"), (None, "a gateway")}


class Engines:
    """A handle, and Ray Serve's status, of a deployment whose calls wait until a replica runs."""

    app_name = APPLICATION
    deployment_name = "engine"

    def __init__(self) -> None:
        self.replica_states = {"STARTING": 1}
        self.message = ""
        self.other_applications = {"other:faq:1234": "DELETING"}
        self.queued: list[Call] = []
        self.num_reads = 0
        self.has_replica = asyncio.Event()
        self.stream = SimpleNamespace(remote=lambda request: Call(self))
        self.stats = SimpleNamespace(remote=lambda: Call(self))

    def options(self, **options) -> Engines:
        return self

    def broadcast(self, method: str):
        raise handles.DeploymentUnavailableError("engine")

    def read_status(self):
        self.num_reads += 1
        others = {name: SimpleNamespace(status=status) for name, status in self.other_applications.items()}
        return SimpleNamespace(applications={APPLICATION: SimpleNamespace(deployments={"engine": self}), **others})

    def start_replica(self) -> None:
        self.replica_states = {"RUNNING": 1, "STARTING": 1}
        self.has_replica.set()

    async def await_reads(self, count: int) -> None:
        goal = self.num_reads + count
        while self.num_reads < goal:
            await asyncio.sleep(0)


class Call:
    def __init__(self, engines: Engines):
        self._engines = engines
        engines.queued.append(self)

    def __await__(self):
        return self._engines.has_replica.wait().__await__()

    async def __aiter__(self):
        await self
        yield EVENTS

    def cancel(self) -> None:
        self._engines.queued.remove(self)


@pytest.fixture
def engines(monkeypatch) -> Engines:
    made = Engines()
    monkeypatch.setattr("ray.serve.status", made.read_status)
    monkeypatch.setattr("lmray.serve.fleet.startup.CHECK_INTERVAL_S", 0.001)
    monkeypatch.setattr("lmray.serve.fleet.single_flight.TTL_S", 0.0)
    monkeypatch.setattr("lmray.serve.fleet.single_flight.MAX_WAIT_S", 60.0)
    return made


async def collect(replicas: RoutedReplicas) -> list[TokenEvent]:
    return [event async for event in replicas.stream(Request("r", (1,), SamplingParams(max_tokens=1)))]


def test_held_and_new_requests_are_refused_until_a_replica_runs(driver, engines):
    async def main() -> None:
        replicas = RoutedReplicas(engines, refuses_when_starved=True)
        held = asyncio.create_task(collect(replicas))
        await engines.await_reads(2)
        assert not held.done()

        engines.replica_states["STOPPING"] = 1  # a replica that was given up while it waited
        driver.starve()
        for request in (held, collect(replicas)):
            with pytest.raises(StarvedError):
                await request

        engines.start_replica()  # while a further replica is still starved
        assert await collect(replicas) == EVENTS
        num_reads = engines.num_reads
        assert await collect(replicas) == EVENTS
        assert engines.num_reads == num_reads

    asyncio.run(main())


def test_one_waiting_call_stands_in_for_refused_requests_for_a_while(driver, engines, monkeypatch):
    async def refuse(replicas: RoutedReplicas) -> None:
        with pytest.raises(StarvedError):
            await collect(replicas)
        await asyncio.sleep(0)

    async def main() -> None:
        replicas = RoutedReplicas(engines, refuses_when_starved=True)
        with monkeypatch.context() as patch:
            patch.setattr(handles, "DEMAND_S", 0.0)
            await refuse(replicas)
            await replicas._demand
        with pytest.raises(StarvedError):
            await replicas.check_start()
        assert not engines.queued, "a probe is no demand"

        for _ in range(3):
            await refuse(replicas)
        assert len(engines.queued) == 1

    driver.starve()
    asyncio.run(main())


@pytest.mark.parametrize(
    ("refuses", "num_starting", "others"),
    [(False, 1, {}), (True, 2, {}), (True, 1, {"chat:faq:old": "DELETING"})],
    ids=["the default", "another replica loads", "the old version drains"],
)
def test_request_waits_for_a_starved_replica(driver, engines, refuses, num_starting, others):
    async def main() -> None:
        held = asyncio.create_task(collect(RoutedReplicas(engines, refuses_when_starved=refuses)))
        while engines.num_reads < 3 and not held.done():
            await asyncio.sleep(0)
        engines.start_replica()
        assert await held == EVENTS

    driver.starve()
    engines.replica_states = {"STARTING": num_starting}
    engines.other_applications = others
    asyncio.run(main())


def test_starved_model_answers_503_and_is_not_ready_until_its_replica_is_given_up(driver, engines, tmp_path):
    plan = prepare_endpoint(make_job(tmp_path, ("adapter-0",), **{"autoscaling.min_replicas": 0}))
    app = build_gateway_app(
        plan, RoutedReplicas(engines, refuses_when_starved=True), {}, max_length=64, max_concurrent=2
    )
    chat = {"model": "adapter-0", "messages": [{"role": "user", "content": "hi"}]}
    requests = [
        ("/v1/chat/completions", chat),
        ("/v1/chat/completions", chat | {"stream": True, "n": 2}),
        ("/v1/completions", {"model": plan.model_name, "prompt": "a"}),
        ("/v1/responses", {"model": "adapter-0", "input": "hi", "stream": True}),
    ]

    async def main() -> None:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
            for path, body in requests:
                response = await client.post(path, json=body)
                assert (response.status_code, response.headers["Retry-After"]) == (503, "30")
                assert response.json()["error"]["code"] == "unavailable"
            assert (await client.get("/ready")).status_code == 503

            engines.replica_states = {}  # so a load balancer sends the request that asks for a replica again
            assert (await client.get("/ready")).status_code == 200

    driver.starve()
    asyncio.run(main())
