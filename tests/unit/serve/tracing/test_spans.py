"""Requests through a gateway, its fleet and a replica, whose spans arrive at a collector on loopback."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import httpx
import pytest
from opentelemetry import trace

from lmray.errors import DataError, LmrayError, RemoteError
from lmray.inference.engines.base import Request
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.batching import MAX_RUNNING
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.monitoring.monitor import Monitoring
from lmray.serve.replica.live import LiveEngine
from lmray.serve.tracing import spans
from lmray.serve.tracing.spans import MAX_TRACED_ATTEMPTS
from tests.unit.serve.asgi import post
from tests.unit.serve.collector import CALLER_ID, TRACE_ID, TRACEPARENT, Span, collect_spans
from tests.unit.serve.fakes import EMBEDS, FakeBackend, FakeEmbedder
from tests.unit.serve.http.test_middleware import api_key
from tests.unit.serve.monitoring.test_monitor import Here
from tests.unit.serve.stores import FIT, FakeEngine, SmallStore, plan_of

SECRET = "zebra-7"
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": SECRET}]}
TRACED = {"traceparent": TRACEPARENT}


@pytest.fixture
def collector(monkeypatch):
    with collect_spans(monkeypatch) as collector:
        yield collector


@pytest.fixture
def small(tmp_path) -> SmallStore:
    return SmallStore(tmp_path)


@pytest.fixture
def start(collector, small, tokenizer):
    """Starts an endpoint whose engine streams as `backend` does, and gives its client. Its spans are sent when it
    stops."""

    @asynccontextmanager
    async def start(backend: FakeBackend, **settings: Any) -> AsyncIterator[Any]:
        plan = plan_of(small, "*")
        engine = FakeEngine()
        engine.submit = backend.stream
        live = LiveEngine(engine, plan)

        catalog = AdapterCatalog(small.store, plan.served, FIT, reserved="tiny")
        catalog.refresh()
        fleet = Fleet(Here(live), catalog, Canaries(small.store, "endpoint"))
        app = make_app(fleet, tokenizer, GatewaySettings("tiny", 256, **settings))
        Monitoring(fleet.replicas, plan, None, small.store).add_to(app, fleet)

        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        async with app.router.lifespan_context(app), httpx.AsyncClient(transport=transport) as client:
            client.base_url = "http://127.0.0.1"
            client.app = app
            yield client
        live.stop_tracing()

    return start


@pytest.fixture
def ask(start):
    """One request to an endpoint of its own."""

    def ask(backend: FakeBackend, body=CHAT, *, path="/v1/chat/completions", headers=TRACED, **settings):
        async def main() -> httpx.Response:
            async with start(backend, **settings) as client:
                return await client.post(path, json=body, headers=headers)

        return asyncio.run(main())

    return ask


def list_outcomes(found: list[Span]) -> list[str]:
    return [span.attributes.get("error.type") or span.attributes["lmray.finish_reason"] for span in found]


def test_a_request_continues_its_callers_trace_through_gateway_queue_and_engine(ask, collector, small, ids):
    version = small.keep("helper", stage="production").ref
    provider = trace.get_tracer_provider()
    backend = FakeBackend(ids("answer-9"))
    body = CHAT | {"model": "helper", "temperature": 0.5, "top_p": 0.75, "max_tokens": 20, "user": SECRET}
    headers = TRACED | {"tracestate": "vendor=a", "authorization": "Bearer hunter2", "x-request-id": "r-1"}
    response = ask(backend, body, headers=headers, keys=(api_key("hunter2"),)).json()

    [request], [attempt], [queue], [engine] = map(collector.find, ("chat helper", "attempt", "queue", "engine"))
    assert [span.trace_id for span in collector.find()] == [TRACE_ID] * 4
    assert (request.parent_id, attempt.parent_id) == (CALLER_ID, request.id)
    assert queue.parent_id == engine.parent_id == attempt.id
    assert backend.requests[0].traceparent == f"00-{TRACE_ID}-{engine.id}-01"
    assert request.state == "vendor=a"

    expected = {
        "http.request.method": "POST",
        "http.route": "/v1/chat/completions",
        "http.response.status_code": 200,
        "gen_ai.operation.name": "chat",
        "gen_ai.provider.name": "lmray",
        "gen_ai.request.model": "helper",
        "gen_ai.request.max_tokens": 20,
        "gen_ai.request.temperature": 0.5,
        "gen_ai.request.top_p": 0.75,
        "gen_ai.response.finish_reasons": ["stop"],
        "gen_ai.response.id": response["id"],
        "gen_ai.response.model": version,
        "gen_ai.usage.input_tokens": response["usage"]["prompt_tokens"],
        "gen_ai.usage.output_tokens": response["usage"]["completion_tokens"],
        "lmray.request_id": "r-1",
        "lmray.num_attempts": 1,
    }
    assert request.attributes == expected
    assert list_outcomes([attempt, engine]) == ["stop", "stop"]
    assert (request.resource["service.name"], engine.resource["lmray.role"]) == ("endpoint", "replica")

    sent = b"".join(collector.bodies)
    assert not [text for text in (SECRET, "answer-9", "hunter2") if text.encode() in sent]
    assert trace.get_tracer_provider() is provider


def test_the_finish_reason_is_the_clients_not_the_engines(ask, collector, ids):
    ask(FakeBackend(ids("abc"), finish_reason="length"), CHAT | {"stop": "c"})
    assert collector.find("chat")[0].attributes["gen_ai.response.finish_reasons"] == ["stop"]
    assert list_outcomes(collector.find("engine")) == ["length"]


def test_the_standard_variables_apply(ask, collector, monkeypatch):
    monkeypatch.setenv("OTEL_SERVICE_NAME", "helpdesk")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "team=a,host.name=b")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20hunter2")
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "always_on")
    ask(FakeBackend(), headers={"traceparent": f"00-{TRACE_ID}-{CALLER_ID}-00"})

    assert len(collector.find()) == 4
    assert set(collector.authorizations) == {"Bearer hunter2"}
    for span in collector.find():
        assert span.resource.items() >= {"service.name": "helpdesk", "team": "a", "host.name": "b"}.items()


def test_without_the_variables_nothing_is_sent_or_passed_on(ask, collector, monkeypatch):
    monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT")
    monkeypatch.setattr(spans, "Tracer", None)  # it would send to a default address
    backend = FakeBackend()
    assert ask(backend).status_code == 200
    assert backend.requests[0].traceparent == ""


def test_an_unsampled_trace_has_no_spans_and_says_so_to_the_engine(ask, collector):
    backend = FakeBackend()
    ask(backend, headers={"traceparent": f"00-{TRACE_ID}-{CALLER_ID}-00"})
    assert not collector.find()
    assert backend.requests[0].traceparent.split("-")[1::2] == [TRACE_ID, "00"]


def test_malformed_headers_reach_neither_spans_nor_logs(start, collector, caplog):
    parents = ["", SECRET, TRACEPARENT.upper(), f"00-{'0' * 32}-{CALLER_ID}-01", TRACEPARENT + "-" + SECRET * 1000]
    states = [SECRET, f"A={SECRET}", f"a={SECRET * 1000}", ",".join(f"k{number}=a" for number in range(40))]
    headers = [{"traceparent": parent} for parent in parents] + [TRACED | {"tracestate": state} for state in states]

    async def main():
        async with start(FakeBackend()) as client:
            for one in headers:
                assert (await client.post("/v1/chat/completions", json=CHAT, headers=one)).status_code == 200

    asyncio.run(main())
    requests = collector.find("chat")
    assert [span.parent_id for span in requests] == [""] * len(parents) + [CALLER_ID] * len(states)
    assert len({span.trace_id for span in requests}) == len(parents) + 1
    assert not any(span.state for span in requests)
    assert not [record for record in caplog.records if record.name.startswith("opentelemetry")]


def test_only_admitted_requests_to_a_model_have_spans(start, collector):
    async def main():
        async with start(FakeBackend(), keys=(api_key("all", metrics=True),)) as client:
            client.headers = TRACED | {"authorization": "Bearer all"}
            for path in ("/health", "/ready", "/metrics", "/v1/models", f"/{SECRET}"):
                await client.get(path)
            await client.post("/v1/chat/completions", json=CHAT, headers={"authorization": "Bearer wrong"})
            await client.post("/v1/chat/completions", json=CHAT | {"model": SECRET})

    asyncio.run(main())
    [request] = collector.find()
    assert (request.name, request.attributes["error.type"], request.has_failed) == ("chat", "404", False)
    assert SECRET.encode() not in b"".join(collector.bodies)


def test_the_queue_ends_where_prefill_starts(ask, collector, monkeypatch):
    now_ns = 10**18
    monkeypatch.setattr(spans.time, "time_ns", lambda: now_ns)

    class SlowBackend(FakeBackend):
        async def stream(self, request):
            nonlocal now_ns
            now_ns += 10 * 10**9
            async for event in super().stream(request):
                yield replace(event, prefill_s=2.0, held_s=1.0, num_cached_tokens=3)

    ask(SlowBackend())
    [queue], [engine] = map(collector.find, ("queue", "engine"))
    assert queue.end_ns - queue.start_ns == 7 * 10**9
    assert (engine.attributes["lmray.prefill_s"], engine.attributes["lmray.cached_tokens"]) == (2.0, 3)


def test_a_retry_is_another_attempt(ask, collector):
    class FlakyBackend(FakeBackend):
        def stream(self, request):
            self.error = None if self.requests else RemoteError("replica", SECRET)
            return super().stream(request)

    assert ask(FlakyBackend()).status_code == 200
    attempts = collector.find("attempt")
    assert list_outcomes(attempts) == ["RemoteError", "stop"]
    assert [span.parent_id for span in collector.find("queue")] == [span.id for span in attempts]
    assert not collector.find("chat")[0].has_failed


@pytest.mark.parametrize(
    ("error", "status"), [(LmrayError("a", SECRET), 500), (KeyError(SECRET), 500), (DataError("a", SECRET), 400)]
)
@pytest.mark.parametrize("stream", [False, True])
def test_an_error_is_recorded_without_its_message(ask, collector, ids, error, status, stream):
    ask(FakeBackend(ids("abc"), error=error, fails_after=2), CHAT | {"stream": stream})

    [request], [attempt], [engine] = map(collector.find, ("chat", "attempt", "engine"))
    assert (request.attributes["error.type"], request.has_failed) == (str(status), status == 500)
    assert list_outcomes([attempt, engine]) == [type(error).__name__] * 2
    assert attempt.has_failed and engine.has_failed
    assert SECRET.encode() not in b"".join(collector.bodies)


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["disconnect", "cancel"])
def test_all_spans_end_when_the_client_leaves(start, collector, is_cancelled):
    async def main():
        backend = FakeBackend()
        backend.hangs_after = 0
        gone = asyncio.Event()
        async with start(backend) as client:
            asking = asyncio.create_task(post(client.app, "/v1/chat/completions", CHAT, gone=gone))
            await backend.hanging.wait()
            if is_cancelled:
                asking.cancel()
            else:
                gone.set()
            await asyncio.wait([asking])

    asyncio.run(main())
    [request], [attempt], [_], [engine] = map(collector.find, ("chat", "attempt", "queue", "engine"))
    assert request.attributes["http.response.status_code"] == 499
    assert list_outcomes([attempt, engine]) == ["abort", "abort"]
    assert not any(span.has_failed for span in collector.find())


def test_the_spans_of_many_completions_are_bounded(ask, collector, monkeypatch):
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "always_on")  # which must not make the replica trace the others
    backend = FakeBackend()
    body = {"model": "tiny", "prompt": ["a"] * MAX_TRACED_ATTEMPTS, "n": 3}
    response = ask(backend, body, path="/v1/completions").json()

    [request] = collector.find("text_completion tiny")
    assert request.attributes["lmray.num_attempts"] == len(backend.requests) == 3 * MAX_TRACED_ATTEMPTS
    assert request.attributes["gen_ai.response.id"] == response["id"]
    assert len(collector.find()) == 1 + 3 * MAX_TRACED_ATTEMPTS
    assert sum(one.traceparent.endswith("-01") for one in backend.requests) == MAX_TRACED_ATTEMPTS


def test_joined_embedding_requests_keep_their_traces_and_share_an_engine_span(start, collector, monkeypatch):
    monkeypatch.setattr("lmray.serve.http.batching.MAX_WAIT_S", 600.0)
    trace_ids = [f"{number + 1:032x}" for number in range(MAX_RUNNING + 2)]

    class BusyEmbedder(FakeEmbedder):
        async def stream(self, request: Request):
            if request.num_joined > 1:
                self.hanging.set()
            await self.hanging.wait()
            async for event in super().stream(request):
                yield event

    async def main():
        async with start(BusyEmbedder(), pooling=EMBEDS, max_concurrent_completions=2) as client:
            body = {"model": "tiny", "input": SECRET}
            headers = [{"traceparent": f"00-{trace_id}-{CALLER_ID}-01"} for trace_id in trace_ids]
            await asyncio.gather(*(client.post("/v1/embeddings", json=body, headers=one) for one in headers))

    asyncio.run(main())
    for name in ("embeddings tiny", "attempt", "queue"):
        assert sorted(span.trace_id for span in collector.find(name)) == trace_ids
    joined = [span for span in collector.find("attempt") if span.attributes.get("lmray.num_joined") == 2]
    [engine] = [span for span in collector.find("engine") if "lmray.num_joined" in span.attributes]
    first, second = sorted(joined, key=lambda span: span.links)
    assert [first.id] == [engine.parent_id] == second.links


def test_a_hanging_collector_holds_up_neither_requests_nor_the_stop(start, collector, monkeypatch):
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "1")
    monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
    monkeypatch.setattr(spans, "FLUSH_TIMEOUT_S", 0.0)
    collector.responds.clear()

    async def main():
        async with start(FakeBackend()) as client:
            for _ in range(3):
                assert (await client.post("/v1/chat/completions", json=CHAT)).status_code == 200
                assert collector.is_called.wait(60)

    asyncio.run(main())
    flushes = [thread for thread in threading.enumerate() if thread.name == "lmray-flush-spans"]
    assert flushes and not collector.bodies

    collector.responds.set()
    for thread in flushes:  # while the collector's port is still its own
        thread.join()
