"""A sweep's decisions, with Tune's schedulers and searchers but no cluster: it ends with the best trial despite any
interruption."""

from __future__ import annotations

import json
import shutil

import pytest
from ray.tune.stopper import TimeoutStopper

from lmray.errors import DataError, LmrayError, OutOfMemoryError, RemoteError
from lmray.job import load
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store
from lmray.sweep.jobs import check_sweep, make_trial_job
from lmray.sweep.program import read_finished_result
from lmray.sweep.record import read_trials
from tests.on_ray.tune.sweeps import STEPS, InProcess, learn
from tests.unit.sweep.conftest import make  # noqa: F401  fixture

# ruff: noqa: F811


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "store" / "runs" / "探索"


def states_in(folder) -> dict[str, tuple[str, int]]:
    return {one.id: (one.state, one.step) for one in read_trials(folder)}


def failing(**errors):
    def before(engine, trial, until):
        if f"t{trial}" in errors:
            raise errors[f"t{trial}"]

    return before


@pytest.mark.parametrize("scheduler", ["asha", "median"])
def test_worse_trials_stop_early_and_best_is_registered(make, folder, capsys, scheduler):
    job = make(search={"name": "random", "num_trials": 12}, scheduler={"name": scheduler, "grace_steps": 2})
    engine = InProcess(job)
    result, trials = engine.run(progress=True), read_trials(folder)
    assert result.status == "succeeded" and len(trials) == 12
    assert {one.state for one in trials} == {"finished", "stopped"}
    assert {one.step for one in trials} <= {2, 4, STEPS}
    assert result.details["best"] == min(trials, key=lambda one: one.losses[2]).id
    assert all(engine.trained[one.id] == list(range(1, one.step + 1)) for one in trials), "no step twice"
    artifact = Artifacts(open_store(job.storage)).find("関数")
    assert artifact.ref == result.artifact and artifact.metrics["eval.loss"] == result.metrics["eval.loss"]
    best = load(folder / "best.yaml")
    assert best.adapter.r == result.details["values"]["adapter.r"] and best.name == "探索-best"
    stderr = capsys.readouterr().err
    assert "trials 12/12" in stderr and "stopped early at step 2" in stderr and f"finished at step {STEPS}" in stderr
    assert read_finished_result(job, folder).status == "already-done"


def test_baseline_runs_first_to_completion_and_gain_is_reported(make, folder):
    space = {"train.learning_rate": {"choice": [0.1, 0.03, 0.031]}}
    job = make(job={"train__learning_rate": 0.1}, space=space)

    def delay_baseline(engine, trial, until):  # so that it meets a better trial at the first rung
        if trial == "001" and "002" not in engine.trained:
            raise RemoteError("trial 001", "not yet")

    result = InProcess(job, delay_baseline).run()
    assert states_in(folder)["001"] == ("finished", STEPS)
    assert result.details["baseline"] == {"trial": "001", "metrics": {"eval.loss": pytest.approx(0.85)}}
    assert "eval.loss goes from 0.85 to 0.15" in (folder / "report.html").read_text(encoding="utf-8")


def test_job_value_outside_search_space_is_reported(make, folder):
    result = InProcess(make(job={"adapter__r": 8}, search={"num_trials": 2})).run()
    assert read_trials(folder)[0].values["train.learning_rate"] == 0.01 and "baseline" not in result.details
    assert "adapter.r=8 is outside the search space" in (folder / "report.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("scheduler", ["asha", "median"])
def test_resume_after_kill_trains_no_rung_twice(make, folder, tmp_path, scheduler):
    job = make(search={"num_trials": 5}, scheduler={"name": scheduler, "grace_steps": 2}, max_concurrent_trials=1)
    moments = []

    def copy_folder(engine, trial, until):  # what a kill at this moment would leave
        moments.append(shutil.copytree(folder, tmp_path / f"moment-{len(moments)}"))

    expected, states = InProcess(job, copy_folder).run(), states_in(folder)
    assert len(moments) >= 7 and ("stopped", 2) in states.values()
    for place in moments:
        shutil.rmtree(folder)
        shutil.copytree(place, folder)
        before, again = states_in(folder), InProcess(job)
        result = again.run()
        assert result.details == expected.details and states_in(folder) == states
        assert all(steps[0] == before.get(trial, ("", 0))[1] + 1 for trial, steps in again.trained.items())


def test_interrupt_saves_running_trials_and_sweep_resumes(make, folder):
    def interrupt(engine, trial, until):
        engine.recorder.num_interrupts = int(trial == "002")

    job = make(search={"num_trials": 3}, scheduler={"name": "asha", "grace_steps": 1}, max_concurrent_trials=2)
    assert InProcess(job, interrupt).run().status == "stopped" and not (folder / "result.json").exists()
    assert states_in(folder)["001"] == ("unfinished", 1) and len(read_trials(folder)) == 2
    assert json.loads((folder / "sweep.json").read_text())["status"] == "stopped"
    again = InProcess(job)
    assert again.run().status == "succeeded" and len(read_trials(folder)) == 3
    assert again.trained["001"] == list(range(2, STEPS + 1))


def test_spent_time_budget_registers_best_finished_trial(make, folder, monkeypatch):
    job = make(search={"num_trials": 6}, time_budget_s=60, max_concurrent_trials=1)
    first = InProcess(job)
    monkeypatch.setattr(TimeoutStopper, "stop_all", lambda self: "001" in first.trained)
    with pytest.raises(LmrayError, match="no trial finished within `time_budget_s` of 60 s"):
        first.run()
    second = InProcess(job)
    monkeypatch.setattr(TimeoutStopper, "stop_all", lambda self: "002" in second.trained)
    result = second.run()
    assert (result.status, result.details["best"], result.details["trials"]) == ("succeeded", "001", 2)
    assert read_finished_result(job, folder).status == "already-done"
    monkeypatch.undo()
    longer = job.changed({"time_budget_s": 3600})
    check_sweep(longer, folder)
    assert read_finished_result(longer, folder) is None and InProcess(longer).run().details["trials"] == 6


def test_plateau_ends_search(make, folder, capsys):
    fields = {"space": {"train.learning_rate": {"uniform": [0.03, 0.03001]}}, "scheduler": "none"}
    search = {"num_trials": 20, "plateau": {"top": 3, "std": 0.001}}
    assert InProcess(make(search=search, max_concurrent_trials=1, **fields)).run(progress=True).details["trials"] == 3
    assert "plateau: the best trials are alike" in capsys.readouterr().err
    search = {"num_trials": 6, "plateau": {"top": 3, "std": 1e-9}}
    assert InProcess(make(search=search, **fields)).run().details["trials"] == 6


@pytest.mark.parametrize("scheduler", ["asha", "median"])
def test_extending_finished_sweep_preserves_decisions(make, folder, scheduler):
    fields = {"scheduler": {"name": scheduler, "grace_steps": 2}}
    InProcess(make(search={"num_trials": 8}, max_concurrent_trials=4, **fields)).run()
    before = states_in(folder)
    space = {"adapter.r": {"choice": [2, 4, 16]}, "train.learning_rate": {"loguniform": [1e-4, 1e-1]}}
    more = InProcess(make(search={"num_trials": 14}, space=space, **fields))
    assert read_finished_result(more.job, folder) is None
    assert more.run().details["trials"] == 14 and read_finished_result(more.job, folder).status == "already-done"
    assert before.items() <= states_in(folder).items() and not before.keys() & more.trained.keys()


def test_new_trials_compete_with_earlier_attempts(make, folder):
    InProcess(make(space={"train.learning_rate": {"choice": [0.01, 0.03]}})).run()
    InProcess(make(space={"train.learning_rate": {"choice": [0.01, 0.03, 0.5]}}, max_concurrent_trials=1)).run()
    assert states_in(folder)["003"] == ("stopped", 2)


def test_trial_failure_does_not_end_sweep(make, folder):
    errors = failing(
        t001=DataError("rows.jsonl:3", "bad row"),
        t002=OutOfMemoryError("run `trial-002`", "ran out of memory at step 1"),
        t003=RemoteError("the store", "does not answer"),
    )
    result = InProcess(make(search={"num_trials": 6}), errors).run()
    assert result.status == "succeeded"
    assert [group["trials"] for group in result.details["failures"]] == [["001"], ["002"], ["003"]]
    assert json.loads((folder / "sweep.json").read_bytes())["failures"] == result.details["failures"]
    assert "3 of 6 trials" in (folder / "report.html").read_text(encoding="utf-8")
    trials = read_trials(folder)
    assert [one.state for one in trials[:3]] == ["failed", "oom", "failed"] and len(trials) == 6
    assert "rows.jsonl:3: bad row" in trials[0].error and "does not answer" in trials[2].error
    again = InProcess(make(search={"num_trials": 7}))
    again.run()
    assert again.trained.keys() == {"003", "007"}, "only transient failures are retried"


def test_best_stopped_trial_finishes_if_all_others_failed(make, folder):
    def fail_late(engine, trial, until):
        if trial == "001" and until > 4:
            raise DataError("rows.jsonl:3", "bad row")

    space = {"train.learning_rate": {"choice": [0.01, 0.2, 0.3]}}
    result = InProcess(make(space=space, max_concurrent_trials=1), fail_late).run()
    assert result.details["values"] == {"train.learning_rate": 0.2}
    assert sorted(state for state, _ in states_in(folder).values()) == ["failed", "finished", "stopped"]


def test_error_names_cause_when_all_trials_fail(make, folder):
    error = DataError("rows.jsonl:3", "the reason")
    with pytest.raises(LmrayError, match=r"all 2 trials failed: rows.jsonl:3: the reason"):
        InProcess(make(search={"num_trials": 2}), failing(t001=error, t002=error)).run()
    assert json.loads((folder / "sweep.json").read_text())["status"] == "failed"


def test_unsatisfied_constraints_name_nearest_trial_and_can_be_loosened(make):
    fields = {"search": {"num_trials": 4}, "objectives": {"eval.loss": "min", "model.parameters": "min"}}
    with pytest.raises(LmrayError, match=r"no trial .* model.parameters <= 1500") as caught:
        InProcess(make(constraints={"model.parameters": "<= 1500"}, **fields)).run()
    assert "adapter.r=2" in str(caught.value) and "model.parameters 2,000" in str(caught.value)
    for limit, parameters in ((2000, 2000), (9000, 4000)):
        again = InProcess(make(constraints={"model.parameters": f"<= {limit}"}, pick={"within": 0.0}, **fields))
        assert again.run().metrics["model.parameters"] <= parameters and again.trained == {}


def test_speed_is_evaluated_once_after_all_trials(make):
    objectives = {"eval.loss": "min", "eval.decode_tokens_per_s": "max"}
    job = make(job={"evaluate__tasks": ["decode_speed", "loss"]}, search={"num_trials": 3}, objectives=objectives)
    first = InProcess(job, lambda engine, trial, until: engine.evaluated and pytest.fail("evaluated during a trial"))
    assert first.run().metrics["eval.decode_tokens_per_s"] == 100 and len(first.evaluated) == 3
    again = InProcess(job.changed({"search.num_trials": 4}))
    again.run()
    assert again.evaluated == ["runs/探索/trials/004/measured"]


def store_trial(job, folder, name, rate, *, until, **files):
    values = {"adapter.r": 2, "train.learning_rate": rate}
    write_json(folder / "trials" / name / "trial.json", {"values": values})
    learn(make_trial_job(job, values, name), folder / "trials" / name, until)
    for file, content in files.items():
        write_json(folder / "trials" / name / f"{file}.json", content)


def test_first_release_sweep_resumes_without_reading_pickles(make, folder):
    job = make(search={"num_trials": 5})
    store_trial(job, folder, "5f2c1_00000", 0.02, until=None)
    store_trial(job, folder, "5f2c1_00001", 0.09, until=3, stopped={"step": 3})
    store_trial(job, folder, "5f2c1_00002", 0.03, until=2)
    (folder / "tune").mkdir()
    (folder / "tune" / "tuner.pkl").write_bytes(b"no pickle")
    again = InProcess(job)
    assert again.run().details["trials"] == 5 and states_in(folder)["5f2c1_00001"] == ("stopped", 3)
    assert {name: steps for name, steps in again.trained.items() if "_" in name} == {"5f2c1_00002": [3, 4, 5, 6, 7, 8]}


def test_second_release_trials_awaiting_promotion_are_decided(make, folder):
    job = make(search={"num_trials": 3})
    store_trial(job, folder, "001", 0.06, until=None)
    store_trial(job, folder, "002", 0.09, until=2, stopped={"step": 2})
    store_trial(job, folder, "003", 0.03, until=2, stopped={"step": 2})
    again = InProcess(job)
    assert again.run().details["best"] == "003" and again.trained == {"003": [3, 4, 5, 6, 7, 8]}
    assert states_in(folder)["002"] == ("stopped", 2) and read_trials(folder)[1].is_final
