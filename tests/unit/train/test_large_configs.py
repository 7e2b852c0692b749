"""The 8B and 70B configs, planned for the hardware that they name and for hardware that is too small.

The Hub's stand-in has each model's published dimensions, a byte tokenizer, and only the headers of its weights.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import lmray
from lmray.api.runner.checks import check_evaluate
from lmray.errors import CapacityError, ConfigError
from lmray.inference.engines._footprint import estimate_footprint
from lmray.models.kinds import get_model_kind
from lmray.models.loading.load import load_tokenizer
from lmray.scheduling.resources import disk
from lmray.scheduling.resources.hardware import Machine
from lmray.serve.gpu_defaults import resolve_job
from lmray.serve.plan import check_out
from lmray.store.storage.files import write_json
from lmray.testing.families import PROCESSORS, tiny_family_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.plan import make_plan
from lmray.train.planning.preflight import check_weights, preflight
from tests.large_models import MODELS
from tests.support.serving import prepare_endpoint
from tests.unit.models.hub import standing_in

pytestmark = pytest.mark.slow

CONFIGS, GB, GIB = Path(__file__).parents[3] / "configs", 10**9, 2**30
GPUS = {"H100": 79 * GIB, "L40S": 44 * GIB, "L4": 22 * GIB, "T4": int(14.6 * GIB)}
"""Memory as CUDA reports it, rounded down."""


def publish(hub, repo: str, config, folder: Path) -> None:
    with torch.device("meta"):
        tensors = get_model_kind(config).auto_class.from_config(config).state_dict()
    header, end, shard = {}, 0, f"{config.model_type}.safetensors"
    for name, tensor in tensors.items():
        header[name] = {"dtype": "BF16", "shape": list(tensor.shape), "data_offsets": [end, end + 2 * tensor.numel()]}
        end += 2 * tensor.numel()
    tokenizer, text = tiny_tokenizer(), json.dumps(header).encode()
    tokenizer.chat_template += "{% if enable_thinking %}{% endif %}"
    if processor := PROCESSORS.get(config.model_type):
        tokenizer = load_tokenizer(tiny_family_folder(folder.with_name("tiny"), config.model_type))
        write_json(folder / "processor_config.json", processor.settings)
        image_settings = processor.image_settings | {"patch_size": 16}
        if config.model_type == "qwen3_vl":  # the rule keeps a model's own limit if that is lower than lmray's
            image_settings["size"] = {"shortest_edge": 256**2, "longest_edge": 4096**2}
        write_json(folder / "preprocessor_config.json", image_settings)
    tokenizer.save_pretrained(folder)
    config.save_pretrained(folder)
    files = {one.name: one.read_bytes() for one in folder.iterdir()}
    index = json.dumps({"weight_map": dict.fromkeys(header, shard)}).encode()
    hub.put(repo, files | {"model.safetensors.index.json": index, shard: len(text).to_bytes(8, "little") + text})
    hub.sizes[shard] = end


@pytest.fixture(scope="module")
def load(tmp_path_factory):
    """Loads a config, with rows that fill its `max_length` and a disk of 4 TB."""
    root = tmp_path_factory.mktemp("large")
    rows = [{"prompt": f"{index:04d}", "completion": "x" * 4060} for index in range(70)]
    data = ("data.train=" + json.dumps([{"source": str(write_jsonl(root / "rows.jsonl", rows))}]), "data.eval.by=null")

    def load_config(name: str, *overrides: str):
        own = data if name.startswith("train/") else ("adapters=[]",)
        return lmray.load(CONFIGS / f"{name}.yaml", f"storage={root / 'store'}", *own, *overrides)

    with pytest.MonkeyPatch.context() as patch, standing_in(patch, root / "hub") as hub:
        patch.setenv("LMRAY_CACHE", str(root / "cache"))
        patch.setattr(disk.shutil, "disk_usage", lambda path: SimpleNamespace(total=4000 * GB, free=4000 * GB))
        for repo, config in MODELS.items():
            publish(hub, repo, config, root / config.model_type)
        yield load_config
        assert hub.downloads == []


def make_nodes(gpu: str, *, gpus: int, nodes: int = 1, memory_bytes: int = 1000 * GB) -> list[Machine]:
    facts = {"gpu_bfloat16": gpu != "T4", "libraries": ("bitsandbytes",)}
    return [Machine(f"node-{index}", 96, gpus, memory_bytes, GPUS[gpu], **facts) for index in range(nodes)]


def check(job, machines):
    return preflight(job, make_plan(job, machines=machines), machines, flops_per_s=1e15)


@pytest.mark.parametrize(
    ("name", "nodes", "gpus", "parameters", "sharding"),
    [
        ("sft-8b", 1, 1, 8_190_735_360, "single"),
        ("vision-8b", 1, 1, 8_767_123_696, "single"),
        ("qlora-70b", 1, 4, 70_553_706_496, "ddp"),
        ("qlora-70b-24gb", 1, 8, 70_553_706_496, "fsdp2"),
        ("full-70b", 4, 8, 70_553_706_496, "fsdp2"),
        ("full-30b-a3b", 2, 8, 30_532_122_624, "fsdp2"),
    ],
)
def test_a_training_config_fits_its_hardware(load, name, nodes, gpus, parameters, sharding):
    job = load(f"train/{name}")
    found = check(job, make_nodes(job.resources.accelerator_type, gpus=gpus, nodes=nodes))
    plan, added = found.plan, found.plan.model.trainable_parameters * (job.artifact_kind == "adapter")
    assert plan.model.parameters - added == parameters and plan.data.tokens_max > 4000
    assert (plan.dtype, plan.sharding["name"], found.warnings) == ("bfloat16", sharding, ())
    assert found.max_micro_batch >= job.train.per_device_train_batch_size
    assert plan.disk_bytes["download"] == 2 * parameters


@pytest.mark.parametrize(
    ("name", "gpu", "nodes", "gpus", "problem"),
    [
        ("sft-8b", "T4", 1, 1, "the weights alone"),
        ("qlora-70b", "T4", 1, 4, "at any batch size"),
        ("full-70b", "L4", 4, 8, "weights, gradients and optimizer state"),
        ("full-70b", "H100", 2, 8, "capacity for 16"),
    ],
)
def test_a_training_config_is_rejected_on_smaller_hardware(load, name, gpu, nodes, gpus, problem):
    with pytest.raises(CapacityError, match=problem):
        check(load(f"train/{name}"), make_nodes(gpu, gpus=gpus, nodes=nodes))


@pytest.mark.parametrize("name", ["grpo-8b", "raft-8b"])
def test_an_online_config_fits_one_node_with_its_rollout_workers(load, name):
    job = load(f"train/{name}", "method.rewards=[exact_match]", "data.max_length=4608")
    found = check(job, make_nodes("H100", gpus=8))
    assert job.method.engine.name == "vllm" and job.resources.workers.max + job.resources.rollout_workers == 8
    assert (found.plan.sharding["name"], found.warnings) == ("ddp", ())
    assert "answers" not in found.plan.memory_bytes, "the trainers hold no KV cache"


def test_trainers_may_be_sharded_but_a_rollout_worker_holds_the_model(load):
    changes, nodes = (
        ("method.rewards=[exact_match]", "data.max_length=4608", "sharding=fsdp2"),
        make_nodes("H100", gpus=8),
    )
    assert check(load("train/grpo-8b", *changes), nodes).plan.loading == "by part"
    large = load("train/qlora-70b").model.source
    job = load("train/grpo-8b", *changes, f"model.source={large}", "model.chat_template_kwargs={}")
    with pytest.raises(CapacityError, match=r"(?s)rollout_workers.*whole model.*gpus_per_rollout_worker=4"):
        make_plan(job, machines=nodes)

    split = job.changed({"resources.gpus_per_rollout_worker": 4, "resources.rollout_workers": 1})
    assert make_plan(split, machines=nodes).sharding["name"] == "fsdp2"
    with pytest.raises(ConfigError, match="heads"):
        make_plan(split.changed({"resources.gpus_per_rollout_worker": 3}), machines=nodes)


def test_offloaded_state_does_not_count_as_gpu_memory(load):
    assert check(load("train/full-70b", "sharding.cpu_offload=true"), make_nodes("L4", gpus=8, nodes=4))


def test_full_70b_takes_the_disk_that_its_comment_names(load, monkeypatch):
    job, nodes = load("train/full-70b", "train.max_steps=1000"), make_nodes("H100", gpus=8, nodes=4)
    plan = check(job, nodes).plan
    sizes = plan.disk_bytes
    assert plan.loading == "by part"
    assert [sizes["checkpoint"], sizes["store"]] == pytest.approx([850 * GB, 2690 * GB], rel=0.01)
    monkeypatch.setattr(disk.shutil, "disk_usage", lambda path: SimpleNamespace(total=200 * GIB, free=200 * GIB))
    with pytest.raises(CapacityError, match="for checkpoints and result"):
        check(job, nodes)


def test_a_task_that_generates_needs_an_engine_that_holds_the_model(load):
    nodes, tasks = make_nodes("H100", gpus=8, nodes=4), "evaluate.tasks=[loss, exact_match]"
    with pytest.raises(CapacityError, match=r"`exact_match` runs on one GPU(.|\n)*evaluate.engine=vllm"):
        make_plan(load("train/full-70b", tasks), machines=nodes)
    assert not check(load("train/full-70b", tasks, "evaluate.engine=vllm"), nodes).warnings


def test_host_memory_is_planned_per_node(load):
    job, small = load("train/full-70b"), make_nodes("H100", gpus=8, nodes=4, memory_bytes=200 * GB)
    plan = check(job, make_nodes("H100", gpus=8, nodes=4)).plan
    assert plan.stages_checkpoints and plan.host_bytes["checkpoint"] == pytest.approx(850 * GB / 32, rel=0.01)
    assert not check(job, small).plan.stages_checkpoints
    with pytest.raises(CapacityError, match=r"8 worker.* host memory.* optimizer"):
        check(load("train/full-70b", "sharding.cpu_offload=true"), small)
    with pytest.raises(CapacityError, match=r"host memory.* loading"):
        check(load("train/qlora-70b", "model.quantization=null", "adapter.use_dora=true", "evaluate.tasks=[]"), small)


def test_auto_shards_within_a_node_where_the_model_fits_one(load):
    changes = ("model.quantization=null", "resources.workers=16")
    hybrid = make_plan(load("train/qlora-70b", *changes), machines=make_nodes("H100", gpus=8, nodes=2))
    assert hybrid.sharding["dp_shard_size"] == 8 and "replicated across nodes" in hybrid.reasons["sharding"]
    across = make_plan(load("train/qlora-70b", *changes), machines=make_nodes("L4", gpus=8, nodes=2))
    assert (across.sharding["name"], across.sharding["dp_shard_size"]) == ("fsdp2", None)


@pytest.mark.parametrize(
    ("name", "overrides", "gpu", "gpus", "expected"),
    [
        ("qlora-70b", ["train.gradient_checkpointing=false"], "H100", 4, "train.gradient_checkpointing=true"),
        ("qlora-70b", ["sharding=ddp"], "L40S", 4, "sharding.name=fsdp2"),
        ("full-70b", ["resources.workers=8"], "H100", 8, "resources.workers=32"),
    ],
)
def test_a_job_that_does_not_fit_is_told_the_cheapest_change_that_does(load, name, overrides, gpu, gpus, expected):
    nodes = make_nodes(gpu, gpus=gpus, nodes=4, memory_bytes=500 * GB)
    try:
        (advice,) = check(load(f"train/{name}", *overrides), nodes).warnings
    except CapacityError as error:
        advice = str(error)
    settings = re.search(r"cheapest change that fits is `(.*?)`", advice)[1].split()
    assert settings == [expected]
    assert not check(load(f"train/{name}", *overrides, *settings), nodes).warnings


def estimate_replica(job, gpu: str):
    folder, nodes = check_out(prepare_endpoint(job, is_running=True)), make_nodes(gpu, gpus=8)
    return estimate_footprint(job, folder, nodes, num_seqs=job.engine.max_batch_size, num_tokens=job.engine.max_length)


@pytest.mark.parametrize(("name", "num_gpus", "small"), [("vllm-8b", 1, "T4"), ("vllm-70b", 4, "L4")])
def test_a_serving_config_fits_its_hardware_and_no_small_one(load, name, num_gpus, small):
    job = load(f"serve/{name}")
    gpu = job.resources.accelerator_type
    found = estimate_replica(job, gpu)
    assert (found.dtype, found.num_gpus) == ("bfloat16", num_gpus)
    assert found.weights_bytes + found.cache_bytes < 0.9 * GPUS[gpu]
    engine = resolve_job(job, {"": prepare_endpoint(job, is_running=True)}).engine
    assert engine.max_batch_size >= 256 and engine.max_length >= 32768
    with pytest.raises(CapacityError, match="the weights alone"):
        check_weights(estimate_replica(job, small).weights_bytes, GPUS[small])


def test_the_evaluation_of_70b_fits_four_gpus_with_vllm_only(load, tmp_path, monkeypatch):
    rows = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": f"{n}" * 3900, "completion": "x" * 64} for n in range(10)])
    data = f"data={{train: [{{source: {rows}}}], eval: {{split: 0.2, by: null}}, max_length: 4096}}"
    tasks = "evaluate.tasks=[loss, exact_match]"
    job = lmray.load(CONFIGS / "evaluate/vllm-70b.yaml", data, tasks, "targets=[{label: base}]")
    monkeypatch.setattr("lmray.api.runner.checks.find_machines", lambda **_: make_nodes("H100", gpus=8))
    report = check_evaluate(job, cluster=False, examples=0)
    assert report.value["memory_bytes"]["weights"] == 2 * 70_553_706_496 // 4 and not report.value["warnings"]
    with pytest.raises(CapacityError, match=r"the weights alone(.|\n)*evaluate.engine=vllm"):
        check_evaluate(job.changed({"evaluate.engine": None}), cluster=False, examples=0)


def test_the_plan_of_vllm_follows_dtype_and_parallelism(load):
    found = estimate_replica(load("serve/vllm-8b", "resources.gpus_per_worker=4", "engine.arguments=[-dp=2]"), "T4")
    assert (found.dtype, found.num_gpus, found.weights_bytes) == ("float16", 2, 8_190_735_360)
    assert "LoRA kernels do not support float32" in found.reason
    with pytest.raises(ConfigError, match="3 devices cannot evenly split 64 query"):
        estimate_replica(load("serve/vllm-70b", "resources.gpus_per_worker=3"), "H100")
