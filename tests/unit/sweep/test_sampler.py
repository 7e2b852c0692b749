"""Sampling of trial values."""

from __future__ import annotations

from itertools import product

import pytest

from lmray.sweep.record import Trial
from lmray.sweep.sampler import compute_importances, sample_next_values


def sample_trials(job, count, loss=lambda values: 1.0):
    """Samples trials sequentially: each finishes before the next starts."""
    trials: list[Trial] = []
    while len(trials) < count and (values := sample_next_values(job, trials)) is not None:
        trials.append(Trial(f"{len(trials):03d}", values, "finished", {"eval.loss": loss(values)}))
    return trials


def test_values_respect_ranges_choices_and_steps(make):
    space = {
        "adapter.r": {"integer": [2, 64], "step": 2},
        "adapter.alpha_over_r": {"choice": [1, 2]},
        "train.learning_rate": {"loguniform": [1e-4, 1e-2]},
        "train.warmup_ratio": {"uniform": [0.0, 0.3], "step": 0.1},
        "train.per_device_train_batch_size": {"loginteger": [1, 16]},
    }
    for search in ("optuna", "random"):
        for one in sample_trials(make(space=space, search={"name": search, "num_trials": 30}), 30):
            values = one.values
            assert type(values["adapter.r"]) is int and values["adapter.r"] % 2 == 0 and 2 <= values["adapter.r"] <= 64
            assert values["adapter.alpha_over_r"] in (1, 2) and 1e-4 <= values["train.learning_rate"] <= 1e-2
            assert values["train.warmup_ratio"] in (0.0, 0.1, 0.2, 0.3)
            assert values["train.per_device_train_batch_size"] in range(1, 17)


def test_optuna_beats_random_search(make):
    def loss(values):
        return abs(values["train.learning_rate"] - 0.02) + 0.01 * (values["adapter.r"] == 2)

    def best(name, seed):
        job = make(search={"name": name, "num_trials": 40, "seed": seed})
        return min(one.metrics["eval.loss"] for one in sample_trials(job, 40, loss))

    assert sum(best("optuna", seed) for seed in range(5)) < sum(best("random", seed) for seed in range(5))


def test_first_trial_uses_job_values_within_space(make):
    space = {
        "adapter.r": {"integer": [2, 8], "step": 2},
        "adapter.alpha_over_r": {"choice": [1, 2], "grid": True},
        "adapter.target_modules": {"choice": [["v_proj"], ["q_proj"]]},
        "train.learning_rate": {"uniform": [0.003, 0.02], "step": 0.005},
    }
    for search in ("optuna", "random"):
        *own, rate = sample_next_values(
            make(job={"adapter__target_modules": ["q_proj"]}, space=space, search=search), []
        ).values()
        assert own == [4, 2, ["q_proj"]] and rate in (0.003, 0.008, 0.013, 0.018)


def test_next_values_depend_only_on_trials(make):
    job = make(search={"num_trials": 20})
    trials = sample_trials(job, 12)
    assert (
        sample_next_values(job, trials[:7]) == trials[7].values
        and sample_next_values(job, trials[:11]) == trials[11].values
    )


def test_grid_is_covered_exactly_once(make):
    space = {"adapter.r": {"choice": [2, 4, 8], "grid": True}, "adapter.lora_alpha": {"choice": [8, 16], "grid": True}}
    job = make(space=space, search={"num_trials": 1})
    found = [tuple(one.values.values()) for one in sample_trials(job, 99)]
    assert job.num_trials == 6 and sorted(found) == sorted(product((2, 4, 8), (8, 16)))
    mixed = make(space=space | {"train.learning_rate": {"loguniform": [1e-3, 1e-1]}}, search={"num_trials": 12})
    pairs = [tuple(one.values.values())[:2] for one in sample_trials(mixed, 12)]
    assert mixed.num_trials == 12 and all(pairs.count(one) == 2 for one in pairs)


def test_small_space_is_exhausted_without_duplicates(make):
    job = make(space={"adapter.r": {"choice": [2, 4, 8]}}, search={"num_trials": 10})
    assert job.num_trials == 3 and sorted(one.values["adapter.r"] for one in sample_trials(job, 10)) == [2, 4, 8]


def test_conditional_key_is_varied_only_when_condition_holds(make):
    space = {
        "adapter.name": {"choice": ["lora", "ia3"]},
        "adapter.r": {"choice": [2, 4, 8], "when": {"adapter.name": "lora"}},
    }
    trials = sample_trials(make(space=space, search={"num_trials": 10}), 10)
    assert len(trials) == 4 and all(
        ("adapter.r" in one.values) == (one.values["adapter.name"] == "lora") for one in trials
    )


def test_sampler_avoids_oom_region(make):
    space = {"train.per_device_train_batch_size": {"integer": [1, 64]}}
    job = make(space=space, search={"num_trials": 60}, scheduler={"name": "none"})
    trials: list[Trial] = []
    for number in range(40):
        values = sample_next_values(job, trials)
        fits = values["train.per_device_train_batch_size"] <= 32
        metrics = {"eval.loss": 1.0 - values["train.per_device_train_batch_size"] / 100} if fits else {}
        trials.append(Trial(f"{number:03d}", values, "finished" if fits else "oom", metrics))
    states = [one.state for one in trials[10:]]
    assert states.count("oom") < len(states) / 3, "half of the space does not fit"


def test_importances_find_relevant_key(make):
    trials = sample_trials(make(search={"num_trials": 20}), 20, lambda values: values["train.learning_rate"])
    found = compute_importances(make(), trials)["eval.loss"]
    assert next(iter(found)) == "train.learning_rate" and found["train.learning_rate"] > 0.9
    assert sum(found.values()) == pytest.approx(1.0)
    assert compute_importances(make(), trials[:3]) == {} and compute_importances(make(), []) == {}


def test_sampler_accepts_trials_from_narrower_space(make):
    trials = sample_trials(make(space={"adapter.r": {"choice": [2, 4]}}), 2)
    wider = make(space={"adapter.r": {"choice": [4, 8, 16]}, "train.learning_rate": {"loguniform": [1e-3, 1e-1]}})
    assert sample_next_values(wider, trials).keys() == wider.space.keys()


def test_timed_metrics_do_not_affect_sampling(make):
    tasks = {"evaluate__tasks": ["decode_speed"]}
    alone, both = make(search={"num_trials": 20}), {"eval.loss": "min", "eval.decode_tokens_per_s": "max"}
    timed = make(job=tasks, search={"num_trials": 20}, objectives=both)
    trials = sample_trials(alone, 12, lambda values: values["train.learning_rate"])
    assert sample_next_values(timed, trials) == sample_next_values(alone, trials)
