"""What Ray Train's controller is given imports nothing heavy: no worker starts before it has. No cluster needed."""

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
def test_the_controller_imports_neither_torch_nor_what_a_job_needs(
    tiny_model, tiny_data, tmp_path, monkeypatch, workers
):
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
    assert "lmray.on_ray.train.rendezvous" in found, "else this test says nothing"
    assert ("lmray.on_ray.placement" in found) == (workers != 2), "an elastic run counts what is free"
    assert sorted(found & HEAVY) == []


def test_no_process_is_started_for_what_no_run_uses(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store")
    trainer = _trainer(job, _work(job, make_plan(job)), tmp_path)
    made, own = DataParallelTrainer._create_default_callbacks(trainer), trainer._create_default_callbacks()
    assert {type(one).__name__ for one in made} - {type(one).__name__ for one in own} == UNUSED_TRAIN_CALLBACKS
