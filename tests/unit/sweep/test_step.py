"""One step of a trial records why its training failed."""

from __future__ import annotations

import pytest

from lmray.errors import DivergenceError
from lmray.job import SweepJob
from lmray.sweep.record import open_trial, read_trial
from lmray.sweep.step import advance_trial
from lmray.sweep.trials import TrialStore


class WorkerGroupError(RuntimeError):
    """Holds the workers' errors as Ray Train's error does."""

    def __init__(self, worker_failures: dict[int, Exception]):
        super().__init__("Training failed due to worker errors")
        self.worker_failures = worker_failures


def test_a_divergence_is_found_in_the_error_of_a_worker_group(tmp_path):
    training = {"name": "trial", "model": {"source": "model"}, "data": {"train": [{"source": "rows.jsonl"}]}}
    sweep = {"name": "sweep", "job": training, "space": {"adapter.r": {"choice": [2, 4]}}, "scheduler": "none"}
    job = SweepJob.model_validate(sweep | {"storage": str(tmp_path)})
    folder = TrialStore(job).get_storage("001").folder
    open_trial(folder, {"adapter.r": 2})

    def train(job, place, until):
        raise WorkerGroupError({1: DivergenceError("task `decision`", "the model's logits are not finite")})

    with pytest.raises(WorkerGroupError):
        advance_trial(job, "001", 0, train)

    assert read_trial(folder).cause == "diverged"
