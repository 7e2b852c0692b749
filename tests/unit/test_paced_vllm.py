"""The paced stand-in for vLLM: its scheduler step by step, and its protocol through `engine: vllm`."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing, asynccontextmanager

import numpy as np
import pytest
from aiohttp.test_utils import TestClient, TestServer

from lmray.errors import RemoteError
from lmray.inference.engines.base import PoolingInputs, Request, SamplingParams
from lmray.inference.engines.vllm import Vllm
from lmray.models.loading.load import load_empty_model
from lmray.models.pooling.spec import CONFIG_KEY
from lmray.testing.paced_vllm import MAX_BATCHED_TOKENS, Pace, Scheduler, Sequence, Server, install
from lmray.testing.tiny import tiny_adapter_folder

FAST = Pace(step_s=0.001)


def step(scheduler: Scheduler) -> float:
    seconds = scheduler.begin_step()
    scheduler.end_step()
    return seconds


def test_long_prompt_is_prefilled_in_chunks_that_slow_the_running_sequences():
    scheduler = Scheduler(Pace(step_s=1.0, prefill_tokens_per_s=MAX_BATCHED_TOKENS), max_num_seqs=2)
    short = Sequence(0, max_tokens=9)
    long = Sequence(MAX_BATCHED_TOKENS * 3 // 2, max_tokens=9)
    with scheduler.submit(short, long):
        assert [step(scheduler) for _ in range(3)] == [2.0, 1.5, 1.0]
    assert (short.num_generated, long.num_generated) == (3, 2)


@pytest.mark.parametrize(("max_num_seqs", "kv_cache_tokens"), [(2, 1000), (8, 25)])
def test_sequence_joins_the_batch_when_another_leaves_room(max_num_seqs, kv_cache_tokens):
    scheduler = Scheduler(Pace(kv_cache_tokens=kv_cache_tokens), max_num_seqs)
    sequences = [Sequence(10, max_tokens) for max_tokens in (2, 9, 9, 9)]
    with scheduler.submit(*sequences):
        for _ in range(3):
            step(scheduler)
        assert [sequence.num_generated for sequence in sequences] == [2, 3, 1, 0]
        assert scheduler.num_cached_tokens == 24
    assert not scheduler.running and not scheduler.waiting


def test_stream_interval_holds_back_all_but_the_first_and_last_token():
    async def main():
        app = Server(FAST, name="base", max_num_seqs=1, max_model_len=16).make_app()
        body = {"model": "base", "prompt": [5, 6], "max_tokens": 9, "stream": True, "stream_interval": 3}
        async with TestClient(TestServer(app)) as client:
            for change, status in (({"model": "other"}, 404), ({"max_tokens": 15}, 400), ({"logprobs": 0}, 400)):
                assert (await client.post("/v1/completions", json=body | change)).status == status
            response = await client.post("/v1/completions", json=body)
            return await response.text()

    *events, last = (line.removeprefix("data: ") for line in asyncio.run(main()).split("\n\n")[:-1])
    assert [json.loads(event)["choices"][0]["text"] for event in events] == ["a", "bca", "bca", "bc"]
    assert last == "[DONE]"


@asynccontextmanager
async def closing(engine):
    try:
        yield
    finally:
        await engine.close()


def start(folder, model, pace):
    config = Vllm(python=str(install(folder / "vllm", pace)), max_batch_size=1, max_adapters=1, max_length=1024)
    return config.fit_to(model).start(model, stop_token_ids=(2,), threads=1)


def test_engine_generates_scores_aborts_and_reads_the_metrics(tmp_path, tiny_model):
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    engine = start(tmp_path, load_empty_model(tiny_model, dtype="float32"), Pace(step_s=0.01, kv_cache_tokens=1000))

    async def collect(request):
        return [event async for event in engine.submit(request)]

    async def main():
        async with aclosing(engine.submit(Request("left", (5,) * 100, SamplingParams(900)))) as events:
            await anext(events)
            await engine._fetch_metrics()
            assert engine.stats()["server"]["kv_cache_fraction"] > 0.1

        await engine.add_adapter("helper", adapter)
        for interval_s in (0.0, 0.1, float("inf")):
            events = await collect(Request("r", (5, 6), SamplingParams(4), "helper", stream_interval_s=interval_s))
            assert [event.token_id for event in events] == [67, 68, 69, 67] and events[-1].finish_reason == "length"
        await engine.remove_adapter("helper")

        [event] = await collect(Request("score", (5, 6, 7), SamplingParams(0, prompt_logprobs=0)))
        assert [token and token.token_id for token in event.prompt_logprobs] == [None, 6, 7]
        [event] = await collect(Request("decide", (5, 6, 7), SamplingParams(1, logprob_token_ids=(8, 9))))
        assert [token_id for token_id, _ in event.logprob.top] == [8, 9]
        await engine._fetch_metrics()
        metrics = engine.stats()["server"]
        assert metrics["kv_cache_fraction"] == 0 and metrics["generated_tokens"] < 900, "the first one was aborted"

    async def run():
        async with closing(engine):
            await main()

    asyncio.run(run())


def test_engine_embeds(tmp_path, tiny_model):
    model = load_empty_model(tiny_model, dtype="float32")
    setattr(model.config, CONFIG_KEY, "embed")
    engine = start(tmp_path, model, Pace(step_s=0.001, embedding_size=4))
    request = Request("r", (5, 6, 7), SamplingParams(0), pooling=PoolingInputs(((1, 1), (2, 2))))

    async def main():
        async with closing(engine):
            return [event async for event in engine.submit(request)]

    [event] = asyncio.run(main())
    assert np.frombuffer(event.outputs, np.float32).tolist() == [0.5] * 8


def test_engine_reports_a_failed_start(tmp_path, tiny_model):
    with pytest.raises(RemoteError, match="RuntimeError: no weights"):
        start(tmp_path, load_empty_model(tiny_model, dtype="float32"), Pace(start_s=0.01, start_error="no weights"))
