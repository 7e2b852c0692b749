"""Embedders and rerankers behind an endpoint in this process: responses, errors, limits, versions and batches."""

from __future__ import annotations

import asyncio

import numpy as np
import openai
import pytest

from lmray.errors import ArtifactError, ConfigError
from lmray.inference.engines.base import PoolingInputs, Request, SamplingParams
from lmray.job import ServeJob
from lmray.models.pooling.pooler import Pooler
from lmray.serve.prepare import prepare_models
from lmray.serve.replica.start import start_engine
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from tests.pooling_models import MAX_LENGTH, load_theirs, save_model
from tests.unit.teams.batches.conftest import read_file
from tests.unit.teams.endpoints import serve_here, to_jsonl, write_keys

pytestmark = pytest.mark.integration
TEXTS = ["card fee", "app " * 9, "x", "Bank LOAN 12", "top " * 3, "swap pin", "limit " * 5, "é", "cash"]
LONG = "card " * 60
EMBED, RERANK = "/v1/embeddings", "/v1/rerank"


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return {kind: save_model(tmp_path_factory.mktemp(kind), kind) for kind in ("encoder", "decoder", "reranker")}


@pytest.fixture
def job(models, tiny_model, tmp_path):
    registry = Artifacts(open_store(str(tmp_path / "store")))
    registry.promote(registry.register("encoder", models["encoder"], base={}, kind="model").ref, "production")
    sources = {**models, "encoder": "artifact:encoder@production"}
    entries = [{"name": name, "model": {"source": str(source), "dtype": "float32"}} for name, source in sources.items()]
    entries += [{"name": "chat", "model": {"source": str(tiny_model)}, "engine": {"name": "auto", "max_length": 64}}]
    keys = {"ana": {"training": True}, "poor": {"tokens_per_minute": 10}, "narrow": {"models": ["chat"]}}
    http = {"api_keys_file": write_keys(tmp_path / "keys.json", keys), "limits": {"max_inputs": 10}}
    tree = {"name": "search", "storage": registry.store.location, "fine_tuning": {}}
    return ServeJob.model_validate(tree | {"models": entries, "http": http})


@pytest.fixture
def endpoint(job, queue):
    with serve_here(job, queue) as one:
        yield one


def embed(endpoint, model, input, **fields):
    return np.array(
        [one.embedding for one in endpoint.client().embeddings.create(model=model, input=input, **fields).data]
    )


@pytest.mark.parametrize("kind", ["encoder", "decoder"])
def test_vectors_equal_those_of_sentence_transformers(endpoint, models, kind):
    theirs = load_theirs(models[kind])
    expected, ids = theirs.encode(TEXTS), theirs.tokenizer(TEXTS)["input_ids"]
    for found, wanted in (
        (embed(endpoint, kind, TEXTS), expected),  # as base64
        (embed(endpoint, kind, TEXTS[0], encoding_format="float"), expected[:1]),
        (embed(endpoint, kind, ids), expected),
        (embed(endpoint, kind, ids[1]), expected[1:2]),
        (
            embed(endpoint, kind, TEXTS, dimensions=8),
            expected[:, :8] / np.linalg.norm(expected[:, :8], axis=1)[:, None],
        ),
        (embed(endpoint, kind, TEXTS[:1], extra_body={"input_type": "query"}), theirs.encode_query(TEXTS[:1])),
        (embed(endpoint, kind, TEXTS[:1], extra_body={"task": "retrieval.query"}), theirs.encode_query(TEXTS[:1])),
        (embed(endpoint, kind, TEXTS, extra_body={"input_type": "passage"}), theirs.encode_document(TEXTS)),
        (embed(endpoint, kind, LONG, extra_body={"truncate_prompt_tokens": -1}), theirs.encode([LONG])),
    ):
        np.testing.assert_allclose(found, wanted, atol=1e-5)
    usage = endpoint.client().embeddings.create(model=kind, input=TEXTS).usage
    assert usage.prompt_tokens == usage.total_tokens == sum(map(len, ids))


@pytest.mark.parametrize("query", ["card fee", "fee " * 30, "fee " * 70])
def test_scores_equal_those_of_sentence_transformers(endpoint, models, query):
    documents = [*TEXTS[:8], "top " * 30, LONG]
    expected = load_theirs(models["reranker"]).predict([(query, text) for text in documents])
    body = {"model": "reranker", "query": query, "documents": [{"text": documents[0]}, *documents[1:]]}
    body |= {"truncate_prompt_tokens": -1}
    results = endpoint.call("POST", RERANK, json=body).json()["results"]
    assert [one["index"] for one in results] == np.argsort(-expected).tolist()
    assert [one["relevance_score"] for one in results] == pytest.approx(sorted(expected, reverse=True), abs=1e-5)
    assert results[0]["document"] == {"text": documents[results[0]["index"]]}
    short = endpoint.call("POST", RERANK, json=body | {"top_n": 2, "return_documents": False}).json()["results"]
    assert [one["index"] for one in short] == [one["index"] for one in results[:2]] and "document" not in short[0]


def test_coheres_requests_are_ranked_with_their_documents_cut(endpoint, models):
    theirs = load_theirs(models["reranker"])
    num_tokens = len(theirs.tokenizer.tokenize("card card"))
    body = {"model": "reranker", "query": "fee", "documents": [LONG, "x", ""]}
    for path, limit, first in (("/v2/rerank", num_tokens, "card card"), ("/rerank", 4096, LONG)):
        results = endpoint.call("POST", path, json=body | {"max_tokens_per_doc": limit}).json()["results"]
        results.sort(key=lambda one: one["index"])
        expected = theirs.predict([("fee", text) for text in (first, "x", "")])
        assert [one["relevance_score"] for one in results] == pytest.approx(expected.tolist(), abs=1e-5)
        assert results[0]["document"] == {"text": LONG}


def test_bad_requests_are_refused_with_their_index(endpoint):
    rerank = {"model": "reranker", "query": "a", "documents": ["b"]}
    for path, body, param, message in (
        (EMBED, {"input": ["a", " "]}, "input.1", "is empty"),
        (EMBED, {"input": []}, "input", "has 0 items"),
        (EMBED, {"input": ["a"] * 11}, "input", "1 to 10"),
        (EMBED, {"input": ["a", "b", LONG]}, "input.2", f"up to {MAX_LENGTH}"),
        (EMBED, {"input": [[15339, 1917]]}, "input.0", "check_embedding_ctx_length=False"),
        (EMBED, {"input": "a", "dimensions": 33}, "dimensions", "up to 32"),
        (EMBED, {"input": "a", "model": "chat"}, "model", "/v1/chat/completions"),
        (EMBED, {"input": "a", "model": "reranker"}, "model", RERANK),
        ("/v1/chat/completions", {"messages": [{"role": "user", "content": "a"}]}, "model", EMBED),
        ("/v1/completions", {"prompt": "a"}, "model", EMBED),
        (EMBED, {"input": "a", "task": "text-matching"}, "task", "retrieval.query"),
        (EMBED, {"input": "a", "task": "retrieval.query", "input_type": "passage"}, "task", "contradicts"),
        (RERANK, rerank | {"query": ""}, "query", "is empty"),
        (RERANK, rerank | {"documents": ["b", LONG]}, "documents.1", "with the query"),
        (RERANK, rerank | {"documents": ["b", {"title": "c"}]}, "documents.1.text", ""),
    ):
        response = endpoint.call("POST", path, json={"model": "encoder"} | body)
        error = response.json()["error"]
        assert (response.status_code, error["param"]) == (400, param) and message in error["message"], error
        assert (error["code"] == "context_length_exceeded") == (LONG in str(body))
    assert endpoint.create(model="encoder").status_code in (400, 404)
    assert embed(endpoint, "encoder", "a").shape == (1, 32)


def test_keys_and_rate_limits_apply(endpoint):
    body = {"model": "encoder", "input": "card fee rate cash bank loan"}
    keys = ("nobody", "narrow", "poor", "poor", "poor")
    assert [endpoint.call("POST", EMBED, key, json=body).status_code for key in keys][:3] == [401, 403, 200]
    assert endpoint.call("POST", EMBED, "poor", json=body).status_code == 429


def test_version_is_named_and_changed_by_no_other_update(endpoint, job, tmp_path):
    registry, plans = Artifacts(open_store(job.storage)), prepare_models(job, is_running=True)
    first = endpoint.client().embeddings.create(model="encoder", input="card")
    assert registry.find("encoder@production").ref.startswith(first.model)
    newer = registry.register("encoder", save_model(tmp_path / "newer", "encoder", seed=1), base={}, kind="model")
    registry.promote(newer.ref, "production")
    for name in ("encoder", "encoder@production", first.model):
        assert endpoint.client().embeddings.create(model=name, input="card") == first
    with pytest.raises(openai.NotFoundError, match=f"served is `{first.model}`"):
        embed(endpoint, newer.ref, "card")

    def update(changes):
        return prepare_models(job.changed(changes), is_running=True, previous=(job, plans))["encoder"].source

    assert update({"autoscaling.max_replicas": 5}) == plans["encoder"].source
    assert update({"models.0.model.source": f"artifact:{newer.ref}"}) == f"artifact:{newer.ref}"
    with pytest.raises(ConfigError, match="no adapters and no canary"):
        update({"models.0.adapters": [{"artifact": "a", "stage": "production"}]})
    with pytest.raises(ArtifactError, match="engine: pooling"):
        update({"models.0.engine": "native"})
    with pytest.raises(ConfigError, match=r"engine.torch_compile.*does not apply to an embedder"):
        update({"engine.torch_compile": True})


def test_batch_of_embeddings_keeps_the_good_lines(endpoint, queue):
    lines = [
        {"custom_id": text, "method": "POST", "url": EMBED, "body": {"model": "encoder", "input": text}}
        for text in (*TEXTS[:2], LONG)
    ]
    file = endpoint.upload(to_jsonl(lines), purpose="batch")
    batch = endpoint.client().batches.create(input_file_id=file, endpoint=EMBED, completion_window="24h")
    endpoint.poll()
    queue.run_pending()
    endpoint.poll()
    batch = endpoint.client().batches.retrieve(batch.id)
    assert (batch.status, batch.request_counts.completed, batch.request_counts.failed) == ("completed", 2, 1)
    bodies = [line["response"]["body"] for line in read_file(endpoint, batch.output_file_id)]
    live = endpoint.client().embeddings.create(model="encoder", input=TEXTS[:2])
    assert {body["model"] for body in bodies} == {live.model}
    np.testing.assert_allclose(
        [body["data"][0]["embedding"] for body in bodies], [one.embedding for one in live.data], atol=1e-5
    )


def test_inputs_of_several_requests_share_passes_by_length(job, monkeypatch):
    plan, passes, forward = prepare_models(job, is_running=True)["encoder"], [], Pooler._forward

    def record(pooler, model, ids, spans):
        passes.append(sorted(length for _, length, _ in spans))
        return forward(pooler, model, ids, spans)

    monkeypatch.setattr(Pooler, "_forward", record)
    engine = start_engine(plan, job.split()["encoder"].engine, dtype="float32", num_cpus=1, num_gpus=0)

    async def ask(length):
        request = Request(
            str(length), (5,) * length, SamplingParams(max_tokens=0), pooling=PoolingInputs(((length, length),))
        )
        return [event.outputs async for event in engine.submit(request)]

    async def main():
        together = await asyncio.gather(*map(ask, (4, 47, 5, 48, 4, 46)))
        alone = await ask(47)
        await engine.close()
        return together[1][0], alone[0]

    together, alone = (np.frombuffer(one, np.float32) for one in asyncio.run(main()))
    assert passes == [[4, 4, 5], [46, 47, 48], [47]]
    np.testing.assert_allclose(together, alone, atol=1e-5)
