"""A worker never holds two trials' models. Without a cluster."""

from __future__ import annotations

import gc
import weakref
from types import SimpleNamespace

from lmray.on_ray.tune import trainable
from lmray.testing.jobs import tiny_job
from lmray.train import model as models


def test_the_last_trials_model_is_freed_before_the_next_loads(tiny_model, tiny_data, tmp_path, monkeypatch):
    weights, num_alive, load = [], [], models.load_model

    def load_and_count(*args, **options):
        num_alive.append(sum(weight() is not None for weight in weights))
        model = load(*args, **options)
        weights.append(weakref.ref(model.model.layers[0].mlp.up_proj.weight))
        return model

    monkeypatch.setattr(models, "load_model", load_and_count)
    monkeypatch.setattr(models, "collect", gc.collect)
    monkeypatch.setattr(trainable, "freeze_gc", lambda: None)
    monkeypatch.setattr(trainable.JobTrial, "trial_resources", SimpleNamespace(required_resources={}))
    trial = object.__new__(trainable.JobTrial)
    trial.machines = ()
    gc.disable()
    try:
        for name, adapter, until in [("a", "lora", 1), ("b", "full", 1), ("b", "full", None), ("a", "lora", None)]:
            job = tiny_job(tiny_model, tiny_data, tmp_path, name=name, adapter=adapter, train__max_steps=2)
            trial.run_training(job, f"runs/{name}", until)
    finally:
        gc.enable()
    assert num_alive == [0, 0, 0, 0]
