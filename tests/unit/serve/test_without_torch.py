"""A gateway, and a replica whose engine is another process, import no torch and do what they would do with it."""

from __future__ import annotations

import base64
import os
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
from peft import LoraConfig, get_peft_model

from lmray.config.places import cache_root
from lmray.errors import ArtifactError, RemoteError
from lmray.inference.engines.base import Placement, Request, SamplingParams, check_adapter_loaded
from lmray.job import ServeJob
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.loading.load import load_model
from lmray.models.vision.processor import NUMPY_PROCESSORS
from lmray.scheduling.resources import torch_process
from lmray.serve.plan import should_hide_torch
from lmray.serve.replica.start import prepare_launch
from lmray.store.storage.cache_use import list_in_use, mark_in_use
from lmray.store.storage.files import write_json
from lmray.testing.families import PROCESSORS, make_image_bytes, tiny_family_folder
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.pooling_models import save_model
from tests.support.serving import prepare_endpoint
from tests.unit.inference.engines import vllm_command
from tests.unit.inference.engines.families import make_image, make_inputs, make_request
from tests.unit.inference.engines.llama_server import find_llama_cpp
from tests.unit.inference.engines.vllm_server import NAME, VllmServer
from tests.unit.models.exporting.test_gguf_writer import TOKENIZER
from tests.unit.serve.stored_jobs import make_job
from tests.unit.serve.without_torch import ask_gateways, ask_launches, ask_replica, call_without_torch

pytestmark = pytest.mark.integration
CHAT = "/v1/chat/completions"
HELLO = {"messages": [{"role": "user", "content": "hi"}], "max_tokens": 1}
REQUEST = Request("r", (5, 6, 7), SamplingParams(6), adapter="a")


@contextmanager
def open_child():
    """`open_torch_process` as a process without torch has it."""
    without_torch = SimpleNamespace(modules={})
    with mock.patch.object(torch_process, "sys", without_torch), torch_process.open_torch_process() as call:
        yield call


def compare_with_new_process(function, *arguments):
    expected = function(*arguments)
    another_node = {"LMRAY_CACHE": str(cache_root() / "another-node")}
    with mock.patch.dict(os.environ, another_node), open_child() as call:
        assert call(call_without_torch, function, *arguments) == expected


def plan_model(source, engine="native", **model):
    job = ServeJob.model_validate({"name": "s", "model": {"source": str(source), **model}, "engine": engine})
    return prepare_endpoint(job, is_running=True), job.engine


@contextmanager
def serve_fake_vllm(folder, tmp_path, monkeypatch):
    """Yields the configs of the two engines that call it."""
    with listening(VllmServer(folder, ()).app()) as url:
        monkeypatch.setenv("FAKE_VLLM_UPSTREAM", url)
        monkeypatch.setenv("FAKE_VLLM_NOTES", str(tmp_path / "notes.json"))
        python = vllm_command.install(tmp_path / "environment")
        yield {"name": "vllm", "python": str(python)}, {"name": "openai", "url": url, "model": NAME}


def test_child_passes_on_its_errors_its_death_and_its_cache_entries():
    with open_child() as call:
        call(mark_in_use, cache_root() / "entry")
        with pytest.raises(ArtifactError, match="gone"):
            call(check_adapter_loaded, "gone", ())
        with pytest.raises(RemoteError, match="ValueError"):
            call(int, "x")
        with pytest.raises(RemoteError, match="status 3") as death:
            call(os._exit, 3)
    assert "memory" not in str(death.value)
    assert "entry" in list_in_use(cache_root())


def test_torch_is_not_hidden_from_a_processor_or_a_plugin_that_may_need_it():
    def describe(backend, *filters):
        return SimpleNamespace(image_backend=backend, filters=filters)

    assert should_hide_torch([describe("numpy"), describe(None)])
    assert not should_hide_torch([describe("numpy"), describe("torch")])
    assert not should_hide_torch([describe("numpy", object())])


@pytest.mark.slow
def test_sweep_page_of_the_console():
    with open_child() as call:
        call(call_without_torch, exec, "import lmray.sweep.overview")


def test_prepared_engines_start_and_load_adapters(tiny_model, tmp_path, monkeypatch):
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    with serve_fake_vllm(tiny_model, tmp_path, monkeypatch) as engines:
        launches = [prepare_launch(*plan_model(tiny_model, engine), Placement(), "float32", 1) for engine in engines]
        compare_with_new_process(ask_launches, launches, adapter, REQUEST)


@pytest.mark.slow
def test_replica_of_llama_cpp_with_a_merged_model(tmp_path):
    make_job(tmp_path, ("tuned",))
    engine = {"name": "llama_cpp", "gguf_type": "f32", "max_length": 256, "programs": find_llama_cpp()}
    job = make_job(tmp_path, (), engine=engine, adapters=[{"artifact": "tuned", "stage": "production", "merged": True}])
    plan = prepare_endpoint(job).merged["tuned"]
    compare_with_new_process(ask_replica, plan.for_engines, job.engine, tmp_path / "seed-1", REQUEST)


@pytest.mark.slow
def test_replica_of_vllm_with_images(tmp_path, monkeypatch):
    folder = tiny_family_folder(tmp_path / "llava", "llava")
    config = LoraConfig(target_modules=r".*language_model.*q_proj", init_lora_weights=False)
    get_peft_model(load_model(folder, "float32"), config).save_pretrained(tmp_path / "adapter")
    images = [make_image(1)]
    request = replace(make_request("r", make_inputs(folder, "llava", images), images=images), adapter="a")
    with serve_fake_vllm(folder, tmp_path, monkeypatch) as (vllm, _):
        compare_with_new_process(ask_replica, *plan_model(folder, vllm), tmp_path / "adapter", request)


@pytest.mark.slow  # tests/on_ray/serve/test_startup.py has a quick twin
def test_gateways_of_text_models(tmp_path):
    job = make_job(tmp_path, ("tuned",), adapters=[{"artifact": "tuned", "stage": "production", "merged": True}])
    plan = prepare_endpoint(job)
    with_merges = tiny_model_folder(tmp_path / "bpe", vocab_size=len(TOKENIZER))
    TOKENIZER.save_pretrained(with_merges)
    write_gguf(with_merges, tmp_path / "tiny.gguf", type="f32", name="tiny")
    embedder, _ = plan_model(save_model(tmp_path / "embedder", "encoder"), "pooling")
    schema = {"type": "json_schema", "json_schema": {"name": "n", "schema": {"type": "object"}}}
    cases = [
        (plan, CHAT, HELLO | {"model": "tuned"}),
        (plan, CHAT, HELLO | {"response_format": schema}),
        (plan, "/v1/decisions", {"input": "hi", "questions": [{"type": "predicate", "instructions": "Polite?"}]}),
        (embedder, "/v1/embeddings", {"input": "card fee"}),
        (plan_model(tmp_path / "tiny.gguf")[0], CHAT, HELLO),
        (plan_model(tmp_path / "tiny", add_tokens=["<new>"])[0], CHAT, HELLO),
    ]
    compare_with_new_process(ask_gateways, cases)


@pytest.mark.slow
def test_gateways_of_image_models(tmp_path):
    content = [{"type": "text", "text": "hi"}]
    for size in ((32, 32), (100, 40)):
        data = base64.b64encode(make_image_bytes(1, size)).decode()
        content.append({"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}})
    body = HELLO | {"messages": [{"role": "user", "content": content}]}

    families = {processor.settings["processor_class"]: family for family, processor in reversed(PROCESSORS.items())}
    cases = []
    for name, _ in sorted(NUMPY_PROCESSORS):
        family = families["Qwen3VLProcessor" if name.startswith("Qwen") else name]  # they have the same settings
        folder = tiny_family_folder(tmp_path / name, family)
        write_json(folder / "processor_config.json", {**PROCESSORS[family].settings, "processor_class": name})
        cases.append((plan_model(folder)[0], CHAT, body))
    compare_with_new_process(ask_gateways, cases)
