"""Misbehaving servers, aborted requests and server metrics."""

from __future__ import annotations

import asyncio
import json
import math
from contextlib import aclosing
from dataclasses import replace
from unittest.mock import Mock

import pytest
from fastapi.responses import Response

from lmray.errors import ArtifactError, CapacityError, ConfigError, DataError, LmrayError, RemoteError
from lmray.inference.engines._remote import engine as remote_engine
from lmray.inference.engines.openai import Openai
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.inference.engines.conftest import STOP
from tests.unit.inference.engines.remote import Running, Scripted, chunk, events, request, run
from tests.unit.inference.engines.vllm_server import NAME, VllmServer


def test_closing_the_generator_disconnects_and_frees_the_slot(empty):
    server = Scripted(chunk(token_ids=[70]), hangs=True)

    async def ask(engine):
        async with aclosing(engine.submit(request(name="long"))) as answer:
            first = await anext(answer)
            waiting = asyncio.ensure_future(anext(engine.submit(request(name="next"))))
            while not engine.stats()["waiting"]:
                await asyncio.sleep(0)
            during = engine.stats()
        return first, during, await waiting

    with listening(server.app()) as url:
        first, during, second = run(url, empty, ask, max_batch_size=1)
        assert (during["running"], during["waiting"]) == (1, 1)
        assert first.token_id == second.token_id == 70
        assert len(server.bodies) == 2
        assert server.left.wait(60)


def test_cancellation_while_draining_leaks_nothing(empty, adapter_folders):
    usage = 'data: {"choices": [], "usage": {"prompt_tokens": 3}}\n\n'
    server = Scripted(chunk(token_ids=[70], finish_reason="length"), usage, hangs=True)

    async def ask(engine):
        await engine.add_adapter("helper@1", adapter_folders["a"])
        came = asyncio.Event()

        async def take():
            async for _ in engine.submit(request(adapter="helper@1")):
                came.set()

        taking = asyncio.ensure_future(take())
        await came.wait()
        taking.cancel()  # while the response is being drained
        with pytest.raises(asyncio.CancelledError):
            await taking
        await asyncio.wait_for(engine.remove_adapter("helper@1"), 60)
        return engine.stats()

    with listening(server.app()) as url:
        stats = run(url, empty, ask, adapters="{name}")
    assert (stats["running"], stats["waiting"], stats["adapters"]) == (0, 0, [])


def test_close_ends_running_requests(empty):
    async def ask(engine):
        answer = engine.submit(request())
        await anext(answer)
        await engine.close()
        with pytest.raises(LmrayError, match="is closed"):
            await anext(answer)
        with pytest.raises(LmrayError, match="is closed"):
            await events(engine, request())
        with pytest.raises(LmrayError, match="is closed"):
            await engine.add_adapter("a", empty)
        return engine.stats()

    with listening(Scripted(chunk(token_ids=[70]), hangs=True).app()) as url:
        assert "is closed" in run(url, empty, ask)["failure"]


def test_duplicate_request_id_is_rejected(empty):
    async def ask(engine):
        async with aclosing(engine.submit(request())) as answer:
            await anext(answer)
            with pytest.raises(DataError, match="already running"):
                await events(engine, request())

    with listening(Scripted(chunk(token_ids=[70]), hangs=True).app()) as url:
        run(url, empty, ask)


REFUSALS = {
    400: (DataError, "rejected the request: no such field"),
    401: (RemoteError, "HTTP 401: no such field\n  hint: set `engine.api_key_file`"),
    404: (ArtifactError, "requested resource: no such field"),
    429: (CapacityError, "is overloaded: no such field"),
    500: (RemoteError, "HTTP 500: no such field"),
    503: (CapacityError, "is overloaded: no such field"),
}


@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize("status", REFUSALS)
def test_error_responses_are_translated(empty, status, streamed):
    kind, found = REFUSALS[status]
    body = json.dumps({"error": {"message": "no such field", "code": status}})
    server = Scripted(f"data: {body}\n\n") if streamed else Scripted(body, status=status)
    with listening(server.app()) as url, pytest.raises(kind) as caught:
        run(url, empty, lambda engine: events(engine, request()))
    assert found in str(caught.value)


@pytest.mark.parametrize(
    ("parts", "found"),
    [
        ((), "ended prematurely"),
        ((chunk(token_ids=[70]),), "ended prematurely"),
        ((chunk(token_ids=[70]), "data: [DONE]\n\n"), "ended prematurely"),
        ((chunk(text="hello"),), "token ids"),
        ((chunk(token_ids=[70], finish_reason="abort"),), "`abort`"),
        (("data: {\n\n",), "OpenAI's protocol"),
        (("data: {}\n\n",), "OpenAI's protocol"),
        (('data: {"choices": [7]}\n\n',), "OpenAI's protocol"),
        (('data: {"error": "gone"}\n\n',), "HTTP 500: gone"),
    ],
)
def test_malformed_responses_fail_only_their_request(empty, parts, found):
    async def ask(engine):
        with pytest.raises(RemoteError) as caught:
            await events(engine, request())
        return str(caught.value), engine.stats()

    with listening(Scripted(*parts).app()) as url:
        body, stats = run(url, empty, ask)
    assert found in body
    assert (stats["running"], stats["waiting"], stats["failure"]) == (0, 0, None)


def test_response_is_parsed_however_it_is_chunked(empty):
    text = chunk(token_ids=[70, 71], text="a\u2028b\x85c") + chunk(token_ids=[72], finish_reason="length")
    text = text.replace("\\u2028", "\u2028").replace("\\x85", "\x85")
    with listening(Scripted(*text, "data: [DONE]\n\n").app()) as url:
        found = run(url, empty, lambda engine: events(engine, request()))
    assert [(one.token_id, one.finish_reason) for one in found] == [(70, None), (71, None), (72, "length")]


def test_server_side_stop_token_is_not_emitted(empty):
    parts = chunk(token_ids=[70]), chunk(token_ids=[99], finish_reason="stop", stop_reason=99)
    with listening(Scripted(*parts).app()) as url:
        found = run(url, empty, lambda engine: events(engine, request()))
    assert [(one.token_id, one.finish_reason) for one in found] == [(70, None), (None, "stop")]


def test_unreachable_server_is_reported(empty):
    with listening(Scripted().app()) as url:
        engine = Running(url, empty).engine

    async def ask():
        async with aclosing(engine.submit(request())) as answer:
            with pytest.raises(RemoteError, match="does not respond"):
                await anext(answer)
        with pytest.raises(RemoteError, match="does not respond"):
            await engine._server.list_models()
        await engine.close()

    asyncio.run(ask())
    with pytest.raises(RemoteError, match="does not respond"):
        Running(url, empty)


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({"model": "lmray-bas"}, "has no `lmray-bas`\n  allowed: lmray-base"),
        ({"url": "127.0.0.1:1"}, "not a valid URL"),
        ({"api_key_file": "/nowhere"}, "/nowhere cannot be read"),
        ({"tokens": "text"}, "piece by piece"),
    ],
)
def test_invalid_config_is_rejected_at_start(vllm, empty, changes, found):
    config = Openai(**{"url": vllm[1], "model": NAME, **changes})
    with pytest.raises(ConfigError) as caught:
        config.start(empty, stop_token_ids=STOP, threads=1)
    assert found in str(caught.value)


def test_api_key_is_read_from_its_file(model_folder, empty, tmp_path):
    key = tmp_path / "key"
    with listening(VllmServer(model_folder, STOP, key="secret").app()) as url:
        with pytest.raises(RemoteError, match="HTTP 401: Unauthorized"):
            Running(url, empty)
        key.write_text("two words")
        with pytest.raises(ConfigError, match="does not contain a key"):
            Running(url, empty, api_key_file=str(key))
        key.write_text("secret\n")
        assert run(url, empty, lambda engine: events(engine, request()), api_key_file=str(key))


def test_server_metrics_appear_in_stats_once_fetched(vllm, empty):
    async def ask(engine):
        answer = await events(engine, request())
        assert "server" not in engine.stats()
        await engine._metrics_task
        return len(answer), engine.stats()["server"]

    num_events, found = run(vllm[1], empty, ask)
    assert found["running"] == 0.0 and found["generated_tokens"] >= num_events - 1 > 0


@pytest.mark.parametrize("page", ["no page", "# TYPE {"])
def test_server_without_metrics_adds_no_stats(empty, page):
    server = Scripted()
    app = server.app()
    app.add_api_route("/metrics", lambda: Response(page), methods=["GET"])

    async def ask(engine):
        engine.stats()
        await engine._metrics_task
        return engine.stats()

    with listening(app) as url:
        assert "server" not in run(url, empty, ask)


def test_kv_cache_usage_follows_a_running_request_and_its_end_without_further_calls(empty, monkeypatch):
    monkeypatch.setattr(remote_engine, "METRICS_AGE_S", 0.001)
    app = Scripted(chunk(token_ids=[70]), hangs=True).app()
    usage = [0.0]
    app.add_api_route("/metrics", lambda: Response(f"vllm:kv_cache_usage_perc {usage[0]}"), methods=["GET"])

    async def ask(engine):
        engine.stats()
        async with aclosing(engine.submit(request())) as answer, asyncio.timeout(60):
            await anext(answer)
            for usage[0] in (0.5, 0.75):
                while engine._metrics.get("kv_cache_fraction") != usage[0]:
                    await asyncio.sleep(0)
            during = engine.stats()["kv_cache_usage"]
            usage[0] = 0.0
        await engine._metrics_task
        return during, engine.stats()["kv_cache_usage"]

    with listening(app) as url:
        assert run(url, empty, ask) == (0.75, 0.0)


def test_metrics_of_data_parallel_engines_are_added_but_their_kv_cache_usage_is_averaged():
    page = """\
vllm:num_requests_waiting{engine="0",model_name="a} 9"} 2.0
vllm:num_requests_waiting{engine="1"} 3.0 1700000000
vllm:num_requests_waiting_by_reason{engine="0"} 50.0
# HELP vllm:kv_cache_usage_perc 1 means 100 percent usage.
vllm:kv_cache_usage_perc{engine="0"} 1.0
vllm:kv_cache_usage_perc{engine="1"} 5e-01
vllm:num_requests_running NaN
"""
    assert remote_engine.parse_metrics(page) == {"waiting": 5.0, "kv_cache_fraction": 0.75}


@pytest.mark.parametrize(("tokens", "is_sent"), [("ids", True), ("text", False)])
def test_only_vllm_is_asked_to_hold_tokens_back_once_its_pace_is_known(empty, tokens, is_sent):
    parts = chunk(token_ids=[70], text="a"), chunk(token_ids=[71, 72], text="bc", finish_reason="length")
    server = Scripted(*parts)

    async def ask(engine):
        return [await events(engine, replace(request(), stream_interval_s=one)) for one in (math.inf, math.inf, 0)]

    with listening(server.app()) as url:
        (first, *_), *_ = run(url, empty, ask, tiny_tokenizer(), tokens=tokens)
    assert ["stream_interval" in body for body in server.bodies] == [False, is_sent, False]
    assert first.prefill_s > 0


def test_a_complete_response_builds_no_error(empty, monkeypatch):
    """An error redacts its URLs when it is built, which is slow."""
    monkeypatch.delattr("lmray.inference.engines._remote.streaming.RemoteError")
    monkeypatch.setattr("lmray.inference.engines._remote.streaming.translate_error", translate := Mock())
    server = Scripted(chunk(token_ids=[70], finish_reason="length"), "data: [DONE]\n\n")
    with listening(server.app()) as url:
        [event] = run(url, empty, lambda engine: events(engine, request()))
    assert event.token_id == 70 and not translate.called
