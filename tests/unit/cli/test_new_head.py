"""`lmray new train` and `lmray new sweep` for an embedder that decides, and how they lead there."""

from __future__ import annotations

import math
import re
import shlex
from pathlib import Path

import pytest
import yaml

import lmray
from lmray.data.examples import read_examples
from lmray.evaluate.baseline_report import format_next_run
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.job import load
from lmray.models.default_models import MULTILINGUAL_EMBEDDER, SMALL_EMBEDDER
from lmray.models.saved import SavedModel
from lmray.programs import open_local_context, run_program
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.sweep.program import run_sweep
from lmray.sweep.record import read_trials
from lmray.sweep.sampler import sample_next_values
from lmray.sweep.step import advance_trial
from lmray.testing.jobs import write_jsonl
from lmray.train.choices import choose_values
from tests.pooling_models import WORDS, add_head, save_model
from tests.support.in_process import run_in_process
from tests.unit.cli.test_new_model import LARGE, SMALL, h100, publish, register  # noqa: F401  fixtures

EMBEDDER = SMALL_EMBEDDER.source
ROWS = [
    {"text": f"my {WORDS[index % 3]} {index}", "team": ("Cards", "fees", "rates")[index % 3]} for index in range(60)
]
JAPANESE = [
    {"text": f"{['紛失', '請求', '為替'][index % 3]}です {index}", "team": "abc"[index % 3]} for index in range(30)
]


@pytest.fixture(autouse=True)
def files(publish, tmp_path):  # noqa: F811
    publish(EMBEDDER, save_model(tmp_path / "encoder", "encoder"))
    write_jsonl(Path("tickets.jsonl"), [*ROWS, {"text": "card " * 80, "team": "cards"}])
    write_jsonl(Path("short.jsonl"), [*ROWS, {"text": "card", "team": "cards"}])
    write_jsonl(Path("ja.jsonl"), JAPANESE)


def save(result, name="job.yaml"):
    assert result.code == 0, result.err
    Path(name).write_text(result.out, encoding="utf-8")
    return choose_values(load(name))


@pytest.mark.integration
def test_short_labeled_texts_get_the_embedder_on_the_language_models_rows(cli):
    mapping = '{name: decision, input: text, label: team, instructions: "Who\'s it for?"}'
    words = ["new", "train", "short.jsonl", "--mapping", mapping, "data.eval.split=0.3", "data.train_fraction=0.5"]
    chat = save(cli(*words, "--model", SMALL))

    result = cli(*words)
    job = save(result)
    assert (job.model.source, job.method.name, job.output.artifact) == (EMBEDDER, "embed", "short")
    assert [task.name for task in job.evaluate.tasks] == ["decision"] and job.data.over_long == "truncate"
    assert job.data.question == chat.data.question and job.data.question.choices == ("Cards", "fees", "rates")
    assert read_examples(job.data).digest == read_examples(chat.data).digest
    assert job.micro_batch_size == job.global_batch_size
    assert "warning" not in result.err
    assert lmray.new_job("short.jsonl").model == job.model


@pytest.mark.integration
def test_other_languages_get_a_multilingual_embedder_or_a_warning(cli, publish, tmp_path):  # noqa: F811
    result = cli("new", "train", "ja.jsonl")
    assert result.code and MULTILINGUAL_EMBEDDER in result.err and "--model" in result.err, "it cannot be reached"
    publish(MULTILINGUAL_EMBEDDER, tmp_path / "encoder")
    assert save(cli("new", "train", "ja.jsonl")).model.source == MULTILINGUAL_EMBEDDER

    warning = re.search(r"warning .*tokens are unknown.*", cli("new", "train", "ja.jsonl", "--model", EMBEDDER).err)
    assert f"--model {MULTILINGUAL_EMBEDDER}" in warning[0]


@pytest.mark.integration
def test_long_texts_written_answers_gpus_and_earlier_versions_get_a_language_model(cli, publish, request):  # noqa: F811
    def read_model(*words):
        return yaml.safe_load(cli("new", "train", *words).out)["model"]

    assert read_model("tickets.jsonl") == read_model("faq.jsonl") == SMALL
    assert read_model("short.jsonl", "--generate") == read_model("short.jsonl", "train.learning_rate=1e-3") == SMALL

    register(SMALL, name="earlier")
    assert read_model("short.jsonl", "--name", "earlier") == SMALL

    publish(LARGE)
    request.getfixturevalue("h100")
    assert read_model("short.jsonl") == LARGE


@pytest.mark.integration
def test_what_needs_a_model_that_writes_is_refused(cli):
    reranker = save_model(Path("reranker").absolute(), "reranker")
    for words, facts in [
        (["faq.jsonl", "--model", EMBEDDER], ["no column has a few labels", "--embed", "--mapping"]),
        (["tickets.jsonl", "--model", EMBEDDER, "--generate"], ["--generate", "is an embedder"]),
        (["--unlabeled", "tickets.jsonl", "--model", EMBEDDER], ["--unlabeled", "is an embedder"]),
        (["tickets.jsonl", "--model", reranker], ["is a reranker", "--embed"]),
    ]:
        result = cli("new", "train", *words)
        assert result.code and not result.out and all(fact in result.err for fact in facts), result.err


@pytest.mark.integration
def test_an_artifact_keeps_its_embedder_only_if_that_decides(cli, tmp_path):
    artifacts = Artifacts(open_store())
    base = {"source": str(tmp_path / "encoder")}
    artifacts.register("search", tmp_path / "encoder", base=base, kind="model")
    artifacts.register("tickets", add_head(save_model(tmp_path / "tuned", "encoder")), base=base, kind="model")

    job = save(cli("new", "train", "tickets.jsonl"))
    assert (job.model.source, job.method.name) == (base["source"], "embed")
    for words in (["--generate"], ["--name", "search"]):
        result = cli("new", "train", "tickets.jsonl", *words)
        assert save(result).model.source == SMALL and "gets another base model" in result.err


@pytest.mark.slow
def test_a_sweep_ranks_by_the_decisions_and_compares_only_embedders(cli, tmp_path):
    job = save(cli("new", "train", "tickets.jsonl", "--model", EMBEDDER))
    sweep = save(cli("new", "sweep", "job.yaml"), "sweep.yaml")
    low, high = sweep.space["train.learning_rate"].loguniform
    assert dict(sweep.objectives) == {"eval.log_loss": "min"} and low < job.train.learning_rate < high
    checked = cli("check", "sweep.yaml")
    assert checked.code == 0 and "even if the frozen one is better" in checked.out

    other = save_model(tmp_path / "decoder", "decoder")
    sweep = save(cli("new", "sweep", "job.yaml", "--base", other), "bases.yaml")
    assert next(iter(sweep.objectives)) == "eval.accuracy"
    assert cli("check", "bases.yaml").code == 0

    assert "only embedders" in cli("new", "sweep", "job.yaml", "--base", SMALL).err
    assert "neither quantizes nor prunes" in cli("new", "sweep", "job.yaml", "--compress").err


@pytest.mark.slow
def test_a_language_model_that_loses_leads_to_an_embedder_whose_scores_compare(cli):
    job = save(cli("new", "train", "tickets.jsonl", "data.eval.split=0.4", "train.max_steps=1"))
    result = run_in_process(job)
    command = format_next_run(result.run, result.details["baselines"]["embedder"])
    assert "method=embed" in Path(result.run, "report.html").read_text(encoding="utf-8")

    suggested = choose_values(load(*shlex.split(command)[2:]))
    generated = save(cli("new", "train", "tickets.jsonl", "data.eval.split=0.4", "--model", EMBEDDER))
    for name in ("learning_rate", "num_train_epochs", "global_batch_size", "metric_for_best_model", "max_steps"):
        assert getattr(suggested.train, name) == getattr(generated.train, name)

    second = run_in_process(suggested.changed({"train.max_steps": 2}))
    chat, embedder = (one.details["origin"]["score_digests"] for one in (result, second))
    assert chat["eval.accuracy"] == embedder["eval.accuracy"]
    assert chat["eval.loss"] != embedder.get("eval.loss")  # a frozen embedder has none

    command = EvaluateCommand(["tickets", "tickets-embedder"], "decision", ["tickets.jsonl"], split=0.4)
    details = run_in_process(make_job(command)).details
    assert details["seen_rows"] == {"tickets": 0, "tickets-embedder": 0}
    assert details["score_digests"]["tickets-embedder"]["eval.accuracy"] == embedder["eval.accuracy"]
    log_loss = details["targets"]["tickets-embedder"]["eval.log_loss"]
    assert log_loss == pytest.approx(second.metrics["eval.log_loss"], abs=1e-5)


class RungEngine:
    """Takes each trial from rung to rung, without a scheduler that stops one."""

    def __init__(self, sweep):
        self.sweep = sweep

    def make_proposer(self, log):
        return lambda trials: sample_next_values(self.sweep, trials)

    def fit(self, search):
        while (trial := search.next_trial()) is not None:
            report = {"step": 0, "done": False}
            while not report["done"]:
                report = advance_trial(self.sweep, trial.id, report["step"], self._train)
                assert math.isfinite(report[next(iter(self.sweep.objectives))]), report
                search.record_report(trial.id, report)

    def evaluate(self, job, place):
        with open_local_context(job, place, has_report=False) as context:
            return run_program(job, context)

    def _train(self, job, place, until):
        with open_local_context(job, place, has_report=False) as context:
            run_program(job, context, until=until)


@pytest.mark.slow
def test_the_winner_of_a_generated_sweep_decides(cli):
    save(cli("new", "train", "tickets.jsonl", "--model", EMBEDDER, "train.max_steps=5", "data.eval.split=0.3"))
    sweep = save(cli("new", "sweep", "job.yaml", "--budget", "2"), "sweep.yaml")
    sweep = sweep.changed({"job.resources.gpus_per_worker": 0})  # a runner would resolve `auto`
    result = run_sweep(sweep, RungEngine(sweep), progress=False)
    artifacts = Artifacts(open_store())
    assert SavedModel.from_artifact(artifacts, artifacts.find(result.artifact)).has_head
    assert [trial.step for trial in read_trials(Path(result.run))] == [5, 5]
