"""A trial's cause of failure follows from the type of its error. Earlier releases' trials keep their causes."""

from __future__ import annotations

import json
from pathlib import Path

from lmray.errors import DataError, DivergenceError, OutOfMemoryError
from tests.on_ray.tune.sweeps import InProcess
from tests.unit.sweep.conftest import make  # noqa: F401  fixture

# ruff: noqa: F811


def list_causes(result):
    return {trial: group["cause"] for group in result.details["failures"] for trial in group["trials"]}


def test_causes_are_stored_beside_the_records_of_an_earlier_release(make):
    job = make(search={"name": "random", "num_trials": 7}, scheduler="none")
    trials = Path(job.storage) / "runs" / job.name / "trials"
    earlier = {
        "001": {"error": "run `trial-001`, step 3: the loss is nan", "state": "failed", "final": True},
        "002": {"error": "data: is empty", "state": "failed", "final": True},
        "003": {"error": "the model's logits are not finite", "state": "failed", "final": False},
    }
    for name, error in earlier.items():
        (trials / name).mkdir(parents=True)
        values = {"adapter.r": 2, "train.learning_rate": int(name) / 100}
        (trials / name / "trial.json").write_text(json.dumps({"values": values}))
        (trials / name / "error.json").write_text(json.dumps(error))

    # Each text suggests another cause than the error's type.
    errors = {
        "004": DivergenceError("run", "the reward has collapsed"),
        "005": DataError("diverged.jsonl:3", "the score is nan"),
        "006": OutOfMemoryError("run", "the limit is inf"),
    }
    started = set()

    def fail(engine, trial, until):
        started.add(trial)
        if trial in errors:
            raise errors[trial]

    result = InProcess(job, fail).run()

    causes = {"001": "diverged", "002": "failed", "004": "diverged", "005": "failed", "006": "oom"}
    assert list_causes(result) == causes
    assert started == {"003", "004", "005", "006", "007"}, "only the failure that was not final is retried"
    listed = json.loads((trials.parent / "sweep.json").read_text())["trials"]
    assert {trial["id"]: trial["cause"] for trial in listed} == causes | {"003": None, "007": None}

    assert json.loads((trials / "001" / "error.json").read_text()) == earlier["001"]
    stored = json.loads((trials / "004" / "error.json").read_text())
    assert stored["cause"] == "diverged"
