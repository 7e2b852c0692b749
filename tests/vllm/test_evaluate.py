"""An evaluation on a real vLLM reports what one on `transformers` and PEFT does."""

from __future__ import annotations

import pytest
import torch

from lmray.config import Document, decode
from lmray.inference.engines.vllm import Vllm
from lmray.job import EvaluateJob
from lmray.models.loading.opened import OpenedModel
from lmray.testing.jobs import write_jsonl
from tests.unit.evaluate.parity import assert_same_results, run
from tests.unit.evaluate.test_engine import record_starts
from tests.vllm.adapters import MODEL, save_adapter
from tests.vllm.program import make_engine

pytestmark = pytest.mark.slow

CAPITALS = {"France": "Paris", "Japan": "Tokyo", "the United States": "Washington, D.C.", "Kenya": "Nairobi"}


@pytest.mark.skipif(torch.cuda.is_available(), reason="on GPUs, vLLM does not run adapters in float32")
def test_two_adapters_and_the_base_model_on_one_server(tmp_path, monkeypatch):
    engine = make_engine(max_batch_size=4, max_length=128, max_lora_rank=16)
    rows = [
        {"prompt": f"What is the capital of {country}?", "completion": city, "choices": [city, "Rio de Janeiro"]}
        for country, city in CAPITALS.items()
    ]
    sources = [{"source": str(write_jsonl(tmp_path / "rows.jsonl", rows))}]
    retention = {"name": "retention", "max_length": 64, "max_sequences": 2}
    tree = {
        "kind": "evaluate",
        "name": "plain",
        "model": {"source": MODEL, "dtype": "float32"},
        "data": {"train": sources, "eval": {"sources": sources}, "max_length": 128},
        "targets": [
            {"label": "a", "adapter": str(save_adapter(tmp_path / "a", seed=1, r=4))},
            {"label": "base"},
            {"label": "b", "adapter": str(save_adapter(tmp_path / "b", seed=2, r=12))},
        ],
        "evaluate": {"tasks": ["loss", "f1", "multiple_choice", retention], "max_new_tokens": 8},
    }
    job = decode(EvaluateJob, Document("test", tree))
    expected = run(job, tmp_path)
    starts = record_starts(monkeypatch, Vllm)
    monkeypatch.delattr(OpenedModel, "load_weights")
    found = run(job.changed({"name": "vllm", "evaluate.engine": engine}), tmp_path)
    assert_same_results(found, expected)
    assert starts == ["meta"]
