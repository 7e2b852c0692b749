"""`prune_after_tuning`: which trials each phase gets, and what they leave."""

from __future__ import annotations

import json

import pytest

from lmray.errors import ConfigError
from lmray.job import load
from lmray.job.space import value_of
from lmray.job.stored import write_stored_job
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.baseline import describe_gain
from lmray.sweep.estimate import estimate_pruning_seconds
from lmray.sweep.jobs import check_sweep
from lmray.sweep.phases import describe_phases, list_recoveries, list_untried_sizes
from lmray.sweep.record import Trial, read_trials
from lmray.testing.jobs import run_here
from lmray.train import recovery
from tests.support.sweeps import SerialEngine

RATE = "train.learning_rate"
SIZE = "method.remaining"
PRUNE = {"name": "prune", "remaining": 0.8, "multiple_of": 8}
OBJECTIVES = {"eval.loss": "min", "model.parameters": "min"}
SOURCE = "artifact:x-dense@0123"
WINNER = Trial("001", {RATE: 0.01}, "finished", {"eval.loss": 1.0, "model.parameters": 100})


@pytest.fixture
def make_phased(make):
    def make_sweep(job=None, **fields):
        space = {RATE: {"choice": [0.01, 0.03]}, SIZE: {"choice": [1.0, 0.8, 0.6]}}
        fields = {"space": space, "objectives": OBJECTIVES, "prune_after_tuning": True, **fields}
        return make({"method": PRUNE, "train__max_steps": 4, **(job or {})}, **fields)

    return make_sweep


def make_pruned(losses, *, recovered=False):
    steps = {} if recovered else {"train.max_steps": 0}
    for size, loss in losses.items():
        values = {RATE: 0.01, SIZE: size, "model.source": SOURCE, **steps}
        yield Trial(f"{size}-{recovered}", values, "finished", {"eval.loss": loss, "model.parameters": 100 * size})


@pytest.mark.parametrize(
    ("fields", "recovered", "expected"),
    [
        ({"pick": {"within": 0.05}}, {}, [0.9, 0.8]),
        ({"pick": {"within": 0.05}}, {0.9: 1.01, 0.8: 1.04}, [0.8, 0.6]),  # 0.7 is off the front
        ({"pick": {"within": 0.01}}, {}, [0.9]),  # the dense model wins, and has nothing to recover
        ({"constraints": {"eval.loss": "< 0.5", "model.parameters": "< 85"}}, {}, [0.8, 0.6]),
        ({"objectives": {"eval.loss": "min"}, "constraints": {"model.parameters": "< 85"}}, {}, [0.8]),
    ],
)
def test_only_sizes_that_may_win_are_recovered(make_phased, fields, recovered, expected):
    pruned = make_pruned({1.0: 1.0, 0.9: 1.04, 0.8: 1.1, 0.7: 1.4, 0.6: 1.3, 0.5: 2.0})
    trials = [WINNER, *pruned, *make_pruned(recovered, recovered=True)]
    values = list_recoveries(make_phased(**fields), trials, WINNER, SOURCE)
    assert values == [{RATE: 0.01, SIZE: size, "model.source": SOURCE} for size in expected]


@pytest.mark.parametrize(
    ("job", "fields", "named"),
    [
        ({"method": {**PRUNE, "name": "atp"}}, {}, "`atp`"),
        ({"train__max_steps": 0}, {}, "max_steps: 0"),
        ({}, {"space": {RATE: {"choice": [0.01]}}}, "no sizes"),
        ({}, {"space": {SIZE: {"uniform": [0.5, 1.0]}}}, "too many"),
        ({}, {"space": {SIZE: {"choice": [0.8]}, "method.recovery": {"choice": ["masked"]}}}, "method.recovery"),
        ({}, {"space": {SIZE: {"choice": [0.8]}, "output.quantize": {"choice": ["fp8"]}}}, "output.quantize"),
        ({}, {"space": {SIZE: {"choice": [0.8]}, RATE: {"choice": [0.1], "when": {SIZE: 0.8}}}}, "conditional"),
        (
            {"method": {**PRUNE, "teacher": {"source": "artifact:dense"}}},
            {"space": {SIZE: {"choice": [0.8]}, "method.teacher.alpha": {"choice": [0.1, 0.9]}}},
            "cannot vary `method.teacher.alpha`",
        ),
        ({}, {"objectives": {"model.parameters": "min"}}, "a score"),
    ],
)
def test_what_has_no_phases_is_refused(make_phased, job, fields, named):
    with pytest.raises(ConfigError, match=f"(?s)prune_after_tuning.*{named}.*hint"):
        make_phased(job, **fields)


def test_the_conclusion_names_the_dense_baseline_and_a_lead_that_steps_may_explain(make_phased):
    job = make_phased()
    trials = [WINNER, *make_pruned({1.0: 1.0, 0.8: 1.1, 0.6: 1.3})]
    assert describe_gain(job, trials).startswith("From the dense model, tuned with `sft`")
    for loss in (0.9, 1.05):
        text = " ".join(describe_phases(job, [*trials, *make_pruned({0.8: loss}, recovered=True)]))
        assert ("the cost of pruning is unknown" in text) == (loss < 1)


def test_further_workers_do_not_shorten_a_phase_below_one_trial():
    assert [estimate_pruning_seconds(6, workers, 900) for workers in (1, 2, 8, 64)] == [3600, 1800, 1200, 1200]


def test_sizes_of_an_earlier_dense_winner_do_not_count_as_tried(make_phased):
    trials = [WINNER, *make_pruned({1.0: 1.0, 0.8: 1.1})]
    assert list_untried_sizes(make_phased(), trials) == [{SIZE: 0.6}]
    better = Trial("009", {RATE: 0.03}, "finished", {"eval.loss": 0.9})
    assert len(list_untried_sizes(make_phased(), [*trials, better])) == 3


def test_a_sweep_keeps_the_calibration_that_it_began_with(make_phased, tmp_path):
    left_open = make_phased()
    fixed = make_phased({"method": PRUNE | {"calibration_rows": 32}})
    assert value_of(left_open.job, "method.calibration_rows", {}) is None

    write_stored_job(tmp_path, left_open)
    with pytest.raises(ConfigError, match="calibration_rows"):
        check_sweep(fixed, tmp_path)


def test_the_winner_is_pruned_once_to_each_size(make_phased, tmp_path, monkeypatch):
    pruned_sizes = []
    prune = recovery._prune

    def count_prunings(job, *arguments):
        pruned_sizes.append(job.method.remaining)
        return prune(job, *arguments)

    monkeypatch.setattr(recovery, "_prune", count_prunings)
    chat = {"model__chat_template": "chatml", "model__add_tokens": ["<|call|>"]}
    job = make_phased(chat, constraints={"eval.loss": "< 100"}, pick={"weights": {"model.parameters": 1}})
    folder = run_folder(job)

    def interrupt(place):
        if place.endswith("004"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        SerialEngine(job, after=interrupt).run()
    engine = SerialEngine(job)
    result = engine.run()

    trials = read_trials(folder)
    assert [job.get_phase(trial.values) for trial in trials] == [*["tune"] * 2, *["prune"] * 3, "recover"]
    assert [trial.step for trial in trials] == [4, 4, 0, 0, 0, 4]
    assert len(engine.rungs) == 2  # those of the dense trials
    assert pruned_sizes == [1.0, 0.8, 0.6]  # the recovery took its twin's model
    dense = min(trials[:2], key=lambda trial: trial.metrics["eval.loss"])
    assert trials[2].metrics["eval.loss"] == pytest.approx(dense.metrics["eval.loss"], abs=1e-4)
    assert result.details["best"] == "006" and result.details["baseline"]["trial"] == "001"

    artifacts = Artifacts(open_store(job.storage))
    (parent,) = artifacts.versions("探索-dense")
    assert artifacts.find(result.artifact).parents == (parent.ref,)
    assert "on the dense model" in (folder / "report.html").read_text(encoding="utf-8")
    assert not {"001", "002"} & {*json.loads((folder / "sweep.json").read_bytes())["front"]}

    # On its own, the winner prunes for itself, and ends where the trial did.
    alone = run_here(load(folder / "best.yaml"), tmp_path / "scratch")
    assert alone.metrics["eval.loss"] == pytest.approx(result.metrics["eval.loss"], abs=1e-5)


@pytest.mark.slow
def test_a_further_size_needs_no_tuning(make_phased):
    def make_sweep(*sizes):
        return make_phased({"adapter": "full"}, space={SIZE: {"choice": sizes}})

    SerialEngine(make_sweep(0.8)).run()
    job = make_sweep(0.8, 0.6)
    assert SerialEngine(job).run().status == "succeeded"
    phases = [(job.get_phase(trial.values), trial.values.get(SIZE)) for trial in read_trials(run_folder(job))]
    assert phases[:4] == [("tune", None), ("prune", 0.8), ("recover", 0.8), ("prune", 0.6)]
    assert len(Artifacts(open_store(job.storage)).versions("探索-dense")) == 1
