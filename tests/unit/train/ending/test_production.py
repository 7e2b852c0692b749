"""A training's ending compares its result with the version in production."""

import shlex
from pathlib import Path

import pytest

from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.recheck import add_evaluation
from lmray.evaluate.rivals import find_scoring_task
from lmray.job import TrainJob
from lmray.launcher.summary import StoreAccess, summarize
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluations, Scores
from lmray.store.artifacts.overview import compare_main_scores
from lmray.store.storage.store import open_store
from lmray.testing.jobs import write_jsonl
from lmray.train.ending import final_evaluation, production
from tests.support.in_process import run_in_process


@pytest.fixture
def artifacts(tmp_path, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))
    return Artifacts(open_store())


@pytest.fixture
def write(tmp_path):
    def write_rows(numbers):
        rows = [{"prompt": f"Ticket {number}", "completion": "a"} for number in numbers]
        return str(write_jsonl(tmp_path / f"rows-{numbers.start}-{numbers.stop}.jsonl", rows))

    return write_rows


@pytest.fixture
def train(tiny_model, write, artifacts):
    def run(name, trained, validated, *, rate=1e-5, tasks=(), **sections):
        job = {
            "name": name,
            "model": {"source": str(tiny_model), "dtype": "float32"},
            "data": {"train": write(trained), "eval": write(validated)},
            "train": {"max_steps": 3, "learning_rate": rate},
            "evaluate": {"tasks": tasks, "base": False, "max_new_tokens": 2},
            "output": {"artifact": "faq"},
        }
        return run_in_process(TrainJob.model_validate(job | sections))

    return run


@pytest.fixture
def first(train, artifacts):
    """The version in production, which has learned tickets 0 to 9."""
    result = train("first", range(10), range(20, 28), rate=0.01)
    assert "production" not in result.details
    return artifacts.promote(result.artifact, "production")


@pytest.fixture
def loaded(monkeypatch):
    """The targets that comparisons have loaded."""
    targets = []
    score_targets = production.score_targets

    def note(prepared, worker):
        targets.extend(prepared.versions.values())
        return score_targets(prepared, worker)

    monkeypatch.setattr(production, "score_targets", note)
    return targets


def test_both_versions_are_scored_on_the_rows_that_neither_has_seen(first, train, write, artifacts, loaded):
    result = train("second", range(30, 40), range(7, 17))
    score = result.details["production"]["score"]
    assert (score["num_left_out"], loaded) == (3, [result.artifact, first.ref])

    change = compare_main_scores(artifacts.store, first, artifacts.find(result.artifact))
    assert change.is_worse and list(change.interval) == score["interval"]
    summary = summarize(result, StoreAccess())
    assert first.ref in summary.lines[0].text and "promote" not in summary.lines[-1].code
    assert "Against production" in (Path(result.run) / "report.html").read_text()

    job = make_job(EvaluateCommand([first.ref, result.artifact], "loss", [write(range(10, 17))]))
    evaluated = run_in_process(job.changed({"model.dtype": "float32"}))  # on some CPUs, `auto` is bfloat16
    losses = [metrics["eval.loss"] for metrics in evaluated.details["targets"].values()]
    assert losses == pytest.approx([score["production"], score["tuned"]], rel=1e-5)


def test_stored_scores_of_the_same_rows_are_reused(first, train, artifacts, loaded):
    score = train("same", range(30, 40), range(20, 28)).details["production"]["score"]
    assert (score["production"], loaded) == (first.metrics["eval.loss"], [])

    for name, trained in (("new", range(30, 40)), ("again", range(30, 41))):
        result = train(name, trained, range(50, 58), tasks=["f1"])
        assert result.details["production"]["score"]["tuned"] == result.metrics["eval.f1"]
    assert loaded == [first.ref]

    (recorded,) = Evaluations(artifacts.store).of_version(result.artifact)
    assert "delta" in recorded.differences[first.ref]["eval.f1"]
    assert len(list(Evaluations(artifacts.store).of_version(first.ref))) == 1


def test_no_score_on_a_quantized_base_model_is_reused(first, train, write, loaded):
    job = make_job(EvaluateCommand([first.ref], "loss", [write(range(20, 28))]))
    for quantization, loss in ((None, 7.0), ("nf4", 8.0)):
        job = job.model_copy(update={"model": job.model.model_copy(update={"quantization": quantization})})
        scores = Scores({"eval.loss": loss}, first.origin["score_digests"])
        add_evaluation(job, job.targets[-1], first.ref, scores, run="")

    score = train("same", range(30, 40), range(20, 28)).details["production"]["score"]
    assert (score["production"], loaded) == (7.0, [])


def test_a_result_that_was_scored_on_a_quantized_base_model_is_scored_again(
    first, train, tiny_model, loaded, monkeypatch
):
    pytest.importorskip("bitsandbytes")
    monkeypatch.setattr(final_evaluation, "_fits_unquantized", lambda run: False)
    model = {"source": str(tiny_model), "dtype": "float32", "quantization": "int8"}
    result = train("qlora", range(30, 40), range(20, 28), model=model)
    score = result.details["production"]["score"]
    assert (score["production"], loaded) == (first.metrics["eval.loss"], [result.artifact])
    assert score["tuned"] != result.metrics["eval.loss"]


def test_a_comparison_that_cannot_be_made_leaves_a_command(first, train, write, monkeypatch):
    def read_command(result):
        assert result.status == "succeeded"
        problem, command, *_ = summarize(result, StoreAccess()).lines
        return problem.text, shlex.split(command.code)

    seen = train("seen", range(30, 40), range(2, 12))
    problem, command = read_command(seen)
    assert "8 of the 10" in problem and command == ["lmray", "evaluate", first.ref, seen.artifact, "--data", "FILE"]

    monkeypatch.setattr(production, "score_targets", lambda *arguments: 1 / 0)
    problem, command = read_command(train("broken", range(30, 41), range(50, 58)))
    assert "ZeroDivisionError" in problem and command[-1] == write(range(50, 58))


def test_a_model_that_kills_the_run_is_not_loaded_again(first, train, monkeypatch):
    def die(*arguments):
        raise SystemExit

    monkeypatch.setattr(production, "score_targets", die)
    with pytest.raises(SystemExit):
        train("killed", range(30, 40), range(50, 58))
    assert "earlier attempt" in train("killed", range(30, 40), range(50, 58)).details["production"]["problem"]


def test_no_hosted_judge_is_paid_for_it(tiny_model):
    judge = {"name": "judge", "model": "big", "server": {"url": "http://127.0.0.1:1/v1"}}
    job = TrainJob(name="n", model=str(tiny_model), data="rows.csv", evaluate={"tasks": [judge, "f1"]})
    assert find_scoring_task(job, "eval.judge_score") is None
    assert find_scoring_task(job, "eval.f1").name == "f1"
