"""The preflight of an endpoint with `engine: vllm` on GPUs, on a machine without one."""

from __future__ import annotations

import pytest

from lmray.config import dump
from lmray.inference.engines._vllm.defaults import GIB
from lmray.job import ServeJob
from lmray.models.loading.source import find_model
from lmray.scheduling.queue import NodeSpec
from lmray.serve.engine_choice import Availability
from lmray.serve.gpu_defaults import describe_defaults, list_possible_gpus, resolve_job
from lmray.serve.prepare import prepare_models
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder

H100 = {"gpus_per_worker": 1, "accelerator_type": "H100"}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model_folder(tmp_path_factory.mktemp("long"), max_position_embeddings=8192)


def make_job(folder, **sections) -> ServeJob:
    tree = {"name": "endpoint", "model": {"source": str(folder)}, "engine": "vllm", "resources": H100}
    return ServeJob.model_validate(tree | sections)


@pytest.mark.parametrize(
    ("resources", "types", "expected"),
    [
        (H100, ["L4", "H100"], [("H100", 79)]),
        ({"gpus_per_worker": 1}, ["H100", "L40S"], [("L40S", 44)]),
        ({"gpus_per_worker": 1}, ["A100"], [("A100", 39), ("A100", 79)]),
        ({"gpus_per_worker": 1}, ["A100", "L40S"], [("A100", 39)]),
        ({"gpus_per_worker": 1, "label_selector": {"pool": "H200"}}, ["L4", "H200"], [("H200", 139)]),
        ({"gpus_per_worker": 1}, ["H100", None], [("", 14), ("", 15)]),
        ({"gpus_per_worker": 0}, ["H100"], []),
    ],
)
def test_plan_is_for_the_smallest_gpu_that_a_replica_may_get(resources, types, expected):
    nodes = [NodeSpec(4), *(NodeSpec(8, 1, accelerator_type=name, labels={"pool": str(name)}) for name in types)]
    gpus = list_possible_gpus(make_job("unread", resources=resources), nodes)
    assert [(gpu.name, gpu.memory_bytes // GIB) for gpu in gpus[:2]] == expected


def test_gateway_and_replicas_get_the_same_sizes_and_cpus_keep_theirs(model):
    entries = [{"name": "gpu"}, {"name": "cpu", "resources": {}}]
    job = make_job(model, models=[entry | {"model": {"source": str(model)}} for entry in entries], model=None)
    plans = prepare_models(job, is_running=True)
    engines = [one.engine for one in resolve_job(job, plans).split().values()]
    assert [(one.max_batch_size, one.max_length, one.max_adapters) for one in engines] == [
        (1024, 8192, 0),
        (32, 2048, 16),
    ]
    assert [plan.max_length for plan in plans.values()] == [8192, 2048]
    assert "max_length 8192" in describe_defaults(plans["gpu"].gpu_defaults)[1][0]

    tuned = ServeJob.model_validate(dict(job) | {"fine_tuning": {"base_models": ["gpu"]}})
    updated = prepare_models(tuned, is_running=True, previous=(job, plans))
    assert resolve_job(tuned, updated).split()["gpu"].engine.max_adapters == 16
    batch_engine = updated["gpu"].fine_tuning.batch_jobs["gpu"]["engine"]
    assert (batch_engine["max_batch_size"], batch_engine["max_length"]) == (32, 8192)


def test_lora_follows_the_adapters(model, tmp_path):
    artifacts = Artifacts(open_store())
    base = {"source": str(model), "revision": None, "digest": find_model(str(model)).digest}
    for name, rank in (("small", 4), ("large", 65)):
        artifacts.register(name, tiny_adapter_folder(model, tmp_path / name, seed=1, r=rank), base=base)
    cases = [
        ({"artifact": "small", "stage": artifacts.find("small").id[:12]}, 8),
        ({"artifact": "small"}, 64),
        ({"artifact": "large"}, 128),
        ({"artifact": "s*"}, 64),
    ]
    for adapter, rank in cases:
        job = make_job(model, adapters=[adapter])
        plans = prepare_models(job, is_running=True)
        engine = resolve_job(job, plans).engine
        assert (engine.max_adapters, engine.max_lora_rank, plans[""].max_lora_rank) == (16, rank, rank), adapter


@pytest.mark.integration
def test_max_loras_holds_the_adapters_their_canaries_and_a_promotion(model, tmp_path):
    base = {"source": str(model), "revision": None, "digest": find_model(str(model)).digest}
    folder = tiny_adapter_folder(model, tmp_path / "adapter", seed=1)
    artifacts = Artifacts(open_store())
    for name in "abc":
        artifacts.promote(artifacts.register(name, folder, base=base).ref, "production")
    named = [{"artifact": name, "stage": "production", "canary": {}} for name in "abc"]
    cases = [
        ({}, 7),
        ({"resources": {}}, 7),
        ({"engine": "best_available"}, 7),
        ({"adapters": [{"artifact": "*"}]}, 16),
        ({"engine": {"name": "vllm", "max_loras": 4}}, 4),
        ({"engine": {"name": "vllm", "max_loras": 4}, "resources": {}}, 4),
    ]
    for sections, expected in cases:
        submitted = dump(make_job(model, **({"adapters": named} | sections)))
        job = ServeJob.model_validate(submitted)
        plans = prepare_models(job, is_running=True, installed={"": Availability()})
        assert resolve_job(job, plans).engine.max_loras == expected, sections
