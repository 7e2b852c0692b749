"""A sweep over a tiny job."""

from __future__ import annotations

import pytest

from lmray.config import Document, decode, dump
from lmray.job import SweepJob
from lmray.testing.jobs import tiny_job


@pytest.fixture
def make(tiny_model, tiny_data, tmp_path):
    def sweep(job=None, **fields):
        tree = dump(tiny_job(tiny_model, tiny_data, tmp_path / "store", output={"artifact": "関数"}, **(job or {})))
        space = {"adapter.r": {"choice": [2, 4]}, "train.learning_rate": {"loguniform": [1e-3, 1e-1]}}
        document = {"kind": "sweep", "name": "探索", "job": tree, "space": space, "objectives": {"eval.loss": "min"}}
        document |= {"storage": str(tmp_path / "store"), "scheduler": {"name": "asha", "grace_steps": 2}}
        return decode(SweepJob, Document("sweep", document | fields))

    return sweep
