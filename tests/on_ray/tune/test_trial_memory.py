"""Trials that share a worker do not share its memory. Without a cluster."""

from __future__ import annotations

import gc
import weakref
from types import SimpleNamespace

from lmray.on_ray.tune import trainable
from lmray.testing.jobs import tiny_job
from lmray.train import model as models


def test_the_last_trials_model_is_freed_before_the_next_loads(tiny_model, tiny_data, tmp_path, monkeypatch):
    weights, num_alive, load = [], [], models.load_base_model

    def load_and_count(*args):
        num_alive.append(sum(weight() is not None for weight in weights))
        model = load(*args)
        weights.append(weakref.ref(model.model.layers[0].mlp.up_proj.weight))
        return model

    monkeypatch.setattr(models, "load_base_model", load_and_count)
    monkeypatch.setattr(models, "collect", gc.collect)
    monkeypatch.setattr(trainable, "freeze_gc", lambda: None)
    monkeypatch.setattr(trainable.JobTrial, "trial_resources", SimpleNamespace(required_resources={}))
    trial = object.__new__(trainable.JobTrial)
    trial.machines = ()
    gc.disable()
    try:
        for name, until in [("a", 1), ("b", None), ("a", None)]:
            job = tiny_job(tiny_model, tiny_data, tmp_path, name=name, train__max_steps=2)
            trial.run_training(job, f"runs/{name}", until)
    finally:
        gc.enable()
    assert num_alive == [0, 0, 0]
