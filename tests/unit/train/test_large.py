"""Jobs for 8B models, planned for GPUs that this machine does not have."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

import lmray
from lmray.api.runner.checks import check_sweep
from lmray.config import Document, decode, dump
from lmray.job import SweepJob
from lmray.job.space import with_values
from lmray.scheduling.resources.hardware import Machine
from lmray.sweep.estimate import find_largest_trial
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer
from lmray.train.choices import choose_values
from lmray.train.planning.plan import make_plan

pytestmark = pytest.mark.integration

GIB = 2**30
NODE = Machine("node", 96, 4, 900 * GIB, 80 * GIB, gpu_bfloat16=True)
CONFIGS = sorted((Path(lmray.__file__).parents[1] / "configs" / "train").glob("*-8b.yaml"))
CONFIGS = [path for path in CONFIGS if path.stem != "vision-8b"]  # another architecture: see test_large_configs.py
QWEN3_8B = {
    "architectures": ["Qwen3ForCausalLM"],
    "model_type": "qwen3",
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 40960,
    "vocab_size": 151936,
    "tie_word_embeddings": False,
    "dtype": "bfloat16",
    "eos_token_id": 2,
}
"""The Hub's `config.json`, with the EOS token of the test tokenizer."""


@pytest.fixture
def model(tmp_path) -> Path:
    """A model folder with everything that planning reads, which excludes the weights."""
    folder = tmp_path / "qwen3-8b"
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template += "{% if enable_thinking %}{% endif %}"
    tokenizer.save_pretrained(folder)
    (folder / "config.json").write_text(json.dumps(QWEN3_8B), encoding="utf-8")
    save_file({"nothing": torch.zeros(1)}, folder / "model.safetensors", metadata={"format": "pt"})
    return folder


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.stem)
def test_job_fits_the_gpus_that_it_requests(path, model, tmp_path):
    job = lmray.load(path)
    rows = tiny_rows(600)
    if job.method.data_kind == "pairs":
        rows = [{"topic": row["topic"], "prompt": "q", "chosen": row["completion"], "rejected": "no"} for row in rows]
    if job.has_episodes:
        rows = [row | {"order": 1} for row in rows]
    data = [{"source": str(write_jsonl(tmp_path / "rows.jsonl", rows))}]
    changed = job.changed({"model.source": str(model), "data.train": data, "data.eval.by": "topic"})
    plan = make_plan(choose_values(changed), machines=(NODE,))
    assert plan.model.parameters > 7e9 and plan.model.trainable_parameters < 2e8
    assert (plan.dtype, plan.device) == ("bfloat16", "cuda") and plan.samples > 1
    assert 15 * GIB < plan.memory_bytes["total"] < 72 * GIB


def test_the_largest_trial_of_the_sweep_fits_its_gpu(model, tmp_path):
    sweep = lmray.load(CONFIGS[0].parents[1] / "sweep" / "qwen3-8b.yaml")
    data = [{"source": str(write_jsonl(tmp_path / "rows.jsonl", tiny_rows(600)))}]
    sweep = sweep.changed({"job.model.source": str(model), "job.data.train": data, "job.data.eval.by": "topic"})
    values = find_largest_trial(sweep, (NODE,))
    plan = make_plan(with_values(sweep.job, values), machines=(NODE,))
    assert values["adapter.r"] == 64 and 15 * GIB < plan.memory_bytes["total"] < 72 * GIB


def test_the_largest_trial_is_found_although_its_plan_saves_memory(model, tmp_path):
    smaller = tmp_path / "smaller"
    shutil.copytree(model, smaller)
    (smaller / "config.json").write_text(json.dumps(QWEN3_8B | {"num_hidden_layers": 21}), encoding="utf-8")
    rows = [{"prompt": f"{index}", "completion": "x" * 1000, "topic": index % 6} for index in range(48)]
    changes = {"model__dtype": "auto", "data__max_length": 2048, "resources": {"gpus_per_worker": 1, "on_oom": "halve"}}
    changes |= {"train__global_batch_size": 16, "train__per_device_train_batch_size": 16}
    job = tiny_job(model, write_jsonl(tmp_path / "rows.jsonl", rows), tmp_path / "store", **changes)
    space = {"model.source": {"choice": [str(smaller), str(model)], "grid": True}}
    sweep = decode(SweepJob, Document("sweep", {"name": "bases", "job": dump(job), "space": space}))

    small, large = (make_plan(job.changed({"model.source": str(one)}), machines=(NODE,)) for one in (smaller, model))
    assert large.settings and large.memory_bytes["total"] < small.memory_bytes["total"], "this is what misleads"
    assert find_largest_trial(sweep, (NODE,)) == {"model.source": str(model)}


def test_a_head_without_gpus_compares_the_trials_for_the_clusters_gpus(tiny_model, tiny_data, tmp_path, monkeypatch):
    node = replace(NODE, flops_per_s={"float32": 1e13})
    monkeypatch.setattr("lmray.api.runner.checks.find_cluster_machines", lambda **_: (node,))
    larger = tiny_model_folder(tmp_path / "larger", num_hidden_layers=4)
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", resources__gpus_per_worker=1)
    space = {"model.source": {"choice": [str(tiny_model), str(larger)], "grid": True}}
    sweep = decode(
        SweepJob, Document("sweep", {"name": "bases", "storage": job.storage, "job": dump(job), "space": space})
    )
    assert check_sweep(sweep, cluster=True, examples=0).value["sweep"]["largest"] == {"model.source": str(larger)}
