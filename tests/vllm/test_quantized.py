"""Quantized results of the real llm-compressor: in plain `transformers`, in vLLM, and from the export command."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import torch
from transformers import AutoModelForCausalLM

import lmray
from lmray.config import Document, decode, dump
from lmray.job import EvaluateJob
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.planning.prepare import prepare_training
from tests.vllm.program import make_engine

pytestmark = pytest.mark.slow
PRUNE = {"name": "prune", "remaining": 0.8, "multiple_of": 64}


@pytest.fixture
def job(tmp_path):
    model = tiny_model_folder(tmp_path / "model", hidden_size=128, intermediate_size=256, head_dim=32)
    rows = write_jsonl(tmp_path / "rows.jsonl", tiny_rows())

    def make(scheme, **changes):
        output = {"artifact": "small", "quantize": scheme}
        return tiny_job(model, rows, tmp_path / "store", output=output, train__max_steps=2, **changes)

    return make


@torch.no_grad()
def measure_plain_loss(folder, job):
    model, total, count = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32), 0.0, 0
    for example in prepare_training(job).eval.examples:
        ids_1T, labels_1T = (torch.tensor(values).long()[None] for values in (example.input_ids, example.labels))
        supervised = int((labels_1T[:, 1:] >= 0).sum())
        total += float(model(ids_1T, labels=labels_1T).loss) * supervised
        count += supervised
    return total / count


@pytest.mark.parametrize(("scheme", "method"), [("fp8", "sft"), ("w8a8", "sft"), ("w4a16", PRUNE)], ids=str)
def test_transformers_gets_the_reported_loss(job, tmp_path, scheme, method):
    one = job(scheme, method=method, evaluate={"tasks": ["exact_match"], "max_new_tokens": 4})
    metrics, folder = run_here(one, tmp_path / "scratch").metrics, run_folder(one) / "quantized"
    assert metrics["eval.loss"] == pytest.approx(measure_plain_loss(folder, one), rel=2e-3)
    assert metrics["eval.loss"] != pytest.approx(metrics["train.unquantized_loss"], rel=1e-5)
    assert metrics["model.bytes"] < 0.6 * (tmp_path / "model" / "model.safetensors").stat().st_size
    assert (folder / "pruning.json").is_file() == (method is PRUNE)
    tree = {"name": "again", "storage": one.storage, "data": dump(one.data), "evaluate": {"tasks": ["loss"]}}
    tree |= {"model": {"source": "artifact:small", "dtype": "float32"}, "targets": [{"label": "small"}]}
    again = lmray.run(decode(EvaluateJob, Document("evaluation", tree)))
    assert again.metrics["eval.loss"] == pytest.approx(metrics["eval.loss"], rel=2e-3)


@pytest.mark.parametrize("scheme", ["w8a8", "w4a16"])
def test_vllm_gets_the_reported_loss(job, tmp_path, scheme):
    one = job(scheme)
    loss = run_here(one, tmp_path / "scratch").metrics["eval.loss"]
    evaluate = {"tasks": ["loss"], "engine": make_engine(max_batch_size=4, max_length=256)}
    tree = {"name": "served", "storage": one.storage, "data": dump(one.data), "evaluate": evaluate}
    tree |= {"model": {"source": "artifact:small", "dtype": "bfloat16"}, "targets": [{"label": "small"}]}
    served = lmray.run(decode(EvaluateJob, Document("evaluation", tree)))
    assert served.metrics["eval.loss"] == pytest.approx(loss, rel=0.05)


def test_the_export_command_calibrates_on_the_data_of_the_run(job, tmp_path):
    one = job(None)
    loss = run_here(one, tmp_path / "scratch").metrics["eval.loss"]
    command = [
        "artifacts",
        "export",
        "small",
        tmp_path / "out",
        "--quantize",
        "w4a16",
        "--store",
        one.storage,
        "--json",
    ]
    done = subprocess.run([sys.executable, "-m", "lmray", *command], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    facts = json.loads(done.stdout)["quantization"]
    assert facts["unquantized_loss"] == pytest.approx(loss, rel=1e-4)
    assert facts["loss"] == pytest.approx(measure_plain_loss(tmp_path / "out", one), rel=2e-3)
