"""Load shedding, with clocks that the tests set."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future

import httpx
import pytest

from lmray.errors import CapacityError
from lmray.serve.fleet.request_queue import QueueFullError
from lmray.serve.http import intake, overload
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.http.overload import MAX_THREAD_WAIT_S, PROBE_INTERVAL_S, LoadShedder
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import EMBEDS, FakeBackend, FakeEmbedder
from tests.unit.serve.servers import key


class Machine:
    """A shedder and its clocks."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.cpu_s = 0.0
        self.shedder = LoadShedder(clock=lambda: self.now_s, cpu_clock=lambda: self.cpu_s)

    def run(self, *, lag_s: float, cores: float, num_probes: int) -> bool:
        """Probes that are each `lag_s` late, while the process uses `cores`. Returns whether it is behind then."""
        for _ in range(num_probes):
            self.now_s += PROBE_INTERVAL_S + lag_s
            self.cpu_s += (PROBE_INTERVAL_S + lag_s) * cores
            self.shedder.probe()
        return self.shedder.is_behind


@pytest.mark.parametrize(
    ("lag_s", "cores", "num_probes", "is_behind"),
    [
        pytest.param(0.1, 1.0, 15, True, id="a lasting backlog"),
        pytest.param(0.3, 0.33, 15, True, id="a lasting backlog on a third of a core"),
        pytest.param(0.1, 1.0, 5, False, id="a burst"),
        pytest.param(30.0, 1.0, 2, False, id="long pauses"),
        pytest.param(0.01, 1.0, 100, False, id="busy but keeping up"),
        pytest.param(0.02, 4.0, 100, False, id="busy threads"),
        pytest.param(0.5, 0.02, 100, False, id="other processes have the cores"),
    ],
)
def test_only_a_lasting_backlog_of_its_own_work_counts(lag_s, cores, num_probes, is_behind):
    assert Machine().run(lag_s=lag_s, cores=cores, num_probes=num_probes) is is_behind


def test_occasional_pauses_do_not_add_up():
    machine = Machine()
    for _ in range(50):
        assert not machine.run(lag_s=1.0, cores=1.0, num_probes=1)
        machine.run(lag_s=0.0, cores=0.5, num_probes=5)


def test_recovery_is_quick_after_a_long_overload_but_takes_more_than_one_probe():
    machine = Machine()
    machine.run(lag_s=0.2, cores=1.0, num_probes=1000)
    assert machine.run(lag_s=0.0, cores=1.0, num_probes=1)
    assert not machine.run(lag_s=0.0, cores=1.0, num_probes=5)


def test_first_check_starts_probes_that_repeat(monkeypatch):
    monkeypatch.setattr(overload, "PROBE_INTERVAL_S", 0.0)
    shedder = LoadShedder()

    async def main() -> None:
        probes = asyncio.Semaphore(0)
        monkeypatch.setattr(shedder, "probe", probes.release)
        shedder.check_loop()
        for _ in range(3):
            await asyncio.wait_for(probes.acquire(), 60)

    asyncio.run(main())
    asyncio.run(main())  # also on another loop


def test_threads_are_behind_while_old_work_has_not_started():
    machine = Machine()
    running = Future()
    waiting = Future()
    running.set_running_or_notify_cancel()
    machine.shedder.track_work(running)
    machine.shedder.track_work(waiting)
    machine.shedder.check_threads()

    machine.now_s += MAX_THREAD_WAIT_S + 1
    with pytest.raises(CapacityError):
        machine.shedder.check_threads()
    waiting.cancel()
    machine.shedder.check_threads()


def test_gateway_that_is_behind_refuses_inference_unread_and_uncharged(tokenizer, ids, monkeypatch):
    machine = Machine()
    monkeypatch.setattr(intake, "LoadShedder", lambda: machine.shedder)
    monkeypatch.setattr(machine.shedder, "_schedule_probe", lambda loop: None)
    keys = (key("one", requests_per_minute=1, metrics=True),)
    app = make_app(FakeBackend(ids("x")), tokenizer, GatewaySettings("tiny", MAX_LENGTH, keys=keys, sheds_load=True))

    async def unread():
        raise AssertionError("the body was read")
        yield b""

    async def main() -> None:
        transport = httpx.ASGITransport(app)
        headers = {"Authorization": "Bearer one"}
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1", headers=headers) as client:
            machine.run(lag_s=0.2, cores=1.0, num_probes=20)
            for route in ("completions", "chat/completions", "responses", "embeddings", "rerank"):
                refused = await client.post(f"/v1/{route}", content=unread())
                assert (refused.status_code, refused.headers["retry-after"]) == (429, "1"), route
                assert refused.json()["error"]["code"] == "overloaded"
            for path in ("/health", "/ready", "/v1/models"):
                assert (await client.get(path)).status_code == 200, path
            metrics = (await client.get("/metrics")).text
            assert 'path="/v1/completions",status="429"} 1.0' in metrics
            assert "lmray_serve_shed_requests_total 5.0" in metrics

            machine.run(lag_s=0.0, cores=0.1, num_probes=10)
            assert (await client.post("/v1/completions", json={"model": "tiny", "prompt": "x"})).status_code == 200

    asyncio.run(main())


def test_threads_that_are_behind_refuse_long_bodies_but_no_finished_work(tokenizer, monkeypatch):
    machine = Machine()
    monkeypatch.setattr(intake, "LoadShedder", lambda: machine.shedder)
    monkeypatch.setattr(machine.shedder, "_schedule_probe", lambda loop: None)
    machine.shedder.track_work(Future())
    machine.now_s += MAX_THREAD_WAIT_S + 1
    backend = FakeEmbedder()
    backend.dimensions = intake.MAX_INLINE_SIZE + 1  # so that it is rendered on a thread
    app = make_app(backend, tokenizer, GatewaySettings("tiny", MAX_LENGTH, pooling=EMBEDS, sheds_load=True))

    async def main() -> None:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
            for route in ("embeddings", "responses"):
                refused = await client.post(f"/v1/{route}", json={"model": "tiny", "input": "a" * 3000})
                assert (refused.status_code, backend.requests) == (429, []), route
            assert (await client.post("/v1/embeddings", json={"model": "tiny", "input": "a"})).status_code == 200

    asyncio.run(main())


def test_full_queue_says_when_it_has_room_again(chat):
    response = chat(FakeBackend(error=QueueFullError(wait_s=13.5, max_wait_s=10.0)))
    assert (response.status_code, response.headers["retry-after"]) == (429, "4")
