"""The baselines and suspect labels of a run, on a tiny model."""

from __future__ import annotations

import shlex

import pytest

from lmray.cli.version_text import format_version, read_version_facts
from lmray.config.reader import parse_value
from lmray.evaluate.baseline_report import format_next_run
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.suspect_labels import SUSPECTS_FILE, read_suspect_labels
from lmray.job import TrainJob, load
from lmray.models.default_models import (
    LARGER_EMBEDDER,
    MULTILINGUAL_EMBEDDER,
    SMALL_EMBEDDER,
    SMALL_MODEL,
    SMALL_TEACHER,
)
from lmray.models.spec import ModelSpec
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.train.ending.baselines import choose_next_run, make_embedder_run
from tests.support.in_process import run_in_process

TEAMS = ("card", "loan", "payroll")
MAPPING = {"name": "decision", "input": "ticket", "label": "team", "instructions": "Team?", "choices": TEAMS}


def make_rows(numbers: range) -> list[dict[str, str]]:
    return [{"ticket": f"{number} " + "yzx"[number % 3] * 12, "team": TEAMS[number % 3]} for number in numbers]


@pytest.fixture
def job(tiny_model, tmp_path) -> TrainJob:
    rows = make_rows(range(30))
    rows[6]["team"] = "loan"
    train = write_jsonl(tmp_path / "train.jsonl", rows)
    test = write_jsonl(tmp_path / "test.jsonl", make_rows(range(100, 124)))
    job = tiny_job(tiny_model, train, open_store().location, train={"max_steps": 1}, output={"artifact": "router"})
    data = {
        "train": [{"source": str(train), "mapping": MAPPING}],
        "eval": {"split": None, "sources": [{"source": str(test), "mapping": MAPPING}]},
        "max_length": 256,
    }
    return job.changed({"data": data, "evaluate.tasks": ["decision"]})


def load_next_job(result) -> TrainJob:
    program, verb, *arguments = shlex.split(format_next_run(result.run, result.details["baselines"]["next"]))
    assert (program, verb) == ("lmray", "run")
    return load(*arguments)


@pytest.mark.integration
def test_a_run_that_loses_says_so_and_its_next_command_runs(job, tmp_path):
    result = run_here(job, tmp_path / "scratch")
    linear = result.details["baselines"]["scores"]["linear classifier"]
    assert (linear["metrics"]["eval.accuracy"], linear["verdicts"]) == (1.0, {"tuned": "worse"})
    assert linear["deltas"]["tuned"]["eval.accuracy"]["delta"] == pytest.approx(result.metrics["eval.accuracy"] - 1)

    registry = Artifacts(open_store())
    shown = format_version(registry, read_version_facts(registry, registry.find("router"))).splitlines()
    scores = f"accuracy {result.metrics['eval.accuracy']:.4g} against 1, on 24 unseen rows"
    assert f"baseline  worse than the linear classifier: {scores}" in shown[: shown.index("")]

    first = read_suspect_labels(run_folder(job))[0]
    assert first.file.endswith("train.jsonl")
    assert (first.row, first.label, first.likelier_label) == (7, "loan", "card")
    report = (run_folder(job) / "report.html").read_text(encoding="utf-8")
    assert "is worse than the linear classifier" in report and first.input in report

    assert run_here(load_next_job(result), tmp_path / "next").metrics["train.steps"] == 2

    # Other tasks end the run again, which must not keep the earlier suspects.
    rescored = run_here(job.changed({"evaluate.tasks": ["loss"]}), tmp_path / "loss")
    assert not rescored.details["baselines"]["scores"] and not (run_folder(job) / SUSPECTS_FILE).exists()
    assert run_here(load_next_job(rescored), tmp_path / "again").details["baselines"]["scores"]


@pytest.mark.integration
def test_a_failing_baseline_leaves_the_run_and_an_evaluation_has_baselines_only_with_training_rows(
    job, tmp_path, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr("lmray.train.ending.baselines.compare_with_baselines", lambda *_, **__: 1 / 0)
        result = run_here(job, tmp_path / "scratch")
    assert result.status == "succeeded" and "ZeroDivisionError" in result.details["baselines"]["failed"]["baselines"]

    data = [str(tmp_path / "test.jsonl")]
    whole = run_in_process(make_job(EvaluateCommand(["router"], "decision", data, max_examples=5)))
    assert "baselines" not in whole.details

    data = [str(write_jsonl(tmp_path / "new.jsonl", make_rows(range(200, 230))))]
    split = run_in_process(make_job(EvaluateCommand(["router", "base"], "decision", data, split=0.3)))
    linear = split.details["baselines"]["scores"]["linear classifier"]
    assert linear["num_fitted"] == 30 - split.details["rows"]
    for label, metrics in split.details["targets"].items():
        lead = metrics["eval.accuracy"] - linear["metrics"]["eval.accuracy"]
        assert linear["deltas"][label]["eval.accuracy"]["delta"] == pytest.approx(lead)


@pytest.mark.integration
def test_a_training_and_an_evaluation_compare_only_the_rows_that_the_model_has_not_seen(job, tmp_path):
    write_jsonl(tmp_path / "test.jsonl", make_rows(range(20, 44)))
    result = run_here(job.changed({"data.score_seen_rows": True}), tmp_path / "scratch")
    baselines = result.details["baselines"]
    assert (baselines["unseen"]["num_seen"], baselines["unseen"]["num_rows"]) == (10, 14)
    assert baselines["suspects"]["num_checked"] == 30

    data = [str(tmp_path / "test.jsonl")]
    targets = ["router", "base", "data.score_seen_rows=true"]
    details = run_in_process(make_job(EvaluateCommand(targets, "decision", data, split=0.5))).details
    unseen = details["baselines"]["unseen"]
    assert unseen["num_seen"] == details["seen_rows"]["router"] == details["rows"] - unseen["num_rows"]


def test_the_next_run_is_a_valid_job_that_keeps_the_earlier_run():
    fields = {"name": "a" * 64, "data": {"train": [{"source": "a.csv"}]}, "output": {"artifact": "router"}}
    small = TrainJob.model_validate(fields | {"model": {"source": SMALL_MODEL.source}})
    other = small.changed({"model.source": "other", "train.learning_rate": 2e-5, "train.num_train_epochs": 1.5})

    def follow(job: TrainJob, *, has_peaked: bool) -> TrainJob:
        overrides = choose_next_run(job, has_peaked=has_peaked)["overrides"]
        followed = job.changed({key: parse_value(value, key) for key, value in overrides.items()})
        assert followed.name != job.name
        return followed

    larger = follow(small, has_peaked=True)
    assert (larger.model.source, larger.output.artifact) == (SMALL_TEACHER.source, "router-larger")
    assert follow(other, has_peaked=True).train.learning_rate == 1e-5
    assert follow(other, has_peaked=False).train.num_train_epochs == 3
    assert follow(follow(other, has_peaked=False), has_peaked=False).train.num_train_epochs == 6


def test_the_advice_for_an_embedder_fits_an_embedder_and_the_language():
    data = {"train": [{"source": "a.csv", "mapping": MAPPING}], "over_long": "truncate"}
    fields = {"name": "a" * 64, "data": data, "method": "embed", "output": {"artifact": "b" * 64}}
    job = TrainJob.model_validate(fields | {"model": {"source": SMALL_EMBEDDER.source}})

    def follow(job: TrainJob, embedder: str) -> TrainJob:
        overrides = choose_next_run(job, has_peaked=False, embedder=embedder)["overrides"]
        return job.changed({key: parse_value(value, key) for key, value in overrides.items()})

    assert follow(job, SMALL_EMBEDDER.source).model.source == LARGER_EMBEDDER
    multilingual = follow(job, MULTILINGUAL_EMBEDDER)
    assert multilingual.model.source == MULTILINGUAL_EMBEDDER and multilingual.output != job.output
    assert follow(multilingual, MULTILINGUAL_EMBEDDER).train.num_train_epochs == 2 * job.train.num_train_epochs


def test_the_embedders_run_drops_what_was_for_the_language_model():
    fields = {
        "name": "a",
        "model": {"source": "x", "quantization": "nf4", "chat_template_kwargs": {"enable_thinking": False}},
        "data": {"train": [{"source": "a.csv", "mapping": MAPPING}], "eval": {"split": 0.1}, "packing": True},
        "train": {"max_steps": 3, "neftune_noise_alpha": 5},
        "evaluate": {"tasks": ["loss", "decision"], "group_by": ["language"]},
        "output": {"artifact": "a", "quantize": "merged"},
    }
    overrides = make_embedder_run(TrainJob.model_validate(fields), "y")["overrides"]
    job = TrainJob.model_validate(fields).changed({key: parse_value(value, key) for key, value in overrides.items()})
    assert (job.model, job.method.name, job.train.max_steps) == (ModelSpec(source="y"), "embed", None)
    assert (job.evaluate.group_by, job.output.artifact) == (("language",), "a-embedder")


@pytest.mark.integration
def test_a_job_with_other_rows_beside_its_decisions_gets_baselines_and_no_embedder(tiny_model, tmp_path):
    def write(name: str, numbers: range) -> dict:
        rows = [{"ticket": f"my {TEAMS[number % 3]} {number}", "team": TEAMS[number % 3]} for number in numbers]
        return {"source": str(write_jsonl(tmp_path / name, rows)), "mapping": MAPPING}

    texts = write_jsonl(tmp_path / "texts.jsonl", [{"text": f"page {number}"} for number in range(4)])
    changes = {
        "data__train": [write("train.jsonl", range(30)), {"source": str(texts)}],
        "data__eval": {"sources": [write("test.jsonl", range(100, 112))]},
        "train__max_steps": 1,
        "evaluate": {"tasks": ["decision"], "base": False},
    }
    baselines = run_here(tiny_job(tiny_model, texts, tmp_path / "store", **changes), tmp_path).details["baselines"]
    assert baselines["scores"] and not baselines["failed"]
    assert "next" in baselines and "embedder" not in baselines
