"""Calibration is counted in tokens, and a run keeps the rows of its first plan."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job.space import with_values
from lmray.store.storage.files import write_json
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here
from lmray.train.callbacks.pruning import select_calibration_rows
from lmray.train.planning import calibration
from lmray.train.planning.identity import load_stored_plan
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.shape import compute_shape
from lmray.train.saving import conversion
from lmray.train.step.policy import Policy

PRUNE = {"name": "prune", "remaining": 0.6, "multiple_of": 8}


@pytest.fixture
def no_minimum(monkeypatch):
    """Lets the width of the tiny model decide."""
    monkeypatch.setattr(calibration, "MIN_TOKENS", 1)
    monkeypatch.setattr(calibration, "MIN_ROWS", 1)
    monkeypatch.setattr(calibration, "TOKENS_PER_INPUT", 1)


def test_the_fewest_rows_that_hold_the_tokens_are_taken(job, no_minimum):
    for packing in (False, True):
        one = job(method=PRUNE, data__packing=packing)
        prepared = prepare_training(one)
        plan = make_plan(one, prepared)
        width = compute_shape(one, prepared, plan.steps, dtype=plan.dtype, attention=None).intermediate
        rows = select_calibration_rows(prepared.sequences, one, plan.model.calibration_rows)
        lengths = prepared.sequences.lengths[rows].tolist()
        assert sum(lengths[:-1]) < width <= sum(lengths)
        assert f"calibrated on {sum(lengths)} tokens in {len(rows)} training sequences" in plan.lines()
        assert not any("calibration" in line for line in plan.warnings)


def test_too_few_tokens_for_the_refit_are_a_warning_that_names_the_cause(job):
    one = job(method=PRUNE)
    prepared = prepare_training(one)
    wide = replace(compute_shape(one, prepared, 1, dtype="float32", attention=None), intermediate=12288)

    def warn(**fields) -> str:
        chosen = calibration.choose_calibration_rows(job(method=PRUNE | fields), prepared, wide)
        return "".join(calibration.find_calibration_warnings(chosen, prepared, wide))

    assert warn().startswith("data.train") and "7,373 inputs" in warn() and "49,152 tokens" in warn()
    assert warn(calibration_rows=2).startswith("method.calibration_rows")
    assert not warn(reconstruct=False) and not warn(recovery="masked")


@pytest.mark.parametrize("name", ["prune", "atp"])
def test_open_rows_stay_open(job, name, no_minimum):
    left_open = job(method=PRUNE | {"name": name})
    fixed = with_values(left_open, {"method.calibration_rows": 32})
    assert "calibration_rows" not in dump(left_open.changed({"method.remaining": 0.7}))["method"]
    open_plan = make_plan(left_open)
    fixed_plan = make_plan(fixed)
    assert open_plan.model.calibration_rows < fixed_plan.model.calibration_rows == 32


def test_long_rows_are_still_several(job, no_minimum, monkeypatch):
    monkeypatch.setattr(calibration, "MIN_ROWS", 8)
    monkeypatch.setattr(calibration, "TOKENS_PER_INPUT", 0)
    assert make_plan(job(method=PRUNE)).model.calibration_rows == 8


def test_a_run_refuses_other_rows_than_it_has_counted(job, no_minimum):
    left_open = job(method=PRUNE)
    prepared = prepare_training(left_open)
    folder = run_folder(left_open)
    write_json(folder / "plan.json", make_plan(left_open, prepared).to_json())
    assert load_stored_plan(left_open, prepared, folder)
    with pytest.raises(ConfigError, match="calibration_rows: None -> 32"):
        load_stored_plan(job(method=PRUNE | {"calibration_rows": 32}), prepared, folder)
    counted = make_plan(left_open, prepared).model.calibration_rows
    assert load_stored_plan(job(method=PRUNE | {"calibration_rows": counted}), prepared, folder)


def test_a_method_that_needs_no_calibration_plans_none(job):
    plan = make_plan(job(method=PRUNE | {"criterion": "magnitude", "reconstruct": False}))
    assert "calibration" not in plan.reasons and not any("calibration" in line for line in plan.warnings)


@pytest.mark.integration
@pytest.mark.parametrize("stored_rows", [None, 3], ids=["earlier release", "this release"])
def test_a_run_calibrates_on_the_rows_of_its_first_plan(job, tmp_path, monkeypatch, no_minimum, stored_rows):
    one = job(method=PRUNE, train__max_steps=1)
    stored = make_plan(one).to_json()
    del stored["model"]["calibration_rows"]
    if stored_rows:
        stored["model"]["calibration_rows"] = stored_rows
    write_json(run_folder(one) / "plan.json", stored)

    passes = []
    refitted = []
    forward = Policy.loss_no_grad
    write = conversion.write_pruned_model

    def record_refit(*args, sequences, **kwargs):
        refitted.extend(sequences)
        return write(*args, sequences=sequences, **kwargs)

    monkeypatch.setattr(Policy, "loss_no_grad", lambda self, batch: passes.append(batch) or forward(self, batch))
    monkeypatch.setattr(conversion, "write_pruned_model", record_refit)
    run_here(one, tmp_path / "scratch")

    plan = json.loads((run_folder(one) / "plan.json").read_text())
    assert plan["model"]["calibration_rows"] == (stored_rows or 32)
    num_scored = sum(len(batch.row_indices) for batch in passes)
    assert num_scored == len(refitted) == min(stored_rows or 32, plan["data"]["rows"])
