"""Regression checks: evaluation records, tolerances and the run's status."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from lmray.cli.app import app
from lmray.cli.run import EXIT_CODES
from lmray.config import Document, decode
from lmray.context import LocalContext
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate import program
from lmray.evaluate.recheck import (
    accept_regressions,
    add_evaluation,
    check_regressions,
    get_evaluation_statuses,
    resolve_versions,
)
from lmray.job import EvaluateJob, load
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluations, Scores
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.tiny import tiny_adapter_folder

PRODUCTION = Path(__file__).parents[3] / "configs/evaluate/production.yaml"


@pytest.fixture
def register(tiny_model, tmp_path):
    """Registers and promotes a version of `helper`."""
    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}

    def register_version(seed: int) -> str:
        folder = tiny_adapter_folder(tiny_model, tmp_path / f"adapter-{seed}", seed=seed)
        return artifacts.promote(artifacts.register("helper", folder, base=base).ref, "production").ref

    return register_version


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(**changes) -> EvaluateJob:
        tree = {
            "kind": "evaluate",
            "name": "again",
            "storage": str(tmp_path / "store"),
            "model": {"source": str(tiny_model), "dtype": "float32"},
            "data": {"train": [{"source": str(tiny_data)}], "eval": {"split": 0.25}, "max_length": 256},
            "targets": [{"label": "production", "adapter": "helper@production"}],
            "evaluate": {"tasks": ["loss", "f1"], "base": False, "max_examples": 2, "max_new_tokens": 2},
            "tolerances": {"eval.loss": 0.1},
        }
        return decode(EvaluateJob, Document("test", tree | changes))

    return make


def find_regressions(job: EvaluateJob, loss: float, *, f1: float = 0.5) -> list[str]:
    """The regressions reported for an evaluation with these metrics."""
    return check_regressions(
        job, {"production": Scores({"eval.loss": loss, "eval.f1": f1})}, resolve_versions(job), run="run"
    )


def accept(job: EvaluateJob, ref: str) -> None:
    accept_regressions(Artifacts(open_store(job.storage)), ref)


def test_unchanged_metrics_succeed_and_a_regression_fails(job, register, tmp_path, monkeypatch):
    version = register(1)

    def run():
        return program.evaluate(job(), LocalContext(run_folder(job()), scratch=tmp_path / "scratch"))

    first, second = run(), run()
    assert (first.status, second.status, second.details["worse"]) == ("succeeded", "succeeded", [])
    assert not run_folder(job()).with_name("again.1").exists(), "a daily check must not pile up runs"
    measure = program._evaluate_targets

    def worse(*args):
        found = measure(*args)
        found["production"].metrics["eval.loss"] += 0.2
        return found

    monkeypatch.setattr(program, "_evaluate_targets", worse)
    third = run()
    loss = first.metrics["eval.loss"]
    assert third.status == "failed"
    (message,) = third.details["worse"]
    assert message.startswith(f"{version}: eval.loss is {loss + 0.2:.4g}, was {loss:.4g}; ")
    assert json.loads((run_folder(job()) / "result.json").read_text())["status"] == "failed"
    found = Evaluations(open_store(str(tmp_path / "store"))).history("helper")
    assert [one.version for one in found] == [version] * 3
    assert [dict(one.worse) for one in found] == [{}, {}, {"eval.loss": pytest.approx(loss)}]
    assert found[0].metrics["eval.loss"] == pytest.approx(loss) and found[0].time > 0


def test_example_job_runs_and_exits_with_1_on_regression(register, tiny_model, tiny_data, tmp_path, monkeypatch):
    register(1)
    changes = {
        "model": {"source": str(tiny_model), "dtype": "float32"},
        "data": {"train": [{"source": str(tiny_data)}], "max_length": 256},
        "targets": [{"label": "production", "adapter": "helper@production"}],
        "data.eval.by": "topic",
        "evaluate.max_examples": 2,
        "evaluate.max_new_tokens": 2,
        "storage": str(tmp_path / "store"),
    }
    job = load(PRODUCTION).changed(changes)
    first = program.evaluate(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"))
    assert (first.status, EXIT_CODES[first.status]) == ("succeeded", 0)
    monkeypatch.setattr(program, "check_regressions", lambda *args, **kwargs: ["helper: eval.loss is 3, was 2"])
    find_regressions = program.evaluate(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"))
    assert (find_regressions.status, EXIT_CODES[find_regressions.status]) == ("failed", 1)


@pytest.mark.parametrize("has_digests", [True, False])
def test_the_previous_version_is_scored_again_on_new_rows(job, register, has_digests):
    scored = []

    def score(target, version, unseen_by):
        scored.append(version.ref)
        return Scores({"eval.loss": 0.3}, {"eval.loss": "easy"})

    def check(loss, rows):
        scores = Scores({"eval.loss": loss}, {"eval.loss": rows} if rows else {})
        return check_regressions(job(), {"production": scores}, resolve_versions(job()), run="run", score=score)

    first = register(1)
    check(6.0, "hard" if has_digests else None)
    second = register(2)
    (message,) = check(4.7, "easy")
    assert "4.7" in message and "0.3" in message and scored == [first]
    assert len(check(9.0, "harder")) == 1, "other rows do not clear a regression"
    accept(job(), second)
    assert check(9.0, "harder") == []
    assert check(19.0, "hardest") == [], "harder rows are no regression"
    assert len(check(9.5, "harder")) == 1

    third = register(3)
    (message,) = check(0.1, "other tokens")
    assert "cannot be compared" in message
    assert check(0.1, "other tokens") == [message]
    accept(job(), third)
    assert check(0.1, "other tokens") == [], "as its hint says"


def test_version_is_compared_with_its_first_evaluation(job, register):
    register(1)
    assert find_regressions(job(), 2.0) == [] == find_regressions(job(), 2.08)
    assert len(find_regressions(job(), 2.16)) == 1
    assert find_regressions(job(), 1.0) == [], "better is fine"
    assert len(find_regressions(job(), float("nan"))) == 1


def test_a_new_version_fails_until_the_command_in_its_message_accepts_it(job, register):
    first = register(1)
    find_regressions(job(), 2.0)
    register(2)
    [message] = find_regressions(job(), 2.5)
    assert "eval.loss is 2.5, was 2" in message and f"with {first}" in message
    assert find_regressions(job(), 2.5) == [message]

    third = register(3)
    [message] = find_regressions(job(), 2.5)
    assert f"with {first}" in message, "a version that has failed is no baseline"

    command = shlex.split(message.partition(": lmray ")[2])
    assert CliRunner().invoke(app, command).exit_code == 0
    assert find_regressions(job(), 2.55) == []
    with pytest.raises(ArtifactError, match="fails no regression check"):
        accept(job(), third)

    assert len(find_regressions(job(), 3.0)) == 1
    accept(job(), third)
    assert find_regressions(job(), 3.05) == []


def test_an_evaluation_without_tolerances_neither_clears_a_regression_nor_is_a_baseline(job, register):
    register(1)
    find_regressions(job(), 2.0)
    second = register(2)
    plain = job(tolerances={})
    for _ in range(2):
        add_evaluation(plain, plain.targets[0], second, Scores({"eval.loss": 2.5}), run="run")
        assert len(find_regressions(job(), 2.5)) == 1

    add_evaluation(plain, plain.targets[0], second, Scores({"eval.loss": 2.5}), run="run")
    (status,) = get_evaluation_statuses(job(), now=2**40)
    assert status.last is not None and status.last.worse


def test_evaluation_is_due_without_a_recent_record(job, register, monkeypatch):
    register(1)

    def due(now: float, **changes) -> bool:
        return any(one.is_due(interval_s=100.0, now=now) for one in get_evaluation_statuses(job(**changes), now=now))

    monkeypatch.setattr("lmray.store.artifacts.evaluations.time.time", lambda: 1000.0)
    assert due(1000.0), "never evaluated"
    find_regressions(job(), 2.0)
    assert [due(now) for now in (1000.0, 1099.9, 1100.0)] == [False, False, True]
    assert due(1000.0, targets=[{"label": "p", "adapter": "helper@production", "num_fewshot": 2}])
    assert not due(1000.0, name="other", tolerances={"eval.loss": 9.0}), "the settings are the same"
    assert due(1000.0, evaluate={"tasks": ["loss"]}), "the settings differ"
    register(2)
    assert due(1000.0), "another version"
    find_regressions(job(), 2.0)
    register(1)
    assert not due(1099.0), "rolled back to one that was evaluated"


def test_record_from_the_future_is_ignored(job, register, monkeypatch):
    register(1)
    for made in (1e6, 1000.0):
        monkeypatch.setattr("lmray.store.artifacts.evaluations.time.time", lambda made=made: made)
        find_regressions(job(), 2.0)
        (one,) = get_evaluation_statuses(job(), now=1000.0)
        assert (one.last and one.last.time) == (1000.0 if made == 1000.0 else None)


def test_promotion_during_the_run_does_not_change_the_target(job, register, tmp_path, monkeypatch):
    first, measure = register(1), program._evaluate_targets

    def promoted_meanwhile(pinned_job, *args):
        register(2)
        assert [target.adapter for target in pinned_job.targets] == [first]
        return measure(pinned_job, *args)

    monkeypatch.setattr(program, "_evaluate_targets", promoted_meanwhile)
    program.evaluate(job(), LocalContext(run_folder(job()), scratch=tmp_path / "scratch"))
    assert [one.version for one in Evaluations(open_store(str(tmp_path / "store"))).history("helper")] == [first]


def test_metric_direction_decides_what_is_a_regression(job, register):
    register(1)
    asks = job(tolerances={"eval.f1": 0.1})
    assert find_regressions(asks, 2.0, f1=0.5) == [] == find_regressions(asks, 9.0, f1=0.9)
    assert find_regressions(asks, 2.0, f1=0.45) == [] and len(find_regressions(asks, 2.0, f1=0.3)) == 1


def test_only_evaluations_with_equal_settings_are_compared(job, register, tiny_data):
    register(1)
    find_regressions(job(), 2.0)
    other = job(data={"train": [{"source": str(tiny_data)}], "eval": {"split": 0.5}, "max_length": 256})
    assert find_regressions(other, 5.0) == []
    assert len(find_regressions(job(name="other", tolerances={"eval.loss": 0.5}), 5.0)) == 1


def test_non_artifact_targets_are_evaluated_but_not_recorded(job, register, tmp_path):
    version = register(1)
    targets = [{"label": "base"}, {"label": "production", "adapter": "helper@production"}]
    assert resolve_versions(job(targets=targets)) == {"production": version}
    assert resolve_versions(job(targets=targets, tolerances={})) == {}
    for only in ({"label": "base"}, {"label": "folder", "adapter": str(tmp_path / "adapter-1")}):
        with pytest.raises(ConfigError, match="no target is an artifact"):
            program.prepare_evaluation(job(targets=[only]))


@pytest.mark.parametrize("name", ["eval.los", "eval.seconds", "train.samples"])
def test_tolerance_on_a_directionless_metric_is_rejected(job, name):
    with pytest.raises(ConfigError, match=f"`{name}` is not a metric"):
        job(tolerances={name: 0.1})


def test_tolerance_on_a_missing_metric_is_rejected(job, register):
    register(1)
    with pytest.raises(ConfigError, match=r"tolerances\.eval\.accuracy.* is not a metric") as caught:
        find_regressions(job(tolerances={"eval.accuracy": 0.1}), 2.0)
    assert "eval.loss, eval.f1" in str(caught.value)


def test_corrupt_record_is_reported(job, register):
    register(1)
    store = open_store(job().storage)
    store.put("artifacts/helper/evaluations/1.json", b"{")
    with pytest.raises(ArtifactError, match="evaluation record"):
        find_regressions(job(), 2.0)
