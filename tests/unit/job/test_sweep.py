"""The search space of a sweep, and its errors."""

from __future__ import annotations

import pytest

from lmray.config import Document, decode, dump
from lmray.errors import ConfigError
from lmray.job import SweepJob
from lmray.job.space import check_space, list_corners, with_values
from lmray.testing.jobs import tiny_job


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return tiny_job(tiny_model, tiny_data, tmp_path / "store")


def make_sweep(job, space, **fields):
    tree = {"kind": "sweep", "name": "s", "job": dump(job), "space": space, "objectives": {"eval.loss": "min"}}
    return decode(SweepJob, Document("sweep", tree | fields))


def test_values_are_set_and_a_ratio_stands_for_alpha(job):
    found = with_values(job, {"adapter.alpha_over_r": 2, "adapter.r": 16, "train.learning_rate": 0.5})
    assert (found.adapter.r, found.adapter.lora_alpha, found.train.learning_rate) == (16, 32, 0.5)


def test_another_component_has_its_own_defaults(job):
    found = with_values(job, {"adapter.name": "ia3", "method.name": "atp", "method.remaining": 0.5})
    assert (found.adapter.name, found.method.name, found.method.remaining) == ("ia3", "atp", 0.5)
    assert with_values(job, {"adapter.name": "lora"}).adapter == job.adapter, "the same one keeps what it has"
    with pytest.raises(ConfigError, match="adapter `ia3` has no rank"):
        with_values(job, {"adapter.name": "ia3", "adapter.alpha_over_r": 2})


def test_a_combination_that_the_job_refuses_is_named(job):
    space = {
        "train.eval_steps": {"choice": [None, 2]},
        "train.load_best_model_at_end": {"choice": [False, True]},
    }
    sweep = make_sweep(job.changed({"train.eval_steps": 2}), space)
    with pytest.raises(ConfigError, match=r"train\.eval_steps=None, train\.load_best_model_at_end=True") as caught:
        check_space(sweep.job, sweep.space)
    assert "`eval_steps: 50`" in str(caught.value)


def test_a_large_space_is_validated_pairwise(job):
    keys = [f"adapter.{one}" for one in ("r", "lora_alpha")]
    keys += [f"train.{one}" for one in ("max_steps", "save_steps", "per_device_train_batch_size", "seed")]
    sweep = make_sweep(job, {key: {"choice": [1, 2, 3, 4]} for key in keys})
    found = list(list_corners(sweep.job, sweep.space))
    pairs = {
        (one, other, values[one], values[other]) for values in found for one in keys for other in keys if one < other
    }
    assert len(found) < 4**6 and len(pairs) == 15 * 16


@pytest.mark.parametrize(
    ("space", "expected"),
    [
        ({key: {"integer": [1, 1000], "grid": True} for key in ("adapter.r", "train.seed")}, "allowed: 10,000"),
        ({"adapter.r": {"integer": [1, 10**20], "grid": True}}, "at most 10,000"),
        ({"adapter.r": {}}, "needs exactly one of"),
        ({"adapter.r": {"choice": [1], "integer": [1, 2]}}, "needs exactly one of"),
        ({"adapter.r": {"choice": []}}, "is empty"),
        ({"adapter.r": {"integer": [8, 4]}}, "not ascending"),
        ({"adapter.r": {"loginteger": [0, 4]}}, "above 0"),
        ({"adapter.r": {"integer": [0, 4]}}, "sets `adapter.r` to 0"),
        ({"adapter.r": {"integer": [1, 8], "step": 0.5}}, "an integer"),
        ({"train.learning_rate": {"loguniform": [0.1, 1.0], "step": 0.1}}, "`step` goes with"),
        ({"train.learning_rate": {"uniform": [0.1, 1.0], "grid": True}}, "with a `step`"),
        ({"adapter.rank": {"choice": [1]}}, "unknown key"),
        ({"adapter.r": {"choice": [4], "when": {"adapter.nme": "lora"}}}, "unknown key"),
        (
            {"adapter.r": {"choice": [4], "when": {"adapter.name": "lora"}}, "adapter.name": {"choice": ["lora"]}},
            "conditional on `adapter.name`",
        ),
    ],
)
def test_a_wrong_space_is_named(job, space, expected):
    with pytest.raises(ConfigError, match=expected):
        make_sweep(job, space)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"objectives": {"eval.rougeL": "max"}}, "add `rouge` to `job.evaluate.tasks`"),
        ({"objectives": {"eval.los": "min"}}, "did you mean `eval.loss`"),
        ({"objectives": {"base.loss": "min"}}, "no trial reports `base.loss`"),
        ({"constraints": {"model.byte": "< 5"}}, "did you mean `model.bytes`"),
        ({"constraints": {"model.bytes": "small"}}, "not a comparison"),
        ({"constraints": {"model.bytes": "< production.model.bytes"}}, "not a comparison"),
        ({"pick": {"weights": {"eval.los": 1}}}, "not an objective"),
        ({"pick": {"within": 0.1, "weights": {"eval.loss": 1}}}, "not both"),
    ],
)
def test_unknown_metrics_and_invalid_constraints_are_named(job, fields, expected):
    with pytest.raises(ConfigError, match=expected):
        make_sweep(job, {"adapter.r": {"choice": [4]}}, **fields)
