"""Training the sliced model: it is an ordinary run on the pruned model, and resumes on either side of the slice."""

from __future__ import annotations

import json
import shutil
from functools import partial

import pytest
import torch
from transformers import AutoModelForCausalLM

from lmray.components.pruning.record import PruningRecord
from lmray.context import LocalContext
from lmray.errors import CheckpointError, ConfigError
from lmray.store.storage.files import write_json
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here
from lmray.train.planning.plan import make_plan
from lmray.train.program import train
from tests.support.pruned import TINY_ATP
from tests.unit.components.methods.test_atp import logged, weights

PRUNE = {"name": "prune", "remaining": 0.6, "multiple_of": 8, "calibration_rows": 6}
FIRST = {**TINY_ATP, "recovery": "sliced", "calibration_rows": 6}
JOINT = {**FIRST, "search": "joint"}
SHORT = {"train__max_steps": 4, "train__eval_steps": 4}


def test_recovery_is_fine_tuning_of_the_pruned_model(job, tmp_path):
    one = job(method=PRUNE, evaluate__tasks=["loss"], output={"artifact": "small"}, **SHORT)
    result = run_here(one, tmp_path / "scratch")
    plain = job("plain", method="sft", model__source=str(run_folder(one) / "pruned"), **SHORT)
    wanted = run_here(plain, tmp_path / "scratch").metrics
    assert curve(one) == curve(plain)
    assert result.metrics["eval.loss"] == pytest.approx(wanted["eval.loss"], abs=1e-5)
    assert result.metrics["model.trainable_parameters"] == wanted["model.trainable_parameters"]
    record, model = PruningRecord.load(run_folder(one) / "model"), run_folder(one) / "model"
    assert record is not None and record.parent.digest == result.details["base"]["digest"]
    assert record.parameters.after == AutoModelForCausalLM.from_pretrained(model).num_parameters()
    assert abs(result.metrics["base.loss"] - result.metrics["eval.loss"]) > 1e-2


@pytest.mark.parametrize("method", [PRUNE, FIRST, JOINT], ids=["prune", "first", "joint"])
def test_a_run_that_is_stopped_everywhere_keeps_its_curve(job, tmp_path, method):
    whole, parts = (job(name, method=method, **SHORT) for name in ("whole", "parts"))
    run_here(whole, tmp_path / "scratch")
    for stop_at in (1, 2, 2):
        assert run_here(parts, tmp_path / "scratch", stop_at=stop_at).status == "stopped"
        assert not (run_folder(parts) / "pruned").exists()
    ctx = LocalContext(run_folder(parts), scratch=tmp_path / "scratch")
    assert train(parts, ctx, until=3).status == "stopped"
    assert (run_folder(parts) / "pruned").is_dir() and not (run_folder(parts) / "search").exists()
    run_here(parts, tmp_path / "scratch")
    assert curve(parts) == curve(whole) and len(curve(whole)) == 4
    assert logged(parts)[-1] == logged(whole)[-1] and logged(whole)[-1]["step"] == (3 if method is JOINT else 1)
    torch.testing.assert_close(weights(parts), weights(whole), rtol=0, atol=0)


def test_what_a_joint_search_trained_is_in_the_pruned_model(job, tmp_path):
    masked, sliced = job("masked", **SHORT), job("sliced", method={**JOINT, "reconstruct": False}, **SHORT)
    for one in (masked, sliced):
        run_here(one, tmp_path / "scratch")
    assert curve(sliced)[:3] == pytest.approx(curve(masked)[:3], abs=1e-5), (
        "the first sliced step equals the masked one"
    )


CHANGES = {
    "dora": {"adapter__use_dora": True, "train__weight_averaging": {}},
    "pissa": {"adapter__init_lora_weights": "pissa", "method": {**FIRST, "search_loss": "all_tokens"}},
    "full": {"adapter": "full", "method": {**PRUNE, "criterion": "taylor", "calibration_rows": 1}},
    "hetero": {"method": {**PRUNE, "shape": "hetero"}},
    "rope": {"model__rope_scaling": {"rope_type": "linear", "factor": 2.0}},
}


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
def test_the_saved_model_is_the_trained_one(job, tmp_path, changes):
    one = job(**{"method": PRUNE, "evaluate": {"tasks": ["loss"], "base": False}, **SHORT, **changes})
    result = run_here(one, tmp_path / "scratch")
    assert result.metrics["eval.loss"] == pytest.approx(curve(one, "eval.loss")[-1], abs=1e-4)
    assert PruningRecord.load(run_folder(one) / "model") is not None


def test_a_run_that_an_earlier_release_began_resumes_under_its_masks(job, tmp_path):
    job = partial(job, method__schedule="at once", method__search_fraction=0.1, method__search_loss="completion")
    whole, old, today = job("whole", **SHORT), job("old", **SHORT), job("old", method__recovery="sliced", **SHORT)
    run_here(whole, tmp_path / "scratch")
    plan = make_plan(old).to_json() | {name: getattr(make_plan(today), name) for name in ("run_key", "fields")}
    later = ("method.recovery", "method.search", "method.reconstruct")
    plan["fields"] = {key: value for key, value in plan["fields"].items() if key not in later}
    write_json(run_folder(old) / "plan.json", plan)
    assert run_here(today, tmp_path / "scratch", stop_at=2).status == "stopped"
    run_here(today, tmp_path / "scratch")
    assert curve(today) == curve(whole) and logged(today) == logged(whole)
    assert "under its masks" in json.loads((run_folder(today) / "plan.json").read_text())["reasons"]["pruning"]


def test_a_checkpoint_refuses_another_pruned_model(job, tmp_path):
    one, other = job(method=PRUNE, **SHORT), job("other", method={**PRUNE, "reconstruct": False}, **SHORT)
    assert run_here(one, tmp_path / "scratch", stop_at=6).status == "stopped"
    run_here(other, tmp_path / "scratch")
    shutil.copytree(run_folder(other) / "pruned", run_folder(one) / "pruned", dirs_exist_ok=True)
    with pytest.raises(CheckpointError, match="pruned"):
        run_here(one, tmp_path / "scratch")


def test_an_adapter_that_cannot_be_merged_is_refused(job):
    with pytest.raises(ConfigError, match="cannot be merged"):
        make_plan(job(method=PRUNE, adapter="prompt_tuning"))
