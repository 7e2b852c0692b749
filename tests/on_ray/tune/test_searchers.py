"""Ray Tune searchers in a sweep, and their validation before Ray starts."""

from __future__ import annotations

import pytest
from ray.tune.search import Searcher
from ray.tune.search.hyperopt import HyperOptSearch, hyperopt_search

from lmray.errors import ConfigError, LmrayError, OutOfMemoryError
from lmray.on_ray.tune.driver import sweep
from lmray.on_ray.tune.searchers import check_searcher
from lmray.sweep.record import read_trials
from tests.on_ray.tune.sweeps import InProcess
from tests.unit.sweep.conftest import make  # noqa: F401  fixture

# ruff: noqa: F811

HYPEROPT = "ray.tune.search.hyperopt.HyperOptSearch"
TWO = {"eval.loss": "min", "model.parameters": "min"}


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "store" / "runs" / "探索"


@pytest.fixture
def reported(monkeypatch):
    """The loss reported to HyperOpt for each learning rate that it suggested."""
    points, results = {}, {}
    suggest, complete = HyperOptSearch.suggest, HyperOptSearch.on_trial_complete

    def suggesting(self, trial_id):
        points[trial_id] = suggest(self, trial_id)
        return points[trial_id]

    def completing(self, trial_id, result=None, error=False):
        results[round(points[trial_id]["train.learning_rate"], 12)] = result and result["eval.loss"]
        complete(self, trial_id, result, error)

    monkeypatch.setattr(HyperOptSearch, "suggest", suggesting)
    monkeypatch.setattr(HyperOptSearch, "on_trial_complete", completing)
    return results


def test_hyperopt_receives_trials_of_earlier_attempts(make, folder, reported):
    search = {"name": HYPEROPT, "num_trials": 5, "args": {"n_initial_points": 3}}
    InProcess(make(search=search, max_concurrent_trials=1)).run()
    reported.clear()
    result = InProcess(make(search=search | {"num_trials": 9}, max_concurrent_trials=1)).run()
    trials = read_trials(folder)
    assert result.details["trials"] == 9 and trials[0].values == {"adapter.r": 4, "train.learning_rate": 0.01}
    assert reported == {one.values["train.learning_rate"]: one.metrics["eval.loss"] for one in trials[:-1]}


def test_oom_trial_is_reported_as_worst(make, folder, reported):
    def before(engine, trial, until):
        if trial == "003":
            raise OutOfMemoryError("run `trial-003`", "ran out of memory")

    InProcess(make(search={"name": "hyperopt", "num_trials": 4}, max_concurrent_trials=1), before).run()
    first, second, third, _ = read_trials(folder)
    assert reported[third.values["train.learning_rate"]] == max(first.metrics["eval.loss"], second.metrics["eval.loss"])


def test_searcher_respects_when_grid_and_step_without_duplicates(make, folder):
    space = {
        "train.seed": {"choice": [0, 1], "grid": True},
        "adapter.name": {"choice": ["lora", "ia3"]},
        "adapter.r": {"integer": [2, 7], "step": 2, "when": {"adapter.name": "lora"}},
        "adapter.target_modules": {"choice": [["q_proj"], ["q_proj", "v_proj"]], "when": {"adapter.name": "lora"}},
    }
    InProcess(make(space=space, search={"name": "hyperopt", "num_trials": 99}, scheduler="none")).run()
    values = [one.values for one in read_trials(folder)]
    assert len(values) == len({repr(one) for one in values}) == 2 * (1 + 3 * 2)
    assert {one.get("adapter.r") for one in values} == {None, 2, 4, 6}
    assert all(("adapter.r" in one) == (one["adapter.name"] == "lora") for one in values)


def test_points_to_evaluate_follow_baseline_and_narrowed_space_resumes(make, folder):
    point = {"adapter.r": 2, "train.learning_rate": 0.05}
    InProcess(make(search={"name": "hyperopt", "num_trials": 2, "args": {"points_to_evaluate": [point]}})).run()
    assert read_trials(folder)[1].values == point
    space = {"adapter.r": {"choice": [4, 8]}, "train.learning_rate": {"loguniform": [1e-3, 2e-2]}}
    assert InProcess(make(space=space, search={"name": "hyperopt", "num_trials": 4})).run().details["trials"] == 4


def test_tune_optuna_searcher_supports_two_objectives(make):
    job = make(search={"name": "ray.tune.search.optuna:OptunaSearch", "num_trials": 4}, objectives=TWO)
    check_searcher(job)
    assert InProcess(job).run().details["trials"] == 4


class Broken(Searcher):
    def set_search_properties(self, metric, mode, config, **spec):
        return True

    def suggest(self, trial_id):
        raise KeyError("its own bug")


def test_failing_searcher_is_named_and_loses_no_trial(make, folder, capsys):
    job = make(search={"name": f"{__name__}:Broken"}, max_concurrent_trials=1)
    with pytest.raises(LmrayError, match="Broken`: failed: KeyError: 'its own bug'"):
        InProcess(job).run(progress=True)
    assert "takes no `points_to_evaluate`" in capsys.readouterr().err
    assert [one.state for one in read_trials(folder)] == ["finished"]


SPEED = {"job": {"evaluate__tasks": ["decode_speed"]}, "objectives": {"eval.decode_tokens_per_s": "max"}}


@pytest.mark.parametrize(
    ("search", "fields", "message"),
    [
        ({"name": "hyperop"}, {}, "did you mean `hyperopt`"),
        ({"name": "ray.tune.search.hyperopt.HyperoptSearch"}, {}, "did you mean `HyperOptSearch`"),
        ({"name": "no_such_package.Searcher"}, {}, "No module named 'no_such_package'"),
        ({"name": "json.JSONDecoder"}, {}, "no subclass of `ray.tune.search.Searcher`"),
        ({"name": HYPEROPT}, {"objectives": TWO}, "optimizes a single objective, and the sweep has 2"),
        ({"name": HYPEROPT, "args": {"gama": 0.1}}, {}, "did you mean `gamma`"),
        ({"name": HYPEROPT, "args": {"metric": "x"}}, {}, "takes no `metric` here"),
        ({"name": HYPEROPT, "args": {"points_to_evaluate": [{"adapter.r": 3}]}}, {}, "is not in `space`"),
        ({"name": HYPEROPT}, {"space": {"adapter.r": {"choice": [2], "grid": True}}}, "has nothing to search"),
        ({"name": HYPEROPT}, SPEED, "after all trials"),
        ({"name": f"{__name__}.Broken", "seed": 1}, {}, "takes no seed"),
        ({"name": "ray.tune.search.Searcher"}, {}, "no search space"),
        ({"name": "optuna", "args": {"seed": 1}}, {}, "takes no `args`"),
        ({"plateau": {}}, {"objectives": TWO}, "needs a single objective"),
    ],
)
def test_invalid_searcher_is_rejected_before_ray_starts(make, folder, monkeypatch, search, fields, message):
    monkeypatch.setattr("lmray.on_ray.tune.driver.connect_ray", lambda job: pytest.fail("Ray started"))
    with pytest.raises(ConfigError, match=message):
        sweep(make(search=search, **fields))
    assert not folder.exists()


def test_missing_package_error_has_install_command(make, monkeypatch):
    monkeypatch.setattr(hyperopt_search, "hpo", None)
    with pytest.raises(ConfigError, match=r"needs a package that is not installed(.|\n)*hint: pip install hyperopt"):
        check_searcher(make(search={"name": HYPEROPT}))
