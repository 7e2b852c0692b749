"""Jobs for 8B models, planned for GPUs that this machine does not have."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

import lmray
from lmray.job.space import with_values
from lmray.scheduling.resources.hardware import Machine
from lmray.sweep.estimate import find_largest_trial
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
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
    plan = make_plan(changed, machines=(NODE,))
    assert plan.model["parameters"] > 7e9 and plan.model["trainable_parameters"] < 2e8
    assert (plan.dtype, plan.device) == ("bfloat16", "cuda") and plan.samples > 1
    assert 15 * GIB < plan.memory_bytes["total"] < 72 * GIB


def test_the_largest_trial_of_the_sweep_fits_its_gpu(model, tmp_path):
    sweep = lmray.load(CONFIGS[0].parents[1] / "sweep" / "qwen3-8b.yaml")
    data = [{"source": str(write_jsonl(tmp_path / "rows.jsonl", tiny_rows(600)))}]
    sweep = sweep.changed({"job.model.source": str(model), "job.data.train": data, "job.data.eval.by": "topic"})
    values = find_largest_trial(sweep, (NODE,))
    plan = make_plan(with_values(sweep.job, values), machines=(NODE,))
    assert values["adapter.r"] == 64 and 15 * GIB < plan.memory_bytes["total"] < 72 * GIB
