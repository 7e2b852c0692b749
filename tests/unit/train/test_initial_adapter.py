"""`adapter.init_from`: a run starts from a registered adapter, and refuses one that would be another function."""

from __future__ import annotations

import pytest

from lmray.errors import ConfigError
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job
from lmray.train.planning.plan import make_plan


def test_run_starts_from_the_adapter_and_names_it_as_its_parent(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", output={"artifact": "first"})
    first = run_here(job, tmp_path / "scratch")
    more = job.changed({"name": "more", "adapter.init_from": first.artifact, "output.artifact": "second"})
    still = run_here(more.changed({"train.learning_rate": 1e-12, "train.max_steps": 1}), tmp_path / "scratch")
    assert still.metrics["eval.loss"] == pytest.approx(first.metrics["eval.loss"], abs=1e-5)
    assert first.artifact in Artifacts(open_store(job.storage)).find("second").parents
    for changes, text in (
        ({"adapter.lora_alpha": 99}, "adapter.lora_alpha"),
        ({"adapter.init_from": "first"}, "later"),
    ):
        with pytest.raises(ConfigError, match=text):
            run_here(more.changed({"name": "wrong", **changes}), tmp_path / "scratch")


@pytest.mark.slow
def test_a_job_may_train_more_than_the_adapter_has_but_not_less(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", output={"artifact": "first"})
    first = run_here(job.changed({"adapter.target_modules": ["q_proj", "v_proj"]}), tmp_path / "scratch")
    more = job.changed({"name": "more", "adapter.init_from": first.artifact, "adapter.modules_to_save": ["lm_head"]})
    still = run_here(more.changed({"train.learning_rate": 1e-12, "train.max_steps": 1}), tmp_path / "scratch")
    assert still.metrics["eval.loss"] == pytest.approx(first.metrics["eval.loss"], abs=1e-5)

    with pytest.raises(ConfigError, match="v_proj") as caught:
        make_plan(more.changed({"name": "less", "adapter.target_modules": ["q_proj"]}))
    assert caught.value.where == "adapter.init_from" and first.artifact in caught.value.hint
