"""Training embedders and rerankers: against sentence-transformers, and the same curve however a step is split."""

from __future__ import annotations

import math
from importlib import import_module

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from lmray.components.methods.embed import Embed
from lmray.config import Document, dump
from lmray.data.retrieval import read_retrieval_examples as split_by_row
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.job import decode_job
from lmray.models.exporting.export import export
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here
from lmray.train.planning.prepare import prepare_training
from lmray.train.step.policy import Policy
from tests.pooling_models import WIDTH, load_theirs, make_job, make_rows, save_model
from tests.support.in_process import run_in_process

pytestmark = pytest.mark.integration
KINDS = ("encoder", "decoder", "reranker")


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return {kind: save_model(tmp_path_factory.mktemp(kind), kind) for kind in KINDS}


def compute_their_loss(folder, kind, rows, dims):
    """Their model after one backward pass, and its loss."""
    queries, positives, negatives = ([row[name] for row in rows] for name in ("query", "positive", "negative"))
    model = load_theirs(folder)
    if kind == "reranker":
        losses = import_module("sentence_transformers.cross_encoder.losses")
        labels = torch.tensor([1.0] * len(rows) + [0.0] * len(rows))
        loss = losses.BinaryCrossEntropyLoss(model)([queries * 2, positives + negatives], labels)
    else:
        losses = import_module("sentence_transformers.sentence_transformer.losses")
        columns = [[model.prompts["query"] + text for text in queries], positives, negatives]
        function = losses.MultipleNegativesRankingLoss(model)
        function = losses.MatryoshkaLoss(model, function, [WIDTH, *dims]) if dims else function
        loss = function([model.preprocess(texts) for texts in columns], None)
    loss.backward()
    return model[0].auto_model, loss.item()


@pytest.mark.parametrize(("kind", "dims"), [*((kind, ()) for kind in KINDS), ("encoder", (8, 16))])
def test_one_step_has_the_loss_and_gradients_of_sentence_transformers(models, tmp_path, monkeypatch, kind, dims):
    rows, gradients = make_rows(9), {}
    changes = {"method": {"name": "embed", "matryoshka_dims": list(dims)}} if dims else {}
    changes |= {"train__per_device_train_batch_size": 3, "train__gradient_accumulation_steps": 3}
    changes |= {"train__max_steps": 1, "train__max_grad_norm": 1e9, "data__eval": None}
    job, accumulate = make_job(models[kind], tmp_path, rows, adapter="full", **changes), Policy.forward_backward

    def record(policy, *arguments, **options):
        loss = accumulate(policy, *arguments, **options)
        gradients.update(
            {name: one.grad.clone() for name, one in policy.model.named_parameters() if one.grad is not None}
        )
        return loss

    monkeypatch.setattr(Policy, "forward_backward", record)
    run_here(job, tmp_path / "scratch")
    theirs, loss = compute_their_loss(models[kind], kind, rows, dims)
    assert curve(job) == [pytest.approx(loss, abs=1e-5)]
    expected = {name: one.grad for name, one in theirs.named_parameters() if one.grad is not None}
    assert max(one.abs().max() for one in expected.values()) > 0.01
    torch.testing.assert_close(gradients, expected, atol=2e-5, rtol=1e-4)


@pytest.mark.parametrize("kind", ["encoder", "reranker"])
def test_accumulation_and_resuming_leave_the_curve_unchanged(models, tmp_path, kind):
    whole = make_job(models[kind], tmp_path / "whole")
    changes = {"train__per_device_train_batch_size": 2, "train__gradient_accumulation_steps": 4}
    split = make_job(models[kind], tmp_path / "split", **changes, train__gradient_checkpointing=True)
    run_here(whole, tmp_path / "scratch")
    assert run_here(split, tmp_path / "scratch", stop_at=2).status == "stopped"
    run_here(split, tmp_path / "scratch")
    for name in ("train.loss", "eval.loss"):
        assert curve(split, name) == pytest.approx(curve(whole, name), abs=1e-5)
    weights = [load_file(folder / "model.safetensors") for folder in (models[kind], run_folder(whole) / "model")]
    assert any((weights[0][name] - tensor).abs().max() > 1e-3 for name, tensor in weights[1].items())


@pytest.mark.parametrize(("kind", "adapter"), [("encoder", "full"), ("decoder", "lora"), ("reranker", "lora")])
def test_export_loads_in_sentence_transformers_and_ranks_as_evaluated(models, tmp_path, kind, adapter):
    changes = {"adapter": adapter, "evaluate": {"tasks": ["retrieval"]}, "output": {"artifact": "tuned"}}
    changes |= {"model__prompts": {"query": "q "}} if kind == "encoder" else {}
    job = make_job(models[kind], tmp_path, make_rows(48), **changes, train__max_steps=12)
    result, artifacts = run_here(job, tmp_path / "scratch"), Artifacts(open_store(job.storage))
    export(artifacts, artifacts.find(result.artifact), tmp_path / "export")
    examples = prepare_training(job).examples
    texts = lambda row: [row.columns["positive"], row.columns["negative"]]  # noqa: E731
    corpus = [text for row in (*examples.eval, *examples.train) for text in texts(row)]
    for folder, prefix in ((tmp_path / "export", "eval"), (models[kind], "base")):
        model = load_theirs(folder)
        if kind == "encoder" and prefix == "base":
            model.prompts["query"] = "q "
        ranks = []
        for row in examples.eval:
            query = row.columns["query"]
            if kind == "reranker":
                scores, own = model.predict([(query, text) for text in texts(row)]), 0
            else:
                scores, own = model.encode_document(corpus) @ model.encode_query(query), corpus.index(texts(row)[0])
            ranks.append(int((scores >= scores[own]).sum()))
        assert result.metrics[f"{prefix}.mrr"] == pytest.approx(np.mean([(rank <= 10) / rank for rank in ranks]))
    assert result.metrics["eval.mrr"] != result.metrics["base.mrr"]
    for options in ({"format": "gguf"}, {"dtype": "bfloat16"}):
        with pytest.raises(ArtifactError, match="without `--format` and `--dtype`"):
            export(artifacts, artifacts.find(result.artifact), tmp_path / "other", **options)


def test_duplicates_and_texts_of_the_same_class_are_no_negatives(models, tmp_path):
    """All vectors are equal, so a query's loss is the logarithm of its number of candidates."""

    def count_candidates(rows):
        dataset = prepare_training(
            make_job(models["encoder"], tmp_path / str(len(rows)), rows, data__eval=None)
        ).sequences
        texts = [text for row in dataset for text in row]
        extras = {name: torch.tensor([text.extras[name][0] for text in texts]) for name in ("text_id", "group_id")}
        losses = Embed().losses(torch.ones(len(texts), 4), [len(row) for row in dataset], extras)
        return [round(math.exp(loss)) for loss in losses.tolist()]

    pairs = [("a", "x"), ("b", "x"), ("a", "y"), ("c", "z"), ("z", "w")]
    assert count_candidates([{"query": query, "positive": text} for query, text in pairs]) == [3, 4, 3, 5, 4]
    classes = [{"text": f"card {index}", "label": label} for index, label in enumerate("aaaabb")]
    assert count_candidates(classes) == [3, 3, 3, 3, 5, 5]


@pytest.mark.parametrize(
    ("kind", "rows", "changes", "error", "message"),
    [
        ("encoder", [*make_rows(3), {"query": "a", "positive": " "}], {}, DataError, "rows.jsonl:4.*has no positive"),
        ("encoder", [*make_rows(3), {"query": "", "positive": "a"}], {}, DataError, "rows.jsonl:4.*has no query"),
        ("encoder", [{"query": "a", "document": "b", "label": 0}], {}, DataError, "has no positive.*\n.*rerank"),
        ("encoder", [{"text": word, "label": "x"} for word in "abc"], {}, DataError, "only one class"),
        ("encoder", [{"query": "a " * 60, "positive": "b"}], {}, DataError, "over 48 tokens"),
        ("reranker", [{"query": "a", "positive": "b"}], {}, DataError, "only positives"),
        ("reranker", [{"query": "a", "document": "b", "label": 3}], {}, DataError, "from 0 to 1"),
        ("reranker", [{"query": "a", "document": "b", "label": 0}], {}, DataError, "no relevant document"),
        ("reranker", None, {"method": "embed"}, ArtifactError, "is a reranker"),
        ("encoder", None, {"method": "sft"}, ArtifactError, "is an embedder.*\n.*method: embed"),
        ("encoder", None, {"data__packing": True}, ConfigError, "does not work with `data.packing`"),
    ],
)
def test_bad_input_is_named(models, tmp_path, kind, rows, changes, error, message):
    with pytest.raises(error, match=message):
        prepare_training(make_job(models[kind], tmp_path, rows, data__eval=None, **changes))


@pytest.mark.parametrize("kind", ["encoder", "reranker"])
def test_every_row_is_trained_on_or_counted(models, tmp_path, kind):
    long, empty = ({"query": "q", "positive": text, "negative": "n"} for text in ("card " * 60, ""))
    rows, changes = [*make_rows(6), long, empty, *make_rows(2)], {"data__eval": None, "data__bad_rows": "skip"}
    for over_long, num_trained in (("drop", 8), ("truncate", 9)):
        prepared = prepare_training(make_job(models[kind], tmp_path, rows, **changes, data__over_long=over_long))
        counts = prepared.row_counts
        assert (counts["trained"], len(prepared.sequences)) == (num_trained, num_trained)
        assert counts["read"] == 10 == num_trained + sum(counts["dropped"].values())


@pytest.mark.parametrize(("kind", "adapter"), [("encoder", "full"), ("reranker", "lora")])
def test_bfloat16_run_is_scored_again_by_an_evaluation_job(models, tmp_path, kind, adapter):
    changes = {"evaluate": {"tasks": ["retrieval"]}, "output": {"artifact": "tuned"}, "model__dtype": "bfloat16"}
    job = make_job(models[kind], tmp_path, adapter=adapter, **changes)
    trained = run_here(job, tmp_path / "scratch")
    tree = {name: dump(job)[name] for name in ("storage", "model", "data", "evaluate")}
    targets = [{"label": "base"}, {"label": "tuned", "model": "artifact:tuned"}]
    again = decode_job(Document("job", tree | {"kind": "evaluate", "name": "again", "targets": targets}))
    result = run_in_process(again)
    assert result.details["deltas"]["tuned"] == trained.details["deltas"]["tuned"]


def test_validation_rows_that_are_sorted_by_class_have_negatives(models, tmp_path, monkeypatch):
    monkeypatch.setattr("lmray.train.validation.pooling.VALIDATION_ROWS", 4)
    rows = [{"text": row["positive"], "label": str(index // 4)} for index, row in enumerate(make_rows(12))]
    held_out = {"sources": [{"source": str(tmp_path / "rows.jsonl")}], "split": None, "by": None}
    job = make_job(
        models["encoder"], tmp_path, rows, data__eval=held_out, data__score_seen_rows=True, train__max_steps=1
    )
    assert run_here(job, tmp_path / "scratch").metrics["eval.loss"] > 0.1


def make_lists(count):
    """Rows with three positives, of which the last is also the first of the next query."""
    return [
        {"query": f"card {index}", "pos": [f"fee {2 * index + step}" for step in range(3)], "neg": [f"pin {index}"]}
        for index in range(count)
    ]


def test_each_step_draws_one_positive_and_the_others_are_no_negatives(models, tmp_path):
    rows = [
        {"query": "card", "pos": ["fee", "rate cash"], "neg": ["pin"]},
        {"query": "bank", "pos": ["loan"], "neg": ["fee", "rate cash", "top"]},
        {"query": "card", "pos": ["top"], "neg": []},  # it is not in the step
    ]
    prepared = prepare_training(make_job(models["encoder"], tmp_path, rows, data__eval=None))
    assert prepared.sequences.sizes.tolist() == [3, 5, 2]
    drawn = set()
    for number in range(16):
        step = prepared.sequences.redraw(number)[:2]
        texts = [text for row in step for text in row]
        drawn.add(prepared.tokenizer.decode(texts[1].input_ids, skip_special_tokens=True))
        extras = {name: torch.tensor(np.concatenate([one.extras[name] for one in texts])) for name in texts[0].extras}
        losses = Embed().losses(torch.ones(len(texts), 4), [len(row) for row in step], extras)
        assert [round(math.exp(loss)) for loss in losses.tolist()] == [3, 6]  # the drawn positive, `pin` and `loan`
    assert drawn == {"fee", "rate cash"}


def test_drawn_positives_are_the_same_after_a_resume_and_in_other_micro_batches(models, tmp_path):
    whole = make_job(models["encoder"], tmp_path / "whole", make_lists(16))
    changes = {"train__per_device_train_batch_size": 2, "train__gradient_accumulation_steps": 4}
    split = make_job(models["encoder"], tmp_path / "split", make_lists(16), **changes)
    run_here(whole, tmp_path / "scratch")
    run_here(split, tmp_path / "scratch", stop_at=2)
    run_here(split, tmp_path / "scratch")
    assert curve(split) == pytest.approx(curve(whole), abs=1e-5)


def test_a_reranker_gets_all_positives(models, tmp_path):
    dataset = prepare_training(make_job(models["reranker"], tmp_path, make_lists(2), data__eval=None)).sequences
    assert [[pair.extras["label"][0] for pair in row] for row in dataset] == [[1, 1, 1, 0]] * 2


def make_judgments():
    """Twenty queries with four documents, and twenty with only a relevant one."""
    judged = [{"query": f"card {n // 4}", "document": f"fee {n}", "label": int(n % 4 == 0)} for n in range(80)]
    return judged + [{"query": f"bank {n}", "document": f"loan {n}", "label": 1} for n in range(20)]


def test_a_reranker_is_scored_on_whole_queries_beside_chance(models, tmp_path):
    changes = {"evaluate": {"tasks": ["retrieval"], "max_examples": 3}, "train__max_steps": 1}
    job = make_job(models["reranker"], tmp_path, make_judgments(), **changes)
    examples = prepare_training(job).examples
    trained, held_out = ({row.columns["query"] for row in part} for part in (examples.train, examples.eval))
    assert trained.isdisjoint(held_out)
    num_lone = sum(query.startswith("bank") for query in held_out)
    assert num_lone and f"{num_lone} validation queries lack" in examples.findings["notes"][0]

    metrics = run_here(job, tmp_path / "scratch").metrics
    assert (metrics["eval.queries"], metrics["eval.queries_left_out"]) == (3, num_lone)
    assert (metrics["eval.recall_at_1_chance"], metrics["base.recall_at_10_chance"]) == (0.25, 1)
    assert "(chance 0.25)" in (run_folder(job) / "report.html").read_text()


def test_a_reranker_without_a_query_to_rank_is_refused_before_training(models, tmp_path):
    rows = [{"query": f"card {n}", "document": f"fee {n}", "label": n % 2} for n in range(20)]
    with pytest.raises(DataError, match=r"(?s)relevant and an irrelevant.*evaluate.tasks=\[\]"):
        prepare_training(make_job(models["reranker"], tmp_path, rows, evaluate={"tasks": ["retrieval"]}))


def test_a_reranker_that_was_split_by_row_does_not_resume(models, tmp_path, monkeypatch):
    job = make_job(models["reranker"], tmp_path, make_judgments()).changed({"data.score_seen_rows": True})
    with monkeypatch.context() as earlier:
        earlier.setattr("lmray.train.planning.pooling.read_retrieval_examples", lambda data, **_: split_by_row(data))
        run_here(job, tmp_path / "scratch", stop_at=1)
    with pytest.raises(ConfigError, match=r"(?s)read differently.*--restart"):
        run_here(job, tmp_path / "scratch")
