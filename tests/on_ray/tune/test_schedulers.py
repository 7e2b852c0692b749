"""`SizeScheduler` in a user's Tuner follows its metric and direction. Without a cluster."""

from __future__ import annotations

from types import SimpleNamespace

from lmray.on_ray.tune.schedulers import SizeScheduler
from lmray.testing.jobs import tiny_job


def test_a_larger_trial_stops_only_if_a_smaller_one_is_clearly_higher(tiny_model, tiny_data, tmp_path):
    scheduler = SizeScheduler(tiny_job(tiny_model, tiny_data, tmp_path, method="dpo"), grace_steps=2)
    assert scheduler.set_search_properties("eval.chosen_logprob", "max")

    decisions = []
    for rank, value in ((2, -1.0), (4, -1.01), (8, -1.5), (16, -0.5)):
        trial = SimpleNamespace(trial_id=str(rank), config={"adapter.r": rank})
        scheduler.on_trial_add(None, trial)
        decisions.append(scheduler.on_trial_result(None, trial, {"step": 2, "eval.chosen_logprob": value}))
    assert decisions == ["CONTINUE", "CONTINUE", "STOP", "CONTINUE"]
