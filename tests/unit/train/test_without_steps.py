"""`train.max_steps: 0`: a model is pruned, validated and saved without recovery."""

from __future__ import annotations

import pytest

from lmray.errors import ConfigError
from lmray.preflight import check_training
from lmray.store.storage import files
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job
from lmray.train.validation.example_values import read_example_values

PRUNE = {"name": "prune", "remaining": 0.7, "multiple_of": 8}


def test_the_pruned_model_is_the_result(tiny_model, tiny_data, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "LARGE_BYTES", 0)
    changes = {"method": PRUNE, "train__max_steps": 0, "train__warmup_steps": 2, "output": {"artifact": "small"}}
    changes |= {"evaluate": {"tasks": ["loss", "f1"], "max_new_tokens": 2}}
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)
    report = check_training(job, cluster=None, examples=0)
    assert report.value["steps"] == 0

    result = run_here(job, tmp_path / "scratch")
    folder = run_folder(job)
    assert result.status == "succeeded" and result.artifact and result.metrics["train.steps"] == 0
    assert result.metrics["model.parameters"] < report.value["model"]["parameters"]
    assert {"eval.f1", "base.loss"} <= result.metrics.keys() and not list(folder.glob("checkpoint*"))

    # The validation of the model in memory agrees with the task's of the saved one.
    total, count = read_example_values(folder, "eval.loss").sum(axis=0)
    assert total / count == pytest.approx(result.metrics["eval.loss"], abs=1e-5)
    weights = list((folder / "model").glob("*.safetensors"))
    assert weights and all(path.stat().st_nlink > 1 for path in weights)
    assert run_here(job, tmp_path / "scratch").status == "already-done"


@pytest.mark.parametrize("method", ["sft", "atp", PRUNE | {"recovery": "masked"}])
def test_other_methods_need_steps(tiny_model, tiny_data, tmp_path, method):
    with pytest.raises(ConfigError, match=r"(?s)max_steps: 0.*hint"):
        tiny_job(tiny_model, tiny_data, tmp_path, method=method, train__max_steps=0)
