"""Models with each saved setting, against sentence-transformers: served, trained, evaluated, imported and exported."""

from __future__ import annotations

import asyncio
import json
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from lmray.config.endpoint import HttpLimits
from lmray.errors import ArtifactError, ConfigError, DataError, LmrayError
from lmray.inference.engines._pooling import PoolingEngine
from lmray.inference.engines.base import PoolingInputs, Request, SamplingParams
from lmray.inference.engines.pooling import Pooling
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.pooling import EmbeddingRequest, RerankRequest
from lmray.job import ServeJob
from lmray.models.exporting.export import export
from lmray.models.importing.add import import_artifact
from lmray.models.importing.folder import ImportRequest, find_content
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.layout import MODULES, SETTINGS
from lmray.serve.prepare import prepare_models
from lmray.serve.replica.start import start_engine
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here
from lmray.train.planning.prepare import prepare_training
from tests.pooling_models import copy_with, load_theirs, make_job, make_rows, save_model
from tests.unit.models.hub import standing_in

pytestmark = pytest.mark.integration
TRANSFORMER = "sentence_bert_config.json"
TOKENIZER = "tokenizer_config.json"
POOLING = "1_Pooling/config.json"
TEXTS = ["card fee", "Bank LOAN [SEP] 12", " ".join(map(str, range(60))), "swap pin top app " * 5]
PASSAGE = {"prompts": {"query": "query ", "passage": "passage "}}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """As older releases saved them, and as the installed one does."""
    folders = {kind: save_model(tmp_path_factory.mktemp(kind), kind) for kind in ("encoder", "reranker")}
    for kind, folder in list(folders.items()):
        folders[f"new {kind}"] = tmp_path_factory.mktemp(kind)
        load_theirs(folder).save(str(folders[f"new {kind}"]), create_model_card=False)
    return folders


@contextmanager
def serving(source, storage):
    """A function that gives the response to a request, by the gateway's and the replica's code."""
    entry = {"name": "m", "model": {"source": str(source), "dtype": "float32"}}
    job = ServeJob.model_validate({"name": "s", "storage": str(storage), "engine": "pooling", "models": [entry]})
    plan = prepare_models(job, is_running=True)["m"]
    engine = start_engine(plan, job.split()["m"].engine, dtype="float32", num_cpus=1, num_gpus=0)
    encoder = TextEncoder(plan.pooling, engine._pooler.encoder.tokenizer)

    def ask(**fields):
        kind = RerankRequest if "query" in fields else EmbeddingRequest
        request = kind.model_validate({"model": "m", "truncate_prompt_tokens": -1} | fields)
        [sent] = request.make_engine_requests(encoder, HttpLimits(), max_length=plan.max_length, size=64, rewrite=None)
        reply = request.render(runner.run(submit(engine, sent)), plan.pooling)
        if kind is RerankRequest:
            return [one["relevance_score"] for one in sorted(reply["results"], key=lambda one: one["index"])]
        return [one["embedding"] for one in reply["data"]]

    with asyncio.Runner() as runner:
        yield ask
        runner.run(engine.close())


async def submit(engine, request):
    [event] = [event async for event in engine.submit(request)]
    return np.frombuffer(event.outputs, np.float32).reshape(len(request.pooling.lengths), -1)


def compute_served(ask, *, is_reranker):
    if is_reranker:
        return [ask(query=query, documents=TEXTS) for query in TEXTS]
    return [ask(input=TEXTS, input_type=role) for role in (None, "query", "document")]


def compute_theirs(folder):
    model = load_theirs(folder)
    if hasattr(model, "predict"):
        return [model.predict([(query, text) for text in TEXTS]) for query in TEXTS]
    return [encode(TEXTS) for encode in (model.encode, model.encode_query, model.encode_document)]


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("new encoder", {SETTINGS: {"truncate_dim": 8}}),
        ("new encoder", {SETTINGS: {"prompts": {"query": "q ", "sts": "s "}, "default_prompt_name": "sts"}}),
        ("new encoder", {TRANSFORMER: {"query_length": 6, "document_length": 70}}),
        ("new encoder", {TRANSFORMER: {"query_length": 6, "processing_kwargs": {"text": {"max_length": 12}}}}),
        ("new encoder", {TOKENIZER: {"truncation_side": "left"}}),
        ("new encoder", {POOLING: {"pooling_mode": ["max", "weightedmean"]}}),
        ("encoder", {TRANSFORMER: {"tokenizer_args": {"model_max_length": 9}}}),
        ("encoder", {TRANSFORMER: [], "sentence_roberta_config.json": {"max_seq_length": 9}}),
        ("encoder", {TRANSFORMER: {"do_lower_case": True}, TOKENIZER: {"do_lower_case": False}}),
        ("new reranker", {SETTINGS: {"prompts": {"a": "fee "}, "default_prompt_name": "a"}}),
        ("new reranker", {SETTINGS: {"activation_fn": "torch.nn.modules.linear.Identity"}}),
        ("new reranker", {TRANSFORMER: {"query_length": 4, "processing_kwargs": {"common": {"max_length": 12}}}}),
        ("new reranker", {TOKENIZER: {"truncation_side": "left"}}),
        ("reranker", {"config.json": {"sentence_transformers": {"activation_fn": "torch.nn.Identity"}}}),
    ],
)
def test_served_outputs_follow_the_setting_as_theirs_do(models, tmp_path, kind, changes):
    folder = copy_with(models[kind], tmp_path / "copy", changes)
    if changes.get(TRANSFORMER) == []:
        (folder / TRANSFORMER).unlink()
    with serving(folder, tmp_path / "store") as ask:
        served = compute_served(ask, is_reranker="reranker" in kind)
    np.testing.assert_allclose(served, compute_theirs(folder), atol=1e-5)


def test_reranker_beside_the_files_of_an_embedder_is_a_reranker(models, tmp_path):
    left = {name: json.loads((models["encoder"] / name).read_text()) for name in (MODULES, POOLING)}
    folder = copy_with(models["reranker"], tmp_path / "copy", left)
    with serving(folder, tmp_path / "store") as ask:
        np.testing.assert_allclose(compute_served(ask, is_reranker=True), compute_theirs(folder), atol=1e-5)


def test_request_meets_the_saved_length_and_width(models, tmp_path):
    changes = {TRANSFORMER: {"query_length": 6}, SETTINGS: {"truncate_dim": 8}}
    with serving(copy_with(models["encoder"], tmp_path / "copy", changes), tmp_path / "store") as ask:
        assert np.shape(ask(input=TEXTS[3], input_type="document", truncate_prompt_tokens=None)) == (1, 8)
        assert np.shape(ask(input=TEXTS[3], dimensions=16)) == (1, 16)
        with pytest.raises(RequestError, match="up to 6"):
            ask(input=TEXTS[3], input_type="query", truncate_prompt_tokens=None)


def test_server_that_takes_text_gets_the_prompt_of_a_reranker(models, tmp_path):
    changes = {SETTINGS: {"prompts": {"a": "fee "}, "default_prompt_name": "a"}}
    job = make_job(copy_with(models["new reranker"], tmp_path / "copy", changes), tmp_path, method="rerank")
    encoder = prepare_training(job).encoder
    request = RerankRequest.model_validate({"model": "m", "query": "card", "documents": ["top"]})
    [sent] = request.make_engine_requests(encoder, HttpLimits(), max_length=48, size=64, rewrite=None)
    assert sent.pooling.pairs == (("fee card", "top"),)


def test_unmet_requirement_is_refused(models, tmp_path):
    folder = copy_with(models["encoder"], tmp_path / "copy", {SETTINGS: {"requirements": {"transformers": ">=99"}}})
    with pytest.raises(ArtifactError, match=">=99"):
        prepare_training(make_job(folder, tmp_path))


def test_training_counts_a_query_beyond_its_own_length(models, tmp_path):
    folder = copy_with(models["encoder"], tmp_path / "copy", {TRANSFORMER: {"query_length": 10}})
    rows = [*make_rows(4), {"query": "card " * 9, "positive": "fee", "negative": "top"}]
    assert prepare_training(make_job(folder, tmp_path, rows, data__eval=None)).row_counts["trained"] == 4
    with pytest.raises(DataError, match=r"11 tokens\n.*up to 10"):
        prepare_training(make_job(folder, tmp_path, rows, data__eval=None, data__over_long="error"))


@pytest.mark.slow
def test_evaluation_ranks_by_the_saved_similarity_and_width(models, tmp_path):
    modules = json.loads((models["encoder"] / MODULES).read_text())[:2]
    for similarity in ("cosine", "dot", "euclidean", "manhattan"):
        changes = {MODULES: modules, SETTINGS: {"truncate_dim": 4, "similarity_fn_name": similarity}}
        folder = copy_with(models["encoder"], tmp_path / similarity, changes)
        pooler = prepare_training(make_job(folder, tmp_path)).pooler
        inputs = pooler.encoder.encode_texts(TEXTS, None, 48)
        vectors = pooler.pool_inputs(load_model(folder, "float32", pooling="embed"), inputs, batch_size=4, device="cpu")
        theirs = load_theirs(folder)
        expected = theirs.similarity(theirs.encode(TEXTS[:2]), theirs.encode(TEXTS[2:]))
        torch.testing.assert_close(pooler.compare(vectors[:2], vectors[2:]), expected, atol=1e-4, rtol=0)


def add(artifacts, source):
    return import_artifact(artifacts, ImportRequest(str(source), "outside"), check_served=print)


@pytest.mark.parametrize("kind", ["new encoder", pytest.param("new reranker", marks=pytest.mark.slow)])
def test_imported_model_is_served_tuned_and_exported_with_its_settings(models, tmp_path, kind):
    is_reranker = "reranker" in kind
    changes = {SETTINGS: PASSAGE | {"truncate_dim": 8}, TRANSFORMER: {"document_length": 16}}
    if is_reranker:
        changes = {SETTINGS: {"activation_fn": "torch.nn.Identity"}, TOKENIZER: {"truncation_side": "left"}}
    folder = copy_with(models[kind], tmp_path / "copy", changes)
    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    added = add(artifacts, folder)
    artifacts.promote(added.artifact.ref, "production")
    options = {"method": added.pooling, "model__source": "artifact:outside@production", "output": {"artifact": "tuned"}}
    run_here(make_job(folder, tmp_path, **options, train__max_steps=2), tmp_path / "scratch")

    served = {}
    for name, source in (("folder", folder), ("outside", "artifact:outside@production"), ("tuned", "artifact:tuned")):
        with serving(source, tmp_path / "store") as ask:
            served[name] = np.array(compute_served(ask, is_reranker=is_reranker))
    np.testing.assert_array_equal(served["outside"], served["folder"])
    assert np.abs(served["tuned"] - served["folder"]).max() > 1e-4
    for name in ("outside", "tuned"):
        export(artifacts, artifacts.find(name), tmp_path / name)
        np.testing.assert_allclose(compute_theirs(tmp_path / name), served[name], atol=1e-5)


def test_embedder_from_the_hub_keeps_its_modules_and_needs_no_pooler_of_bert(models, tmp_path, monkeypatch):
    folder = copy_with(models["encoder"], tmp_path / "copy", {"onnx/config.json": {}})
    tensors = load_file(folder / "model.safetensors")
    save_file({name: one for name, one in tensors.items() if "pooler" not in name}, folder / "model.safetensors")
    files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        hub.put("someone/search", files)
        added = add(Artifacts(open_store()), "hf:someone/search")
    assert set(added.artifact.files) == set(files) - {"onnx/config.json"}


def test_import_keeps_the_vocabulary_file_of_deberta():
    names = ["config.json", "model.safetensors", "spm.model", "tokenizer_config.json"]
    assert find_content(names, ImportRequest("folder", "outside")).files == tuple(names)


def test_hint_for_a_pickled_reranker_on_the_hub_keeps_its_head(models, tmp_path, monkeypatch):
    files = {"config.json": (models["reranker"] / "config.json").read_bytes(), "pytorch_model.bin": b""}
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        hub.put("someone/ranker", files)
        with pytest.raises(ArtifactError, match="pickled") as caught:
            add(Artifacts(open_store()), "hf:someone/ranker")
    assert "AutoModelForSequenceClassification" in caught.value.hint


def test_import_refuses_what_could_not_be_served(models, tmp_path):
    artifacts = Artifacts(open_store())
    with pytest.raises(ArtifactError, match="query_prefix"):
        add(artifacts, copy_with(models["encoder"], tmp_path / "prefix", {SETTINGS: {"query_prefix": "q"}}))
    with pytest.raises(ArtifactError, match="weight files are missing"):
        add(artifacts, copy_with(models["encoder"], tmp_path / "deep", {"config.json": {"num_hidden_layers": 3}}))
    assert not artifacts.names()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["encoder", "reranker"])
def test_hint_converts_pickled_weights(models, tmp_path, kind):
    folder = copy_with(models[kind], tmp_path / "copy", {})
    torch.save(load_file(folder / "model.safetensors"), folder / "pytorch_model.bin")
    (folder / "model.safetensors").unlink()
    with pytest.raises(ArtifactError, match="pickled") as caught:
        add(Artifacts(open_store()), folder)
    exec(caught.value.hint.partition("python -c '")[2].partition("' && ")[0])  # as it would be pasted
    assert add(Artifacts(open_store()), f"{folder}-safe").pooling == {"encoder": "embed", "reranker": "rerank"}[kind]


def test_engine_does_not_start_with_a_length_that_its_model_fails_on(models):
    model = load_model(models["encoder"], "float32", pooling="embed")
    with pytest.raises(ConfigError, match=r"engine\.max_length.*513 tokens"):
        PoolingEngine(Pooling(max_length=513), model, load_tokenizer(models["encoder"], chat=False), threads=1)


def test_engine_starts_without_running_a_long_input(tmp_path):
    folder = save_model(tmp_path, "decoder")
    model = load_model(folder, "float32", pooling="embed")
    passes = []
    model.register_forward_pre_hook(lambda module, arguments: passes.append(True))
    engine = PoolingEngine(Pooling(max_length=2048), model, load_tokenizer(folder, chat=False), threads=1)
    asyncio.run(engine.close())
    assert not passes


@pytest.mark.parametrize("breaks_device", [False, True])
def test_bad_input_fails_its_own_request_unless_the_device_is_lost(models, breaks_device):
    model = load_model(models["encoder"], "float32", pooling="embed")
    engine = PoolingEngine(Pooling(max_length=48), model, load_tokenizer(models["encoder"], chat=False), threads=1)
    failures = []

    def fail_on_token_7(module, arguments, options):
        if (options["input_ids"] == 7).any() or (breaks_device and failures):
            failures.append(True)
            raise IndexError("index out of range")

    async def ask(token_id):
        return await submit(engine, Request("r", (token_id,) * 4, SamplingParams(0), pooling=PoolingInputs(((4, 4),))))

    async def main():
        results = await asyncio.gather(ask(5), ask(7), ask(6), return_exceptions=True)
        results += await asyncio.gather(ask(5), return_exceptions=True)
        has_failed = bool(engine.stats()["failure"])
        await engine.close()
        return [isinstance(result, LmrayError) for result in results], has_failed

    model.register_forward_pre_hook(fail_on_token_7, with_kwargs=True)
    assert asyncio.run(main()) == ([breaks_device, True, breaks_device, breaks_device], breaks_device)
