"""An embedder that is tuned on decisions, from its job to its artifact."""

from __future__ import annotations

import json
import random
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from lmray.data.base import Example
from lmray.data.question import PosedQuestion, get_fold
from lmray.errors import ConfigError, DataError
from lmray.evaluate.completions import read_completions
from lmray.models.call import DECISION_ROUTE, EMBED_ROUTE, ModelCall
from lmray.models.chat import DECISION_FILE, HEAD_FILE
from lmray.programs import open_local_context, run_program
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.planning.pooling import MIN_ROWS_PER_LABEL, sample_head_rows
from lmray.train.planning.prepare import prepare_training
from lmray.train.validation import head as head_module
from tests.pooling_models import (
    add_head,
    load_theirs,
    make_decision_job,
    make_decisions,
    make_job,
    read_head,
    save_model,
)

pytestmark = pytest.mark.integration
OUTPUT = {"artifact": "router"}
LEARNS = {"train__max_steps": 24, "train__per_device_train_batch_size": 16, "train__save_steps": 50, "output": OUTPUT}
RUINS = {"train__learning_rate": 1.0, "train__divergence_factor": None, "output": OUTPUT}


@pytest.fixture(scope="module")
def encoder(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("encoder"), "encoder")


@pytest.fixture(scope="module")
def learned(encoder, tmp_path_factory):
    root = tmp_path_factory.mktemp("learned")
    job = make_decision_job(encoder, root, **LEARNS, data__max_length=8)  # the longest texts have 9 tokens
    return job, run_here(job, root / "scratch")


def check_out(job, name="router") -> Path:
    artifacts = Artifacts(open_store(job.storage))
    return artifacts.checkout(artifacts.find(name))


def assert_scores_are_of(folder: Path, job, result) -> None:
    """The run's scores are those of sentence-transformers with the head and the temperatures in `folder`."""
    head = read_head(folder)
    question = json.loads((folder / DECISION_FILE).read_text())
    rows = prepare_training(job).examples.eval
    texts = [row.messages[0]["content"] for row in rows]
    theirs = load_theirs(folder)
    theirs.max_seq_length = int(head["max_length"])
    logits_EC = theirs.encode_query(texts, normalize_embeddings=True) @ head["weight"].T + head["bias"]
    logits_EC /= np.array([[question["calibration"]["fold_temperatures"][get_fold(text)]] for text in texts])
    expected_E = np.array([question["choices"].index(row.completion) for row in rows])
    right_E = logits_EC[np.arange(len(rows)), expected_E] - np.logaddexp.reduce(logits_EC, axis=1)

    assert result.metrics["eval.log_loss"] == pytest.approx(-right_E.mean(), abs=1e-4)
    assert result.metrics["eval.accuracy"] == pytest.approx((logits_EC.argmax(axis=1) == expected_E).mean())
    records = read_completions(run_folder(job))["tuned"]
    assert [one.log_likelihoods[one.expected] for one in records] == pytest.approx(right_E, abs=1e-4)


def test_tuning_beats_the_frozen_embedder_and_the_artifact_has_the_scores(learned):
    job, result = learned
    assert result.metrics["eval.accuracy"] >= max(0.9, result.metrics["base.accuracy"] + 0.1)
    assert result.metrics["eval.log_loss"] < result.metrics["base.log_loss"]
    assert "warnings" not in result.details

    folder = check_out(job)
    assert_scores_are_of(folder, job, result)
    call = ModelCall.from_folder(folder)
    assert (call.route, call.labels, call.input_columns) == (DECISION_ROUTE, ("card", "fee", "rate"), ("text",))
    assert PosedQuestion.from_folder(folder).codes == ()


def test_the_report_is_that_of_a_decision_model(learned):
    job, result = learned
    report = (run_folder(job) / "report.html").read_text()
    assert all(part in report for part in ("Confusion matrix", "Thresholds", DECISION_ROUTE))
    assert (run_folder(job) / result.details["error_sheets"]["tuned"]).is_file()
    assert (run_folder(job) / "groups.json").is_file()
    baselines = result.details["baselines"]
    assert baselines["scores"] and baselines["suspects"] and not baselines["failed"]


@pytest.mark.slow
def test_shuffled_labels_are_not_learned(encoder, tmp_path):
    rows = make_decisions()
    labels = random.Random(0).sample([row["label"] for row in rows], len(rows))
    rows = [row | {"label": label} for row, label in zip(rows, labels, strict=True)]
    job = make_decision_job(encoder, tmp_path, rows, **LEARNS, evaluate__base=False)
    assert run_here(job, tmp_path / "scratch").metrics["eval.accuracy"] < 0.6  # chance and three standard errors


def test_harmful_tuning_leaves_the_frozen_embedder_and_loses_no_weights(encoder, tmp_path):
    job = make_decision_job(encoder, tmp_path, **RUINS)
    result = run_here(job, tmp_path / "scratch")
    assert "tuning has not helped" in result.details["warnings"][0]
    assert "Tuning has not helped" in (run_folder(job) / "report.html").read_text()
    assert result.metrics["eval.log_loss"] == result.metrics["base.log_loss"] and "eval.loss" not in result.metrics
    assert_scores_are_of(check_out(job), job, result)
    np.testing.assert_equal(*(load_file(one / "model.safetensors") for one in (check_out(job), encoder)))

    for checkpoint in run_folder(job).glob("checkpoint-*"):
        shutil.rmtree(checkpoint)
    again = run_here(job.changed({"evaluate.batch_size": 3}), tmp_path / "scratch")
    assert (again.status, again.artifact) == ("succeeded", result.artifact)

    tuned = run_here(job.changed({"evaluate.base": False}), tmp_path / "scratch")
    assert tuned.metrics["eval.log_loss"] > result.metrics["eval.log_loss"] and "warnings" not in tuned.details
    assert_scores_are_of(check_out(job), job, tuned)


@pytest.mark.slow
def test_a_base_with_a_head_is_scored_with_it_and_kept_only_for_the_same_labels(learned, tmp_path):
    first, earlier = learned
    base = check_out(first)
    job = make_decision_job(base, tmp_path / "same", choices=["rate", "fee", "card"], **RUINS)
    result = run_here(job, tmp_path / "scratch")
    assert result.metrics["base.log_loss"] == pytest.approx(earlier.metrics["eval.log_loss"], abs=1e-5)
    assert (check_out(job) / HEAD_FILE).read_bytes() == (base / HEAD_FILE).read_bytes()
    assert_scores_are_of(check_out(job), job, result)

    job = make_decision_job(base, tmp_path / "more", choices=["card", "fee", "rate", "cash"], **RUINS)
    result = run_here(job, tmp_path / "scratch")
    assert result.metrics["eval.log_loss"] > result.metrics["base.log_loss"]
    assert len(PosedQuestion.from_folder(check_out(job)).choices) == 4


@pytest.mark.slow
@pytest.mark.parametrize("adapter", ["full", "lora"])
def test_training_on_other_rows_drops_the_head(tmp_path, adapter):
    base = add_head(save_model(tmp_path / "base", "encoder"))
    job = make_job(base, tmp_path, adapter=adapter, train__max_steps=1)
    folder = Path(run_here(job, tmp_path / "scratch").details["model"])
    assert not (folder / HEAD_FILE).exists() and not (folder / DECISION_FILE).exists()
    assert ModelCall.from_folder(folder).route == EMBED_ROUTE


@pytest.mark.slow
def test_each_validation_fits_a_head_like_the_result_s(tmp_path):
    best = {"train__eval_steps": 2, "train__metric_for_best_model": "log_loss", "train__load_best_model_at_end": True}
    model = save_model(tmp_path / "model", "decoder")
    job = make_decision_job(model, tmp_path, adapter="lora", **best, evaluate__base=False, output=OUTPUT)
    result = run_here(job, tmp_path / "scratch")
    losses = curve(job, "eval.log_loss")
    assert len(set(losses)) == 2
    assert result.metrics["eval.log_loss"] == pytest.approx(min(losses), rel=1e-2)  # the solver stops at a tolerance
    assert_scores_are_of(check_out(job), job, result)


@pytest.mark.slow
def test_a_job_without_validation_rows_gets_its_head_also_after_a_stop(encoder, tmp_path, monkeypatch):
    job = make_decision_job(encoder, tmp_path, data__eval=None, evaluate={"tasks": []}, output=OUTPUT)
    calls = []
    encode = head_module.encode_inputs
    monkeypatch.setattr(head_module, "encode_inputs", lambda *args: calls.append(args) or encode(*args))
    with open_local_context(job, stop=lambda: bool(calls)) as context:
        assert run_program(job, context).status == "stopped"
    assert not (run_folder(job) / "model" / HEAD_FILE).exists()

    assert run_here(job, tmp_path / "scratch").status == "succeeded"
    assert read_head(check_out(job))["bias"].shape == (3,)
    assert PosedQuestion.from_folder(check_out(job)).calibration is None


@pytest.mark.slow
def test_a_label_without_training_rows_leaves_the_temperature_alone(encoder, tmp_path):
    temperatures = []
    for name, extra in (("known", []), ("unknown", [{"text": "cash", "label": "cash"}])):
        held_out = tmp_path / f"{name}.jsonl"
        held_out.write_text("".join(json.dumps(row) + "\n" for row in [*make_decisions(30, seed=1), *extra]))
        changes = {"data__eval": {"sources": [{"source": str(held_out)}]}, "evaluate__base": False}
        job = make_decision_job(encoder, tmp_path / name, choices=["card", "fee", "rate", "cash"], **changes)
        folder = Path(run_here(job, tmp_path / "scratch").details["model"])
        temperatures.append(PosedQuestion.from_folder(folder).calibration.temperature)
    assert temperatures[0] == temperatures[1]


def test_the_plan_counts_labels_and_long_inputs(encoder, tmp_path):
    plan = make_plan(make_decision_job(encoder, tmp_path, data__max_length=8))
    text = "\n".join(plan.lines())
    assert "30 inputs have over 8 tokens" in text and "linear, for 3 labels" in text and "`fee` " in text
    assert "Which?" not in text and "Answer" not in text


def test_the_plan_has_room_for_the_frozen_embedder(encoder, tmp_path):
    jobs = [make_decision_job(encoder, tmp_path, evaluate__base=base) for base in (True, False)]
    with_base, without = (make_plan(job).disk_bytes for job in jobs)
    assert with_base["store"] - without["store"] == with_base["result"]


def test_long_inputs_are_cut_whatever_over_long_says(encoder, tmp_path):
    job = make_decision_job(encoder, tmp_path, data__max_length=8, data__over_long="drop", evaluate={"tasks": []})

    plan = make_plan(job)

    assert "head" in plan.reasons and (plan.data.truncated, plan.data.dropped) == (30, 0)


def test_labels_are_documents_in_a_job_that_fits_no_head(encoder, tmp_path):
    job = make_decision_job(encoder, tmp_path, evaluate={"tasks": ["retrieval"]})
    prepared = prepare_training(job)
    query, positive = (prepared.tokenizer.decode(one.input_ids[1:-1]) for one in prepared.sequences[0])
    assert (query, positive) == tuple(turn["content"] for turn in prepared.examples.train[0].messages)
    plan = make_plan(job, prepared)
    assert any("gets no head" in warning for warning in plan.warnings)

    with_head = make_plan(make_decision_job(encoder, tmp_path), previous=plan.to_json())
    assert any("had the labels as documents" in warning for warning in with_head.warnings)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"method": "rerank"}, "method=embed"),
        ({"evaluate": {"tasks": ["decision", "loss"]}}, "`loss` does not apply"),
        ({"data__train": [{"source": "rows.jsonl", "mapping": "columns"}]}, "needs the mapping `decision`"),
    ],
)
def test_a_job_that_cannot_decide_is_refused(encoder, tmp_path, changes, message):
    with pytest.raises(ConfigError, match=message):
        make_decision_job(encoder, tmp_path, **changes)


def test_rows_of_one_label_are_refused(encoder, tmp_path):
    with pytest.raises(DataError, match="only one class"):
        prepare_training(make_decision_job(encoder, tmp_path, make_decisions(labels=["fee"]), ["fee", "card"]))


def test_a_sample_for_a_head_keeps_the_shares_and_the_rare_labels():
    labels = ["a"] * 1500 + ["b"] * 470 + ["c"] * 27 + ["d"] * 3
    rows = [Example(({"role": "assistant", "content": label},), "row", {}) for label in labels]
    counts = Counter(row.completion for row in sample_head_rows(rows, 200).examples)
    assert counts == {"a": 150, "b": 47, "c": MIN_ROWS_PER_LABEL, "d": 3}


@pytest.mark.parametrize("heavier", ["card", "fee"])
def test_the_head_follows_the_source_with_the_greater_weight(encoder, tmp_path, heavier):
    texts = [row["text"] for row in make_decisions(12)]
    sources = []
    for label in ("card", "fee"):
        path = write_jsonl(tmp_path / f"{label}.jsonl", [{"text": text, "label": label} for text in texts])
        mapping = {"name": "decision", "choices": ["card", "fee"]}
        sources.append({"source": str(path), "mapping": mapping, "weight": 4 if label == heavier else 1})
    changes = {"data__train": sources, "data__eval": None, "evaluate": {"tasks": []}, "train__max_steps": 1}
    folder = Path(run_here(make_decision_job(encoder, tmp_path, **changes), tmp_path / "scratch").details["model"])

    head = read_head(folder)
    odds_EC = np.exp(load_theirs(folder).encode_query(texts) @ head["weight"].T + head["bias"])
    shares_E = odds_EC[:, ["card", "fee"].index(heavier)] / odds_EC.sum(axis=1)
    assert shares_E.mean() == pytest.approx(0.8, abs=0.05)  # the labels' names pull a little
