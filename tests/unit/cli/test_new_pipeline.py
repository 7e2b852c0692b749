"""`lmray new train --documents` and `--unlabeled`: the generated pipeline passes `lmray check` and runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from lmray.context import LocalContext
from lmray.data.provenance import make_provenance
from lmray.data.retrieval import read_retrieval_examples
from lmray.data.spec import DataSpec
from lmray.job import load
from lmray.job.step_defaults import get_data_step
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from lmray.train.choices import choose_values
from tests.pooling_models import make_rows, save_model
from tests.support.in_process import run_in_process

DOCUMENTS = "my docs: #1"


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("lmray.scheduling.resources.hardware.measure_flops", lambda *_, **__: 1e12)
    write_jsonl(Path("faq.jsonl"), [{"Frage": f"{index // 2}?", "Antwort": "yes"} for index in range(60)])
    Path("tickets.csv").write_text("id,text\n1,70?\n2,71?\n3,72?\n", encoding="utf-8")
    Path(DOCUMENTS).mkdir()
    Path(DOCUMENTS, "a.md").write_text("The red chair is in the hall.", encoding="utf-8")
    generated = {"prompt": "a?", "completion": "b", "provenance": make_provenance([1])}
    write_jsonl(Path("new.jsonl"), [generated] * 300)


@pytest.fixture
def new(cli, tiny_model):
    """The job that the arguments give, once it has passed the check."""

    def make(*arguments: str):
        result = cli("new", "train", "--model", tiny_model, *arguments)
        assert result.code == 0, result.err
        Path("job.yaml").write_text(result.out, encoding="utf-8")
        checked = cli("check", "job.yaml")
        assert checked.code == 0, checked.err + result.out
        return load("job.yaml")

    return make


def test_with_labeled_rows_every_step_holds_out_the_same_ones_and_a_gate_guards_production(new):
    job = new("faq.jsonl", "--documents", DOCUMENTS, "--unlabeled", "tickets.csv")
    assert job.request_resources().is_preemptible
    steps = job.steps
    assert list(steps) == ["teacher", "questions", "labels", "train", "promote"]
    train = steps["train"].job
    assert [one.source for one in train.data.train] == ["faq.jsonl", "${steps.questions.data}", "${steps.labels.data}"]
    for name in ("teacher", "questions"):
        assert (steps[name].job.data.train, steps[name].job.data.eval) == (train.data.train[:1], train.data.eval), name
    assert get_data_step(steps["labels"].job) == "teacher"
    assert steps["labels"].job.recipe.unlabeled[0].mapping.prompt == "text"
    assert steps["train"].gate == ("auto",) and steps["promote"].promote.stage == "production"


@pytest.mark.parametrize(
    "arguments", [("--documents", DOCUMENTS), ("--unlabeled", "tickets.csv"), ("new.jsonl", "--documents", DOCUMENTS)]
)
def test_without_real_rows_the_result_goes_to_staging_only(new, arguments):
    steps = new(*arguments).steps
    assert len(steps) == 3 and steps["promote"].promote.stage == "staging" and steps["train"].job.data.eval is None


@pytest.mark.integration
def test_an_override_of_the_adapter_is_for_the_student(new):
    steps = new("faq.jsonl", "--unlabeled", "tickets.csv", "adapter=full").steps
    assert (steps["teacher"].job.adapter.name, steps["train"].job.adapter.name) == ("lora", "full")


def test_the_validation_set_is_sized_by_the_real_rows(new):
    assert choose_values(new("new.jsonl")).data.eval is None
    assert choose_values(new("new.jsonl", "faq.jsonl")).data.eval.split == 0.2


def test_the_pipeline_labels_trains_and_promotes_only_a_model_that_answers_rightly(new, tmp_path):
    changes = {"steps.teacher.job.train.learning_rate": 0.02, "steps.train.job.train.max_steps": 3}
    write_jsonl(Path("faq.jsonl"), [{"prompt": f"{index}?", "completion": "y"} for index in range(10)])
    job = new("faq.jsonl", "--unlabeled", "tickets.csv").changed(changes | {"steps.teacher.job.train.max_steps": 30})
    context = LocalContext(run_folder(job), scratch=tmp_path / "scratch")
    result = pipeline(job, context, StepExecutor(run_in_process))
    scores = result.details["steps"]["train"]["metrics"]
    assert scores["eval.loss"] < scores["base.loss"] and scores["eval.exact_match"] == 0
    assert result.status == "failed" and not Artifacts(open_store()).stages("faq")

    job = job.changed({"steps.train.job.train.learning_rate": 0.02, "steps.train.job.train.max_steps": 30})
    result = pipeline(job, context, StepExecutor(run_in_process))
    assert result.status == "succeeded", result.details.get("failed")
    assert Artifacts(open_store()).find("faq@production").ref == result.artifact


@pytest.mark.integration
def test_a_pipeline_that_trains_all_weights_evaluates_and_promotes_a_model(new, tmp_path):
    write_jsonl(Path("faq.jsonl"), [{"prompt": f"{index}?", "completion": "y"} for index in range(10)])
    changes = {"steps.teacher.job.train.learning_rate": 0.02, "steps.teacher.job.train.max_steps": 30}
    changes["steps.train.job.train.learning_rate"] = 1e-2
    job = new("faq.jsonl", "--unlabeled", "tickets.csv", "adapter=full", "train.max_steps=30").changed(changes)
    result = pipeline(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"), StepExecutor(run_in_process))
    assert result.status == "succeeded", result.details.get("failed")
    assert Artifacts(open_store()).find("faq@production").kind == "model"


def test_unusable_input_exits_2_without_output(cli, tiny_model, base_model):
    write_jsonl(Path("numbers.jsonl"), [{"a": 1}] * 2)
    write_jsonl(Path("photos.jsonl"), [{"prompt": "a", "completion": "b", "image": "a.png"}])
    cases = {
        (): "--documents FOLDER",
        ("faq.jsonl", "--teacher", "big"): "nothing to work on",
        ("--documents", "nowhere"): "no such file",
        ("--documents", DOCUMENTS, "--teacher", base_model): "no chat template",
        ("--documents", DOCUMENTS, "--name", "a/b"): "name",
        ("--unlabeled", f"{DOCUMENTS}/a.md"): "a single prompt",
        ("--unlabeled", "numbers.jsonl"): "--mapping",
        (f"{DOCUMENTS}/a.md", "--unlabeled", "tickets.csv"): "is plain text",
        ("photos.jsonl", "--unlabeled", "tickets.csv"): "has images",
    }
    for arguments, message in cases.items():
        result = cli("new", "train", "--model", tiny_model, *arguments)
        assert (result.code, result.out) == (2, "") and message in result.err, (arguments, result.err)


def test_embedder_learns_to_find_the_passage_of_each_question(new, tiny_model, tmp_path):
    write_jsonl(Path("real.jsonl"), make_rows(4))
    models = "--model", save_model(tmp_path / "encoder", "encoder"), "--teacher", tiny_model
    steps = new("--embed", "real.jsonl", "--documents", DOCUMENTS, *models).steps
    assert list(steps) == ["questions", "train", "promote"] and steps["promote"].promote.stage == "staging"
    assert steps["train"].gate and steps["train"].job.data.eval.sources[0].source == "real.jsonl"
    assert not new("--embed", "--documents", DOCUMENTS, *models).steps["train"].gate
    turns = [{"role": "user", "content": "Where?"}, {"role": "assistant", "content": "There."}]
    write_jsonl(Path("qa.jsonl"), [{"messages": turns, "provenance": make_provenance([]) | {"passage": "The hall."}}])
    (example,) = read_retrieval_examples(DataSpec(train=[{"source": "qa.jsonl"}])).train
    assert [turn["content"] for turn in example.messages] == ["Where?", "The hall."]


@pytest.mark.integration
def test_a_teacher_writes_no_preferences_and_both_hints_work(cli, new, tiny_model):
    write_jsonl(Path("pairs.jsonl"), [{"prompt": f"{one}?", "chosen": "yes", "rejected": "no"} for one in range(20)])
    result = cli("new", "train", "--model", tiny_model, "pairs.jsonl", "method=dpo", "--unlabeled", "tickets.csv")
    assert result.code != 0 and "leave out `--unlabeled`" in result.err and "use `method: dpo`" not in result.err

    assert new("pairs.jsonl", "method=dpo").method.name == "dpo"
    assert new("pairs.jsonl", "--unlabeled", "tickets.csv").steps["train"].job.method.name == "sft"
