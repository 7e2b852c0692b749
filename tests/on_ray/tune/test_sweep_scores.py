"""Tune's scheduler stops trials by a task's score, with real training."""

from __future__ import annotations

from pathlib import Path

import pytest

from lmray.job import SweepJob
from lmray.programs import open_local_context, run_program
from lmray.store.storage.store import run_folder
from lmray.sweep.record import read_trials
from lmray.testing.jobs import tiny_job, write_jsonl
from tests.on_ray.tune.sweeps import InProcess

TEAMS = ("card arrival", "card lost", "payroll")
MAPPING = {"name": "decision", "input": "ticket", "label": "team", "instructions": "Team?", "choices": TEAMS}


class Training(InProcess):
    def _train(self, job, place, until):
        self.before(self, Path(place).name, until)
        with open_local_context(job, place, has_report=False) as context:
            run_program(job, context, until=until)


@pytest.mark.integration
@pytest.mark.parametrize("metric", ["eval.accuracy", pytest.param("eval.log_loss", marks=pytest.mark.slow)])
def test_a_trial_that_learns_nothing_stops_at_the_first_rung_after_a_resume(tiny_model, tmp_path, metric):
    rows = [{"ticket": f"{index} " + "xyz"[index % 3] * 12, "team": TEAMS[index % 3]} for index in range(48)]
    data = write_jsonl(tmp_path / "tickets.jsonl", rows)
    source = {"source": str(data), "mapping": MAPPING | {"list_choices": False}}
    changes = {
        "data": {"train": [source], "eval": {"split": 0.3, "by": None}},
        "train": {"max_steps": 30, "save_steps": 30, "learning_rate": 0.02, "metric_for_best_model": metric},
        "evaluate": {"tasks": ["decision"]},
    }
    job = tiny_job(tiny_model, data, tmp_path / "store").changed(changes)
    fields = {"name": "rates", "storage": job.storage, "job": job, "max_concurrent_trials": 1}
    fields |= {"space": {"train.learning_rate": {"choice": [0.02, 1e-7]}}, "scheduler": {"grace_steps": 24}}
    sweep = SweepJob.model_validate(fields)

    def kill(engine, trial, until):
        if trial == "002":
            raise SystemExit

    with pytest.raises(SystemExit):
        Training(sweep, kill).run()
    result = Training(sweep).run()

    good, idle = read_trials(run_folder(sweep))
    assert (good.state, idle.state, idle.step) == ("finished", "stopped", 24)
    assert idle.losses[24] == idle.metrics[metric] != idle.metrics["eval.loss"]
    assert result.metrics["eval.accuracy"] > idle.metrics["eval.accuracy"]
