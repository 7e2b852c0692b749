"""A step without rows, as after a round of equal rewards, suits every optimizer and adapter."""

from __future__ import annotations

import json

import pytest

from lmray.components.methods.raft import Raft
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job

ADALORA = {"adapter": {"name": "adalora", "init_r": 4, "target_r": 2, "tfinal": 1}}
SETTINGS = {
    "schedule_free": {"train__optim": "schedule_free_adamw"},
    "adalora": ADALORA,
    "both": ADALORA | {"train__optim": "schedule_free_adamw"},
    "no_penalty": ADALORA | {"adapter__orth_reg_weight": 0},
    "float16": {"model__dtype": "float16"},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.parametrize("has_rows", [[0, 1, 0, 1, 0, 0], [0, 0, 0, 0, 1, 1]], ids=["some", "late"])
def test_a_run_goes_on_after_empty_steps(name, has_rows, tiny_model, tiny_data, tmp_path, monkeypatch):
    rounds = iter(has_rows)
    monkeypatch.setattr(Raft, "advantages", lambda _, rewards: rewards.new_tensor([[next(rounds), 0]]))
    method = {"name": "raft", "rewards": [{"name": "regex", "pattern": "a"}], "max_completion_length": 2}
    method |= {"num_prompts": 1, "num_generations": 2}
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", method=method, data__eval=None, **SETTINGS[name])
    assert run_here(job, tmp_path / "scratch").status == "succeeded"
    assert [loss > 0 for loss in curve(job)] == has_rows

    if job.adapter.name == "adalora" and any(has_rows[:4]):  # the last allocation falls on an empty step
        masks = json.loads((run_folder(job) / "adapter" / "adapter_config.json").read_text())["rank_pattern"]
        assert sum(map(sum, masks.values())) == 2 * len(masks)
