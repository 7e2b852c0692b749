"""The engine `llama_cpp` against the real server, beyond the engines' contract: it must behave as `native` does."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.config.places import cache_root
from lmray.errors import ArtifactError, DataError, LmrayError, RemoteError
from lmray.inference.engines._native.grammar import json_grammar
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.engines.llama_cpp import LlamaCpp
from lmray.inference.engines.native import Native
from lmray.inference.protocol.messages import Function
from lmray.inference.protocol.tools_tagged import HermesToolFormat
from lmray.models.loading.load import load_empty_model, load_model, load_tokenizer
from lmray.testing.waiting import wait_until
from tests.unit.inference.engines.conftest import NUM_NEW, STOP
from tests.unit.inference.engines.llama_server import find_llama_cpp, list_servers

SCHEMA = {
    "type": "object",
    "properties": {"city": {"enum": ["東京", "Köln"]}, "ok": {"type": "boolean"}},
    "required": ["city", "ok"],
    "additionalProperties": False,
}
ENDLESS = SamplingParams(900, logit_bias=((STOP[0], -100.0),))


def start(folder: Path, **fields: Any):
    config = LlamaCpp(
        **{"gguf_type": "f32", "max_length": 1024, "max_batch_size": 2, **fields}, programs=find_llama_cpp()
    )
    model, tokenizer = load_empty_model(folder), load_tokenizer(folder)
    return config.start(model, stop_token_ids=STOP, threads=1, tokenizer=tokenizer)


def run(folder: Path, use, **fields: Any):
    """`use(engine)` on a new engine, which must leave no process and no adapter file."""
    before = list_servers()

    async def main():
        engine = start(folder, **fields)
        try:
            return await use(engine)
        finally:
            await engine.close()

    result = asyncio.run(main())
    assert list_servers() == before
    assert not list((cache_root() / "gguf-adapters").iterdir())
    return result


async def collect(engine, prompt, sampling: SamplingParams, adapter=None, **fields) -> list[TokenEvent]:
    return [event async for event in engine.submit(Request(fields.pop("id", "r"), prompt, sampling, adapter, **fields))]


def ids_of(events) -> list[int]:
    return [event.token_id for event in events if event.token_id is not None]


@pytest.fixture(scope="module")
def ask(model_folder, adapter_folders):
    """Gives the events of a request with adapter `a`, from `llama_cpp` and from `native`."""

    async def start_both():
        ours, model = start(model_folder), load_model(model_folder, "float32")
        native = Native(max_length=1024).start(
            model, stop_token_ids=STOP, threads=1, tokenizer=load_tokenizer(model_folder)
        )
        for engine in (ours, native):
            await engine.add_adapter("a", adapter_folders["a"])
        return ours, native

    with asyncio.Runner() as runner:
        engines = runner.run(start_both())
        yield lambda prompt, sampling: [runner.run(collect(engine, prompt, sampling, "a")) for engine in engines]
        for engine in engines:
            runner.run(engine.close())


SAMPLINGS = {
    "bias": SamplingParams(NUM_NEW, logit_bias=((7, 3.0), (100, -5.0))),
    "stop": SamplingParams(NUM_NEW, logit_bias=((STOP[0], 100.0),)),
    "repetition": SamplingParams(NUM_NEW, repetition_penalty=1.8),
    "frequency and presence": SamplingParams(
        NUM_NEW, frequency_penalty=0.7, presence_penalty=0.9, logit_bias=((7, 4.0),)
    ),
    "top_k": SamplingParams(NUM_NEW, temperature=2.0, top_k=1),
    "top_p": SamplingParams(NUM_NEW, temperature=2.0, top_p=1e-4),
    "min_p": SamplingParams(NUM_NEW, temperature=2.0, min_p=1.0),
    "prefill only": SamplingParams(0),
}


@pytest.mark.parametrize("name", SAMPLINGS)
def test_deterministic_sampling_equals_native(ask, prompts, name):
    ours, native = ask(prompts[3], SAMPLINGS[name])
    assert ours == native


@pytest.mark.parametrize("num_top", [0, 3])
def test_logprobs_equal_native(ask, prompts, num_top):
    sampling = SamplingParams(6, logprobs=num_top, prompt_logprobs=num_top, logit_bias=((7, 3.0),))
    ours, native = (
        [*events[0].prompt_logprobs, *(one.logprob for one in events)] for events in ask(prompts[0], sampling)
    )
    assert ours[0] is None and len(ours) == len(prompts[0]) + 6
    for one, other in zip(ours[1:], native[1:], strict=True):
        assert (one.token_id, one.logprob) == (other.token_id, pytest.approx(other.logprob, abs=1e-3))
        assert dict(one.top) == pytest.approx(dict(other.top), abs=1e-3)


@pytest.mark.parametrize("penalty", [0.0, 0.1], ids=["streaming", "stepwise"])
def test_seed_decides_the_sample(ask, prompts, penalty):
    sampling = SamplingParams(8, temperature=1.5, presence_penalty=penalty)
    seeds = (-1, -1, 2**32 - 1, 2**32 - 1, None, None)
    samples = [tuple(ids_of(ask(prompts[0], replace(sampling, seed=seed))[0])) for seed in seeds]
    assert samples[0] == samples[1] and samples[2] == samples[3] and len(set(samples)) == 4


def test_schemas_and_tool_calls_equal_native(ask, prompts, model_folder):
    pytest.importorskip("llguidance")
    call = HermesToolFormat().make_grammar([Function(name="f", parameters=SCHEMA)], required=True, several=False)
    texts = []
    for grammar in (json_grammar(SCHEMA), call):
        ours, native = ask(prompts[1], SamplingParams(300, grammar=grammar))
        assert ours == native and ours[-1].finish_reason == "stop"
        texts.append(load_tokenizer(model_folder).decode(ids_of(ours)))
    assert json.loads(texts[0])["city"] in ("東京", "Köln") and texts[1].startswith("<tool_call>")
    with pytest.raises(DataError, match="cannot be enforced"):
        ask(prompts[1], SamplingParams(4, grammar="nonsense"))


@pytest.mark.slow
def test_completion_ends_at_max_length(ask):
    ours, native = ask((5,) * 1021, ENDLESS)
    assert ours == native and len(ours) == 3


def test_adapters_arrive_and_leave_while_a_request_runs(model_folder, adapter_folders, prompts, expected):
    async def use(engine):
        await engine.add_adapter("old", adapter_folders["a"])
        whole = ids_of(await collect(engine, prompts[0], ENDLESS, "old"))
        (server,) = [one for one in list_servers() if one not in others and "--lora" in one.cmdline()]
        server.suspend()  # so that the request outlasts the changes
        running = asyncio.create_task(collect(engine, prompts[0], ENDLESS, "old", id="running"))
        await asyncio.gather(*(engine.add_adapter(name, folder) for name, folder in adapter_folders.items()))
        removal = asyncio.create_task(engine.remove_adapter("old"))
        later = [collect(engine, prompts[1], SamplingParams(NUM_NEW), name, id=str(name)) for name in expected]
        assert engine.stats()["running"] == 1
        server.resume()
        assert [ids_of(events) for events in await asyncio.gather(*later)] == [one[1] for one in expected.values()]
        assert ids_of(await running) == whole
        await removal
        await asyncio.to_thread(wait_until, lambda: len(list_servers()) == len(others) + 1, "the old server's exit")
        with pytest.raises(ArtifactError):
            await engine.add_adapter("model", model_folder)

    others = list_servers()
    run(model_folder, use)


def test_kv_cache_is_reused_only_with_the_same_adapter_and_salt(model_folder, adapter_folders, prompts, monkeypatch):
    async def use(engine):
        await engine.add_adapter("a", adapter_folders["a"])
        client, num_prefilled = engine._server.client, []
        stream_events = client.stream_events

        async def record(body, path, **options):
            assert options == {"traceparent": "trace"}
            async for response in stream_events({**body, "response_fields": []}, path, **options):
                num_prefilled.append(response["timings"]["prompt_n"])
                yield response

        monkeypatch.setattr(client, "stream_events", record)
        for adapter, salt in (("a", "x"), ("a", "x"), ("a", "y"), (None, "y"), (None, "y")):
            sampling = SamplingParams(1, presence_penalty=0.1)
            await collect(engine, prompts[3], sampling, adapter, cache_salt=salt, traceparent="trace")
        return num_prefilled

    assert run(model_folder, use, max_batch_size=1) == [40, 1, 40, 40, 1]


def test_canceled_request_frees_its_slot_and_a_dead_server_is_named(model_folder, prompts, expected):
    async def use(engine):
        async with aclosing(engine.submit(Request("r", prompts[0], ENDLESS))) as events:
            await anext(events)
        assert engine.stats()["running"] == 0
        assert ids_of(await collect(engine, prompts[0], SamplingParams(NUM_NEW))) == expected[None][0]
        (server,) = [one for one in list_servers() if one not in others]
        assert server.environ()["LLAMA_API_KEY"] not in " ".join(server.cmdline())
        assert httpx.post(f"{engine._url}/completion", json={"prompt": [5]}, trust_env=False).status_code == 401
        with pytest.raises(RemoteError, match=r"(?s)`llama-server` died.*exited with code 137"):
            async for _ in engine.submit(Request("r", prompts[0], replace(ENDLESS, presence_penalty=0.1))):
                server.kill() if server.is_running() else None
        assert "code 137" in engine.stats()["failure"]

    others = list_servers()
    run(model_folder, use, max_batch_size=1)


@pytest.mark.slow
def test_closing_while_an_adapter_loads_leaves_nothing(model_folder, adapter_folders):
    async def use(engine):
        canceled, adding = (asyncio.create_task(engine.add_adapter(*one)) for one in adapter_folders.items())
        while not engine._changing.locked():
            await asyncio.wait({adding}, timeout=0.001)
        canceled.cancel()
        await engine.close()
        with pytest.raises(LmrayError, match="is closed"):
            await adding

    run(model_folder, use)


def test_server_that_does_not_start_shows_its_log(model_folder):
    with pytest.raises(RemoteError, match=r"(?s)did not start.*--no-such-option"):
        start(model_folder, arguments=("--no-such-option",))


@pytest.mark.parametrize("type", ["q8_0", "q4_k_m"])
@pytest.mark.slow
def test_quantized_model_runs_an_adapter_from_an_odd_path(
    model_folder, adapter_folders, prompts, type, tmp_path, monkeypatch
):
    async def use(engine):
        await engine.add_adapter("a", adapter_folders["a"])
        return [ids_of(await collect(engine, prompts[0], replace(ENDLESS, max_tokens=8), name)) for name in (None, "a")]

    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / 'a, "b" 名'))
    base, adapted = run(model_folder, use, gguf_type=type)
    assert len(base) == 8 and base != adapted


@pytest.mark.slow
def test_server_exits_when_its_parent_is_killed(model_folder):
    code = f"from {__name__} import *; engine = start(Path(sys.argv[1])); print(flush=True); sys.stdin.read()"
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    find_llama_cpp()
    with subprocess.Popen([sys.executable, "-c", code, model_folder], **pipes) as parent:
        assert parent.stdout is not None and parent.stdout.readline()
        (server,) = list_servers(psutil.Process(parent.pid))
        parent.kill()
    wait_until(lambda: not server.is_running(), "the server's exit")


@pytest.mark.slow
@pytest.mark.parametrize("model_type", ["mistral", "qwen2", "qwen3"])
def test_other_architectures_equal_native(model_type, model_folder, prompts, tmp_path):
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 4, "num_key_value_heads": 2}
    head_dim = 8 if model_type == "qwen2" else 16  # the others also with heads that are wider than the model
    config = AutoConfig.for_model(model_type, **sizes, head_dim=head_dim, num_hidden_layers=2, vocab_size=264)
    torch.manual_seed(0)
    model, folder = AutoModelForCausalLM.from_config(config), shutil.copytree(model_folder, tmp_path / "model")
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, mean=float(parameter.mean() > 0.9), std=0.3)
    model.save_pretrained(folder)
    patterns: Any = {"rank_pattern": {"k_proj": 2}, "alpha_pattern": {"up_proj": 3}, "use_rslora": True}
    lora = LoraConfig(
        r=4, target_modules=["q_proj", "k_proj", "up_proj", "lm_head"], init_lora_weights=False, **patterns
    )
    adapted: Any = get_peft_model(model, lora)
    adapted.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)

    async def use(engine):
        await engine.add_adapter("a", tmp_path / "adapter")
        return (await collect(engine, prompts[1], SamplingParams(0, prompt_logprobs=0), "a"))[0].prompt_logprobs[1:]

    logprobs = adapted.eval()(torch.tensor([prompts[1]])).logits[0].log_softmax(-1)
    wanted = [logprobs[index, token].item() for index, token in enumerate(prompts[1][1:])]
    assert [one.logprob for one in run(folder, use)] == pytest.approx(wanted, abs=1e-3)
