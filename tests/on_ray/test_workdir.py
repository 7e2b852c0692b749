"""Relative paths resolve in the driver's working directory on every worker."""

from __future__ import annotations

from pathlib import Path

import pytest

from lmray.api.runner.run import run
from lmray.config import Document, decode, dump
from lmray.job import KINDS
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_generate_job, tiny_job

pytestmark = pytest.mark.slow  # train/test_driver.py has a fast twin


@pytest.fixture
def train_job(tiny_model, tiny_data, tmp_path, monkeypatch):
    """A job whose model and data are relative to the current folder, in which no worker started."""
    (tmp_path / "model").symlink_to(tiny_model)
    monkeypatch.chdir(tmp_path)
    small = {"resources__cpus_per_worker": 1, "train__max_steps": 2, "output": {"artifact": "mine"}}
    return tiny_job(Path("model"), Path(tiny_data.name), tmp_path / "store", **small)


def test_training_reads_relative_paths(ray_cluster, train_job, tmp_path, monkeypatch):
    assert run(train_job).status == "succeeded"
    artifact = Artifacts(open_store(train_job.storage)).find("mine")
    assert artifact.base["source"] == str(tmp_path / "model"), "an artifact is used from elsewhere, too"


def test_sweep_evaluate_and_generate_read_relative_paths(ray_cluster, train_job, tmp_path):
    tree, targets = dump(train_job), [{"label": "base"}]
    space, search = {"adapter.r": {"choice": [2]}}, {"num_trials": 1}
    sweep = {"job": tree, "space": space, "search": search, "objectives": {"eval.loss": "min"}}
    evaluate = {name: tree[name] for name in ("model", "data", "resources")}
    evaluate |= {"targets": targets, "evaluate": {"tasks": ["loss"]}}
    generate = dump(tiny_generate_job(Path("model"), Path(train_job.data.train[0].source), tmp_path / "store"))
    generate["output"]["folder"] = "answers"
    for kind, fields in {"sweep": sweep, "evaluate": evaluate, "generate": generate}.items():
        tree = {"kind": kind, "name": f"a-{kind}", "storage": str(tmp_path / "store")}
        result = run(decode(KINDS[kind], Document(kind, fields | tree)))
        assert result.status == "succeeded", kind
    assert list((tmp_path / "answers").glob("*.jsonl"))
