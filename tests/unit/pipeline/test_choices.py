"""What a pipeline's steps leave out: the data of the training that they follow, and the gates before a promotion."""

from __future__ import annotations

import pytest
import yaml

from lmray.config import Document, decode, dump, dump_written
from lmray.context import LocalContext
from lmray.data.examples import read_examples
from lmray.errors import ConfigError
from lmray.job import PipelineJob, TrainJob, load
from lmray.job.step_defaults import get_data_step
from lmray.pipeline.choices import choose_gates, promotes_to_production
from lmray.pipeline.graph import format_graph
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import write_jsonl
from tests.support.in_process import run_in_process
from tests.unit.pipeline.conftest import EVALUATE, FORCE, MODEL, PROMOTE, TRAIN

STEPS = {"train": {"job": TRAIN}, "evaluate": {"job": EVALUATE}, "promote": PROMOTE}
WITHOUT_DATA = {name: value for name, value in EVALUATE.items() if name != "data"}
LABEL = {"kind": "synthesize", "model": MODEL, "recipe": {"name": "label", "unlabeled": "pypi:y"}}
RETRAIN = {"steps.train.job.train.learning_rate": 0.5}


def list_gated(job: PipelineJob) -> list[str]:
    return [name for name, step in job.steps.items() if step.gate == ("auto",)]


def test_promotion_without_a_gate_takes_no_model_that_is_wrong_or_worse(fake, make, stages):
    job = make(STEPS)
    assert "chosen gate" in "".join(format_graph(job))
    fake.score = 0.0
    assert fake(job).status == "failed" and not stages()

    fake.score = 0.5
    assert fake(job.changed({"steps.train.job.train.learning_rate": 0.1})).status == "succeeded"
    first = stages()

    fake.score = 0.4
    (failure,) = fake(job.changed(RETRAIN)).details["failed"]
    assert "production.eval.exact_match" in failure and stages() == first
    assert fake(job.changed(RETRAIN | {"steps.evaluate.gate": []})).status == "failed" and stages() == first


def test_default_gate_goes_to_all_scores_before_the_promotion(make):
    assert list_gated(make(STEPS)) == ["train", "evaluate"]
    assert list_gated(make(STEPS | {"evaluate": {"job": EVALUATE, "after": ["promote"]}})) == ["train"]
    assert list_gated(make(STEPS | {"label": {"job": LABEL}})) == ["train", "evaluate", "label"]
    assert not list_gated(make({"train": {"job": TRAIN}, "label": {"job": LABEL}}))
    assert not list_gated(make(STEPS | {"train": {"job": TRAIN, "gate": ["eval.loss < 1"]}}))
    assert not list_gated(make(STEPS).changed({"steps.train.gate": []}))


@pytest.mark.parametrize(
    ("changes", "metrics", "gates"),
    [
        ({}, {"eval.accuracy": 0.9, "base.accuracy": 0.1}, ["eval.accuracy > base.accuracy"]),
        ({}, {"eval.accuracy": 1.0, "base.accuracy": 1.0}, ["eval.accuracy >= base.accuracy"]),
        ({"evaluate": {"tasks": ["f1"]}}, {"eval.f1": 0.9, "base.f1": 0.1}, ["eval.f1 > base.f1"]),
        ({}, {}, ["eval.loss < base.loss"]),
        ({"method": "dpo"}, {"eval.preference_accuracy": 0.7}, ["eval.preference_accuracy > 0.5"]),
    ],
)
def test_default_gate_is_on_the_tasks_score(make, changes, metrics, gates):
    job = make({"train": {"job": TRAIN | changes}}).steps["train"].job
    assert choose_gates(job, {"eval.loss": 1.0, "base.loss": 2.0} | metrics, replaces_production=False) == gates


@pytest.mark.parametrize("was_interrupted", [False, True])
def test_stored_pipeline_without_a_gate_gets_one_only_for_its_next_version(fake, make, stages, was_interrupted):
    job = make(STEPS | {"promote": FORCE})
    fake.score = 0.0
    ungated = job.changed({"steps.evaluate.gate": []})
    fake(ungated, stop=lambda: was_interrupted and "train" in fake.ran)
    path = run_folder(job) / "job.yaml"
    record = yaml.safe_load(path.read_text())
    record["written"].remove("steps.evaluate.gate")
    path.write_text(yaml.safe_dump(record))

    assert fake(job).status == ("succeeded" if was_interrupted else "already-done")
    first = stages()
    assert fake(job.changed(RETRAIN)).status == "failed" and stages() == first


def test_gate_may_name_the_score_of_a_task_that_the_plan_chooses(fake, make):
    short = {"kind": "train", "model": MODEL, "data": "pypi:x"}
    job = make({"train": {"job": short, "gate": ["eval.accuracy > base.accuracy"]}})
    (failure,) = fake(job).details["failed"]  # the fake reports only a loss
    assert "steps.train.job.evaluate.tasks" in failure
    with pytest.raises(ConfigError, match="does not report"):
        make({"train": {"job": short, "gate": ["eval.acuracy > 0.5"]}})


def test_step_inherits_the_data_of_the_training_that_it_follows(make):
    staged = {"promote": {"artifact": "${steps.other.artifact}", "stage": "staging"}}
    targets = [
        {"label": "a", "adapter": "${steps.train.artifact}"},
        {"label": "b", "adapter": "${steps.stage.artifact}"},
    ]
    steps = {"train": {"job": TRAIN}, "other": {"job": TRAIN}, "stage": staged, "own": {"job": EVALUATE}}
    steps["both"] = {"job": WITHOUT_DATA | {"targets": targets}}
    steps["label"] = {"job": LABEL, "after": ["train"]}
    steps["alone"] = {"job": LABEL}
    job = make(steps)

    inherited = {name: get_data_step(step.job) for name, step in job.steps.items() if step.job}
    assert {name: other for name, other in inherited.items() if other} == {"both": "other", "label": "train"}
    assert "data" not in dump_written(job)["steps"]["both"]["job"]
    for tree in (dump(job), dump_written(job)):
        assert dump(decode(PipelineJob, Document("copy", tree))) == dump(job)
    with pytest.raises(ConfigError, match="has no `data`"):
        make({"evaluate": {"job": WITHOUT_DATA | {"targets": [{"label": "base"}]}}})


@pytest.mark.integration
def test_later_steps_read_the_rows_that_the_training_chose_also_after_new_rows(make, tiny_model, tmp_path):
    short = {"kind": "train", "model": str(tiny_model), "train": {"max_steps": 1}, "evaluate": {"tasks": ["loss"]}}
    steps = {
        "train": {"job": short | {"data": str(tmp_path / "faq.jsonl")}},
        "more": {"job": short | {"model": "artifact:${steps.train.artifact}"}},
        "evaluate": {"job": WITHOUT_DATA | {"model": str(tiny_model), "evaluate": {"tasks": ["loss"]}}},
    }
    job = make(steps, max_concurrent_steps=1)
    context = LocalContext(run_folder(job), scratch=tmp_path / "scratch")

    for count in (20, 30):
        write_jsonl(tmp_path / "faq.jsonl", [{"Frage": f"What is {n}?", "Antwort": f"{n}."} for n in range(count)])
        result = pipeline(job, context, StepExecutor(run_in_process))
        assert result.status == "succeeded", result.details.get("failed")
        losses = [result.details["steps"][name]["metrics"]["eval.loss"] for name in ("train", "evaluate")]
        assert losses[1] == pytest.approx(losses[0], rel=1e-3)

        first, second = (load(f"{run_folder(job)}.{name}/job.yaml") for name in ("train", "more"))
        assert list(read_examples(first.data).eval) == list(read_examples(second.data).eval)
    assert pipeline(job, context, StepExecutor(run_in_process)).status == "already-done"


@pytest.mark.integration
def test_next_version_of_a_short_training_is_compared_with_production(make, tiny_model, tmp_path):
    short = {"kind": "train", "model": str(tiny_model), "data": str(tmp_path / "faq.jsonl"), "output": "colours"}
    job = make({"train": {"job": short | {"train": {"learning_rate": 0.02, "max_steps": 30}}}, "promote": PROMOTE})
    context = LocalContext(run_folder(job), scratch=tmp_path / "scratch")

    versions = []
    for count in (10, 30):
        write_jsonl(tmp_path / "faq.jsonl", [{"prompt": f"{n}?", "completion": "y"} for n in range(count)])
        result = pipeline(job, context, StepExecutor(run_in_process))
        assert result.status == "succeeded", result.details.get("failed")
        versions.append(result.artifact)

    comparison = result.details["steps"]["train"]["gate"][-1]
    assert "production.eval.exact_match" in comparison["gate"] and comparison["version"] == versions[0] != versions[1]
    assert pipeline(job, context, StepExecutor(run_in_process)).status == "already-done"


def test_an_embedder_that_decides_may_tie_with_its_frozen_base():
    data = {"train": {"source": "a.csv", "mapping": "decision"}, "eval": 0.1}
    job = TrainJob(name="a", model="embedder", data=data, method="embed", evaluate={"tasks": ["decision"]})
    gates = choose_gates(job, {"eval.accuracy": 0.875, "base.accuracy": 0.875}, replaces_production=False)
    assert gates == ["eval.accuracy >= base.accuracy"]


def test_an_evaluation_of_preferences_is_not_gated_on_the_loss_of_its_chosen_answers(make):
    job = make(STEPS).steps["evaluate"].job.changed({"data_kind": "pairs", "evaluate.tasks": ["loss"]})
    assert choose_gates(job, {"eval.loss": 2.0, "base.loss": 1.0}, replaces_production=True) == []


def test_a_promotion_and_an_export_may_be_only_their_artifact(make):
    artifact = "${steps.train.artifact}"
    job = make({"train": {"job": TRAIN}, "promote": {"promote": artifact}, "export": {"export": artifact}})
    assert job.steps["promote"].promote.artifact == job.steps["export"].export.artifact == artifact
    assert list_gated(job) == ["train"]
    assert job.changed({"steps.promote.promote.stage": "staging"}).steps["promote"].promote.artifact == artifact


@pytest.mark.parametrize(("tasks", "compares"), [(["exact_match"], False), (["loss"], True), (None, True)])
def test_a_training_leaves_production_only_to_an_evaluation_with_a_score(make, tasks, compares):
    evaluation = EVALUATE | {"evaluate": {"tasks": tasks} if tasks else {}}
    job = make(STEPS | {"evaluate": {"job": evaluation}})
    assert promotes_to_production(job, dump(job)["steps"], "train") == compares
