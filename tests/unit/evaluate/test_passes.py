"""The forward passes of validation, of the final evaluation and of `lmray evaluate`: how many tokens they compute."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace

import pytest

from lmray.config import Document, decode
from lmray.context import LocalContext
from lmray.data.base import DataRow
from lmray.data.batching.batch import make_unpacked
from lmray.data.mappings.decision import Decision as DecisionMapping
from lmray.data.tokenization.tokenize import tokenize_example
from lmray.evaluate import decisions, loss
from lmray.evaluate.evaluator import LOSSES, EvalData, evaluate_model
from lmray.evaluate.program import evaluate
from lmray.evaluate.result_cache import ResultCache
from lmray.job import EvaluateJob
from lmray.testing.jobs import curve, run_here
from lmray.train.validation import objective_metrics
from tests.support.best_metric import TEAMS, make_job


@pytest.fixture
def work(monkeypatch):
    """Counts the examples and the tokens of all held-out batches."""
    counts = Counter()
    stock = loss.held_out_batches

    def count(*args, **options):
        for num_done, batch in stock(*args, **options):
            counts.update(examples=len(batch.completion_lengths), tokens=batch.num_tokens)
            counts.update(computed=batch.num_computed_tokens, unshared_batches=int(batch.prefix_tree is None))
            yield num_done, batch

    for module in (loss, decisions, objective_metrics):
        monkeypatch.setattr(module, "held_out_batches", count)
    return counts


def make_held_out(tokenizer, **changes):
    rows = [{"text": "x" * (index + 1), "label": TEAMS[index % 3]} for index in range(6)]
    examples = [replace(DecisionMapping(choices=TEAMS).to_example(DataRow("a:1", row)), **changes) for row in rows]
    return EvalData(examples, make_unpacked([tokenize_example(tokenizer, example) for example in examples]))


@pytest.mark.parametrize("max_examples", [None, 2])
def test_loss_and_decision_come_from_one_pass(loaded, args, work, max_examples):
    held_out = make_held_out(loaded.tokenizer)

    def score(*tasks, cache=None):
        settings = args(*tasks, max_examples=max_examples)
        return evaluate_model(loaded.model, loaded.tokenizer, held_out, settings, adapter=None, cache=cache).metrics

    separate = score("loss") | score("decision")
    work.clear()
    cache = ResultCache()
    assert score("loss", "decision", cache=cache) == pytest.approx(separate, rel=1e-5)
    assert work["examples"] == 6

    # An evaluation that resumes finds both in its cache, or computes the one that it lacks.
    assert score("loss", "decision", cache=cache) == pytest.approx(separate, rel=1e-5)
    assert work["examples"] == 6
    cache.values = {LOSSES: cache.values[LOSSES]}
    assert score("loss", "decision", cache=cache) == pytest.approx(separate, rel=1e-5)


def test_a_loss_over_the_question_takes_its_own_pass(loaded, args, work):
    held_out = make_held_out(loaded.tokenizer, assistant_only_loss=False)
    alone = evaluate_model(loaded.model, loaded.tokenizer, held_out, args("loss"), adapter=None)
    both = evaluate_model(loaded.model, loaded.tokenizer, held_out, args("loss", "decision"), adapter=None)
    assert both.metrics["eval.loss"] == alone.metrics["eval.loss"]
    assert work["examples"] == 3 * 6


@pytest.mark.parametrize(
    ("kind", "tasks", "metric"),
    [
        pytest.param("decisions", ["loss", "decision"], "eval.log_loss", marks=pytest.mark.integration),
        pytest.param("choices", ["loss", "multiple_choice"], "eval.loss", marks=pytest.mark.slow),
        pytest.param("pairs", ["loss"], "eval.preference_margin", marks=pytest.mark.slow),
    ],
)
def test_a_run_shares_prefixes_unless_the_job_forbids_it(tiny_model, tmp_path, work, kind, tasks, metric):
    changes = {"evaluate.tasks": tasks, "evaluate.base": True, "train.max_steps": 2, "train.eval_steps": 1}
    changes["data.max_length"] = 256
    changes |= {"train.metric_for_best_model": None} if kind == "pairs" else {}
    job = make_job(kind, tiny_model, tmp_path).changed(changes)
    data = tmp_path / "rows.jsonl"
    data.write_text(data.read_text().replace('"prompt": "', '"prompt": "' + "be brief " * 8))
    unshared_job = job.changed({"name": "unshared", "train.prefix_sharing": "off"})
    unshared = run_here(unshared_job, tmp_path / "scratch")
    assert work["computed"] == work["tokens"] > 0

    work.clear()
    shared = run_here(job, tmp_path / "scratch")
    assert work["computed"] < 0.7 * work["tokens"]
    assert work["unshared_batches"] == 0 or kind == "choices", "a last batch of choices may have just one"
    assert curve(job, metric) == pytest.approx(curve(unshared_job, metric), abs=1e-5)
    for name, value in unshared.metrics.items():
        if name.startswith(("eval.", "base.")) and name != "eval.seconds":
            assert shared.metrics[name] == pytest.approx(value, rel=1e-4, abs=1e-5), name


def test_an_evaluation_reads_each_decision_once_and_its_question_once_a_batch(tiny_model, tmp_path, work):
    data = tmp_path / "test.jsonl"
    data.write_text("".join(json.dumps({"text": str(at), "label": TEAMS[at % 3]}) + "\n" for at in range(32)))
    tree = {"kind": "evaluate", "name": "test", "storage": str(tmp_path / "store"), "targets": [{"label": "base"}]}
    tree["model"] = {"source": str(tiny_model)}
    tree["data"] = {"train": [{"source": str(data), "mapping": {"name": "decision", "choices": TEAMS}}]}
    tree["data"]["eval"] = {"split": 0.5, "by_content": False}
    tree["evaluate"] = {"tasks": ["loss", "decision"]}
    job = decode(EvaluateJob, Document("test", tree))

    result = evaluate(job, LocalContext(tmp_path / "run", scratch=tmp_path / "scratch"))
    assert {"eval.loss", "eval.accuracy"} <= result.metrics.keys()
    assert work["examples"] == 16 and work["computed"] < 0.4 * work["tokens"]
