"""Ray Train's controller imports nothing heavy, since the workers wait for it. No cluster needed."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import ray
from ray import cloudpickle
from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

from lmray.on_ray.private import UNUSED_TRAIN_CALLBACKS
from lmray.on_ray.train.driver import _trainer, _work
from lmray.testing.jobs import tiny_job
from lmray.train.planning.plan import make_plan
from tests.architecture.source import python

HEAVY = {"torch", "transformers", "peft", "matplotlib", "scipy", "sklearn", "lmray.job"}
CONTROLLER = """
import sys
from ray import cloudpickle
from ray.train.v2._internal.execution.controller.controller import TrainController
before = set(sys.modules)
cloudpickle.loads(open(sys.argv[1], "rb").read())
print(*sorted(set(sys.modules) - before))
"""


@pytest.mark.parametrize("workers", [2, {"min": 1, "max": 2}])
def test_controller_imports_neither_torch_nor_the_job(tiny_model, tiny_data, tmp_path, monkeypatch, workers):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", resources={"workers": workers}, sharding="ddp")
    trainer = _trainer(job, _work(job, make_plan(job)), tmp_path)
    given = {}

    def start(self, *, train_fn_ref, **arguments):
        given.update(arguments)
        return SimpleNamespace(error=None)

    monkeypatch.setattr(DataParallelTrainer, "_initialize_and_run_controller", start)
    monkeypatch.setattr(ray, "put", lambda value: None)
    trainer.fit()
    path = tmp_path / "given"
    path.write_bytes(cloudpickle.dumps(given))
    done = python(CONTROLLER, str(path))
    assert done.returncode == 0, done.stderr
    found = set(done.stdout.split())
    assert "lmray.on_ray.train.rendezvous" in found, "else this test proves nothing"
    assert ("lmray.on_ray.placement" in found) == (workers != 2), "an elastic run counts what is free"
    assert sorted(found & HEAVY) == []


def test_unused_callbacks_are_removed(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store")
    trainer = _trainer(job, _work(job, make_plan(job)), tmp_path)
    defaults, remaining = DataParallelTrainer._create_default_callbacks(trainer), trainer._create_default_callbacks()
    assert {type(callback).__name__ for callback in defaults} - {
        type(callback).__name__ for callback in remaining
    } == UNUSED_TRAIN_CALLBACKS
