"""Which values trials get."""

from __future__ import annotations

from itertools import product

import pytest

from lmray.sweep.record import Trial
from lmray.sweep.sampler import importances, next_values


def drawn(job, count, loss=lambda values: 1.0):
    """The trials that a sweep would have, each finished before the next begins."""
    trials: list[Trial] = []
    while len(trials) < count and (values := next_values(job, trials)) is not None:
        trials.append(Trial(f"{len(trials):03d}", values, "finished", {"eval.loss": loss(values)}))
    return trials


def test_ranges_lists_and_steps_are_kept_to(make):
    space = {
        "adapter.r": {"integer": [2, 64], "step": 2},
        "adapter.alpha_over_r": {"choice": [1, 2]},
        "train.learning_rate": {"loguniform": [1e-4, 1e-2]},
        "train.warmup_ratio": {"uniform": [0.0, 0.3], "step": 0.1},
        "train.per_device_train_batch_size": {"loginteger": [1, 16]},
    }
    for search in ("optuna", "random"):
        for one in drawn(make(space=space, search={"name": search, "num_trials": 30}), 30):
            values = one.values
            assert type(values["adapter.r"]) is int and values["adapter.r"] % 2 == 0 and 2 <= values["adapter.r"] <= 64
            assert values["adapter.alpha_over_r"] in (1, 2) and 1e-4 <= values["train.learning_rate"] <= 1e-2
            assert values["train.warmup_ratio"] in (0.0, 0.1, 0.2, 0.3)
            assert values["train.per_device_train_batch_size"] in range(1, 17)


def test_the_search_comes_closer_than_chance(make):
    def loss(values):
        return abs(values["train.learning_rate"] - 0.02) + 0.01 * (values["adapter.r"] == 2)

    def best(name, seed):
        job = make(search={"name": name, "num_trials": 40, "seed": seed})
        return min(one.metrics["eval.loss"] for one in drawn(job, 40, loss))

    assert sum(best("optuna", seed) for seed in range(5)) < sum(best("random", seed) for seed in range(5))


def test_the_first_trial_has_the_jobs_own_values_where_the_space_holds_them(make):
    space = {
        "adapter.r": {"integer": [2, 8], "step": 2},
        "adapter.alpha_over_r": {"choice": [1, 2], "grid": True},
        "adapter.target_modules": {"choice": [["v_proj"], ["q_proj"]]},
        "train.learning_rate": {"uniform": [0.003, 0.02], "step": 0.005},
    }
    for search in ("optuna", "random"):
        *own, rate = next_values(
            make(job={"adapter__target_modules": ["q_proj"]}, space=space, search=search), []
        ).values()
        assert own == [4, 2, ["q_proj"]] and rate in (0.003, 0.008, 0.013, 0.018)


def test_what_comes_next_hangs_on_the_trials_alone(make):
    job = make(search={"num_trials": 20})
    trials = drawn(job, 12)
    assert next_values(job, trials[:7]) == trials[7].values and next_values(job, trials[:11]) == trials[11].values


def test_a_grid_is_tried_whole_and_once(make):
    space = {"adapter.r": {"choice": [2, 4, 8], "grid": True}, "adapter.lora_alpha": {"choice": [8, 16], "grid": True}}
    job = make(space=space, search={"num_trials": 1})
    found = [tuple(one.values.values()) for one in drawn(job, 99)]
    assert job.num_trials == 6 and sorted(found) == sorted(product((2, 4, 8), (8, 16)))
    mixed = make(space=space | {"train.learning_rate": {"loguniform": [1e-3, 1e-1]}}, search={"num_trials": 12})
    pairs = [tuple(one.values.values())[:2] for one in drawn(mixed, 12)]
    assert mixed.num_trials == 12 and all(pairs.count(one) == 2 for one in pairs)


def test_no_combination_is_tried_twice_and_a_small_space_ends(make):
    job = make(space={"adapter.r": {"choice": [2, 4, 8]}}, search={"num_trials": 10})
    assert job.num_trials == 3 and sorted(one.values["adapter.r"] for one in drawn(job, 10)) == [2, 4, 8]


def test_a_key_is_varied_only_when_its_condition_holds(make):
    space = {
        "adapter.name": {"choice": ["lora", "ia3"]},
        "adapter.r": {"choice": [2, 4, 8], "when": {"adapter.name": "lora"}},
    }
    trials = drawn(make(space=space, search={"num_trials": 10}), 10)
    assert len(trials) == 4 and all(
        ("adapter.r" in one.values) == (one.values["adapter.name"] == "lora") for one in trials
    )


def test_the_sampler_learns_from_trials_that_ran_out_of_memory(make):
    space = {"train.per_device_train_batch_size": {"integer": [1, 64]}}
    job = make(space=space, search={"num_trials": 60}, scheduler={"name": "none"})
    trials: list[Trial] = []
    for number in range(40):
        values = next_values(job, trials)
        fits = values["train.per_device_train_batch_size"] <= 32
        metrics = {"eval.loss": 1.0 - values["train.per_device_train_batch_size"] / 100} if fits else {}
        trials.append(Trial(f"{number:03d}", values, "finished" if fits else "oom", metrics))
    states = [one.state for one in trials[10:]]
    assert states.count("oom") < len(states) / 3, "half of the space does not fit"


def test_which_key_mattered(make):
    trials = drawn(make(search={"num_trials": 20}), 20, lambda values: values["train.learning_rate"])
    found = importances(make(), trials)["eval.loss"]
    assert next(iter(found)) == "train.learning_rate" and found["train.learning_rate"] > 0.9
    assert sum(found.values()) == pytest.approx(1.0)
    assert importances(make(), trials[:3]) == {} and importances(make(), []) == {}


def test_trials_from_before_the_space_was_widened_count(make):
    trials = drawn(make(space={"adapter.r": {"choice": [2, 4]}}), 2)
    wider = make(space={"adapter.r": {"choice": [4, 8, 16]}, "train.learning_rate": {"loguniform": [1e-3, 1e-1]}})
    assert next_values(wider, trials).keys() == wider.space.keys()


def test_what_is_measured_after_all_trials_keeps_the_sampler_from_learning_nothing(make):
    tasks = {"evaluate__tasks": ["decode_speed"]}
    alone, both = make(search={"num_trials": 20}), {"eval.loss": "min", "eval.decode_tokens_per_s": "max"}
    timed = make(job=tasks, search={"num_trials": 20}, objectives=both)
    trials = drawn(alone, 12, lambda values: values["train.learning_rate"])
    assert next_values(timed, trials) == next_values(alone, trials)
