"""An endpoint's weights and KV cache fit its GPU, or it is refused before a node starts."""

from __future__ import annotations

import asyncio

import pytest
from transformers import Qwen3Config

from lmray.errors import CapacityError
from lmray.inference.engines._native import memory
from lmray.inference.engines._vllm.defaults import Gpu
from lmray.inference.engines.native import Native
from lmray.job import ServeJob
from lmray.models.loading.load import load_empty_model, load_model
from lmray.scheduling.queue import NodeSpec
from lmray.serve.engine_choice import Availability
from lmray.serve.gpu_defaults import resolve_job
from lmray.serve.gpu_memory import fit_to_gpu
from lmray.serve.prepare import prepare_models
from lmray.testing.tiny import tiny_model_folder

pytestmark = pytest.mark.integration
GIB = 2**30
WEIGHTS_BYTES = 2 * 8_190_735_360
TOKEN_BYTES = 36 * 2 * 8 * 128 * 2


@pytest.fixture(scope="module")
def plan_8b(tmp_path_factory):
    """Plans a model of Qwen3-8B's shape, whose weights a preflight does not read, and returns its engine."""
    folder = tiny_model_folder(tmp_path_factory.mktemp("8b"))
    config = Qwen3Config(
        intermediate_size=12288, num_hidden_layers=36, num_key_value_heads=8, max_position_embeddings=131072
    )
    config.save_pretrained(folder)
    job = ServeJob.model_validate({"name": "e", "model": {"source": str(folder)}, "resources": {"gpus_per_worker": 1}})

    def plan(gpus, changes=None):
        changed = job.changed(changes or {})
        nodes = [NodeSpec(0), *(NodeSpec(8, 4, accelerator_type=gpu) for gpu in gpus)]
        installed = {"": Availability("vLLM is not installed")}
        return resolve_job(changed, prepare_models(changed, is_running=True, nodes=nodes, installed=installed)).engine

    return plan


def test_cache_is_cut_only_where_it_cannot_fit(plan_8b):
    assert 18 * GIB < WEIGHTS_BYTES + plan_8b(["L4"]).cache_tokens * TOKEN_BYTES < 20 * GIB
    assert plan_8b(["L4"], {"engine.cache_tokens": 4096}).cache_tokens == 4096
    assert plan_8b(["T4", "H100"]).cache_tokens is None
    assert plan_8b(["T4", "unknown"]).cache_tokens is None


@pytest.mark.parametrize(
    ("gpu", "changes", "facts"),
    [
        ("T4", {}, r"30\.5 GiB.*T4.*engine=vllm resources.gpus_per_worker=4"),
        ("T4", {"engine": "best_available"}, "native, since vLLM is not installed"),
        ("T4", {"engine": "vllm"}, r"15\.3 GiB.*`resources.gpus_per_worker=2`"),
        ("V100", {"engine": {"name": "vllm", "max_adapters": 0}}, r"30\.5 GiB.*0\.92"),
        ("T4", {"engine": {"name": "vllm", "arguments": ["--enforce-eager"]}}, r"15\.3 GiB"),
        ("L4", {"engine": {"name": "vllm", "arguments": ["--gpu-memory-utilization=0.5"]}}, "raise `--gpu-memory"),
        ("L4", {"engine": {"name": "vllm", "max_length": 40960}}, "one sequence of 40960"),
        ("L4", {"engine.max_length": 65536}, r"engine.max_length.*9(\.0)? GiB"),
    ],
)
def test_model_that_cannot_fit_is_refused(plan_8b, gpu, changes, facts):
    with pytest.raises(CapacityError, match=f"(?s){facts}"):
        plan_8b([gpu], changes)


def test_model_that_is_split_or_offloaded_is_accepted(plan_8b):
    assert plan_8b(["T4"], {"engine": "vllm", "resources.gpus_per_worker": 2}).name == "vllm"
    assert plan_8b(["T4"], {"engine": {"name": "vllm", "arguments": ["--cpu-offload-gb=8"]}}).name == "vllm"


@pytest.mark.parametrize("argument", ["--kv-cache-dtype=fp8", "--gpu-memory-utilization=0.99", "-q=fp8"])
def test_arguments_that_make_room_are_accepted(plan_8b, argument):
    engine = {"name": "vllm", "max_length": 40960, "arguments": [argument]}
    assert plan_8b(["L4"], {"engine": engine}).max_length == 40960


@pytest.mark.parametrize("method", ["fp8", "mxfp4"])
def test_only_vllm_keeps_weights_at_their_stored_size(tmp_path, method):
    folder = tiny_model_folder(tmp_path / "model")
    Qwen3Config().save_pretrained(folder)
    model = load_empty_model(folder)
    model.config.quantization_config = {"quant_method": method}
    job = ServeJob.model_validate({"name": "e", "model": {"source": str(folder)}, "resources": {"gpus_per_worker": 1}})
    gpu = Gpu("small", 8 * GIB)

    assert fit_to_gpu(job.changed({"engine": "vllm"}), model, gpu) is None
    with pytest.raises(CapacityError, match="its weights take"):
        fit_to_gpu(job.changed({"engine": "native"}), model, gpu)


@pytest.mark.parametrize("is_paged", [True, False])
def test_replica_cuts_its_cache_to_the_free_memory(tiny_model, monkeypatch, is_paged):
    model = load_model(tiny_model, "float32")
    if not is_paged:
        model.model.layers[0].register_forward_hook(lambda *_: None)
    config = model.config
    sequence_bytes = 64 * 2 * config.num_hidden_layers * config.num_key_value_heads * config.head_dim * 4
    monkeypatch.setattr(memory, "_read_gpu_memory", lambda device: (2 * GIB + 3 * sequence_bytes + 1, 10 * GIB))
    started = []
    make_core = Native.make_core

    def record(engine, *arguments, **options):
        started.append((engine.cache_tokens, engine.max_batch_size))
        return make_core(engine, *arguments, **options)

    monkeypatch.setattr(Native, "make_core", record)
    asyncio.run(Native(max_length=64).start(model, stop_token_ids=(), threads=1).close())
    assert started == [(3 * 64, 32) if is_paged else (None, 3)]
