"""An app calls an embedder with a head as it calls a language model that decides."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
from contextlib import chdir
from pathlib import Path

import httpx
import numpy as np
import pytest

import lmray
from lmray.cli import run_app
from lmray.cli.chat_backends import open_local_backend
from lmray.errors import ArtifactError, ConfigError, DataError, RunConflictError
from lmray.generate.plan import check_can_start, plan_generation
from lmray.job import GenerateJob, ServeJob
from lmray.models.chat import HEAD_FILE
from lmray.models.exporting.publish import publish
from lmray.models.pooling.head import DecisionHead
from lmray.pipeline.step import write_artifact
from lmray.serve.prepare import prepare_models
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store, run_folder
from tests.pooling_models import MAX_LENGTH, add_head, copy_with, decide_as_theirs, load_theirs, save_model
from tests.unit.models.hub import standing_in
from tests.unit.teams.batches.conftest import queue, read_file  # noqa: F401
from tests.unit.teams.endpoints import LocalReplica, serve_here, to_jsonl, write_keys

pytestmark = pytest.mark.integration
CHOICES = ["billing", "cards", "other"]
TEXTS = ["card fee", " Bank LOAN 12\n", "app " * 9, "x", "swap pin " * 8 + "cash " * 60]
DECISIONS = "/v1/decisions"
CHAT = "/v1/chat/completions"


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """`short` has a query prompt, keeps half of its dimensions, and was trained on shorter inputs than it takes."""
    root = tmp_path_factory.mktemp("embedders")
    plain = save_model(root / "plain", "encoder")
    settings = {"config_sentence_transformers.json": {"truncate_dim": 16}}
    short = add_head(copy_with(save_model(root / "decoder", "decoder"), root / "short", settings), max_length=24)
    head = DecisionHead.from_folder(short)
    DecisionHead(head.weight_CD[:, :16], head.bias_C, head.max_length).save(short)
    return {
        "plain": plain,
        "router": add_head(shutil.copytree(plain, root / "router")),
        "urgent": add_head(shutil.copytree(plain, root / "urgent"), (False, True)),
        "short": short,
    }


@pytest.fixture
def job(folders, tmp_path):
    registry = Artifacts(open_store(str(tmp_path / "store")))
    for name in ("router", "short"):
        registry.promote(registry.register(name, folders[name], base={}, kind="model").ref, "production")
    sources = folders | {name: f"artifact:{name}@production" for name in ("router", "short")}
    entries = [{"name": name, "model": {"source": str(source), "dtype": "float32"}} for name, source in sources.items()]
    keys = {"ana": {"training": True}, "poor": {"tokens_per_minute": 10}, "narrow": {"models": ["plain"]}}
    http = {"api_keys_file": write_keys(tmp_path / "keys.json", keys)}
    tree = {"name": "desk", "storage": registry.store.location, "models": entries, "http": http}
    return ServeJob.model_validate(tree)


@pytest.fixture
def endpoint(job, queue):  # noqa: F811
    with serve_here(job, queue, follows=True) as one:
        yield one


def make_body(model: str, text: str, choices=CHOICES, **changes) -> dict:
    question = {"type": "choice", "instructions": "Which team?", "choices": [{"value": one} for one in choices]}
    return {"model": model, "input": text, "questions": [question | changes]}


def make_chat(model: str, text: str, **fields) -> dict:
    return {"model": model, "messages": [{"role": "user", "content": text}], **fields}


def ask(endpoint, model: str, text: str) -> list[float]:
    response = endpoint.call("POST", DECISIONS, json=make_body(model, text))
    assert response.status_code == 200, response.text
    return [one["probability"] for one in response.json()["answers"][0]["probabilities"]]


@pytest.mark.parametrize("name", ["router", "short"])
@pytest.mark.usefixtures("cpu_without_bfloat16")
def test_every_way_to_ask_gives_the_heads_answer(name, endpoint, job, folders, tmp_path):
    expected = decide_as_theirs(folders[name], TEXTS)
    labels = [CHOICES[index] for index in expected.argmax(axis=1)]
    served = [ask(endpoint, name, text) for text in TEXTS]
    np.testing.assert_allclose(served, expected, atol=1e-5)

    client = endpoint.client()
    assert [
        client.chat.completions.create(**make_chat(name, one)).choices[0].message.content for one in TEXTS
    ] == labels
    chunks = client.chat.completions.create(**make_chat(name, TEXTS[-1], stream=True, n=2))
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == labels[-1] * 2
    assert client.responses.create(model=name, input=TEXTS[0]).output_text == labels[0]

    model = lmray.open_model(name, store=job.storage)
    local = [[one.probability for one in answer.probabilities] for answer in model.decide(TEXTS)]
    np.testing.assert_allclose(local, expected, atol=1e-5)
    assert model.generate(TEXTS) == labels

    with open_local_backend(str(folders[name]), max_tokens=8, temperature=0.0) as backend:
        replies = [backend.stream(backend.default_model, make_chat(name, text)["messages"]) for text in TEXTS]
        assert ["".join(chunk.text for chunk in reply) for reply in replies] == labels

    exported = model.export(tmp_path / "exported")
    [code] = re.findall(r"```python\n(.*?)```", (exported / "README.md").read_text(), re.DOTALL)
    names: dict = {}
    with chdir(exported):
        exec(code, names)
    np.testing.assert_allclose([[row[one] for one in CHOICES] for row in names["decide"](TEXTS)], served, atol=1e-5)


def test_reply_is_that_of_a_decision_model(endpoint, job, folders):
    [expected] = decide_as_theirs(folders["router"], TEXTS[:1])
    body = make_body("router", TEXTS[0], ["other", "billing"])
    levels = [{"label": label} for label in CHOICES]
    body["questions"].append({"type": "score", "instructions": "Which team?", "levels": levels})

    response = endpoint.call("POST", DECISIONS, json=body)
    reply = response.json()
    subset, score = reply["answers"]
    kept = expected[[2, 0]]
    assert [one["probability"] for one in subset["probabilities"]] == pytest.approx(kept / kept.sum(), abs=1e-5)
    assert subset["confidence"] == pytest.approx(kept.max(), abs=1e-5)
    assert score["score"] == pytest.approx(expected @ [0, 1, 2], abs=1e-5)
    assert reply["calibrated"] and (reply["usage"]["input_tokens"], reply["usage"]["total_tokens"]) == (4, 5)
    assert response.headers["x-lmray-version"] == Artifacts(open_store(job.storage)).find("router").id[:12]

    body = {"model": "urgent", "input": TEXTS[0], "questions": [{"type": "predicate", "instructions": "Which team?"}]}
    [answer] = endpoint.call("POST", DECISIONS, json=body).json()["answers"]
    assert answer["probability"] == pytest.approx(decide_as_theirs(folders["urgent"], TEXTS[:1])[0, 1], abs=1e-5)

    card = endpoint.call("GET", "/v1/models/router").json()
    assert [card["question"]] == make_body("router", "")["questions"]
    assert (card["call"]["route"], card["call"]["labels"], "task" in card) == (DECISIONS, CHOICES, False)

    [embedding] = endpoint.client().embeddings.create(model="router", input=TEXTS[0]).data
    np.testing.assert_allclose(embedding.embedding, load_theirs(folders["router"]).encode(TEXTS[0]), atol=1e-5)


def test_what_it_cannot_answer_is_refused_with_a_hint(endpoint):
    for path, body, param, hint in (
        (DECISIONS, make_body("router", "a", instructions="Why?"), "questions.0.instructions", "a language model"),
        (DECISIONS, make_body("router", "a", ["biling", "cards"]), "questions.0", "billing"),
        (DECISIONS, make_body("plain", "a"), "model", "lmray new train"),
        (CHAT, make_chat("plain", "a"), "model", "/v1/embeddings"),
        (CHAT, make_chat("router", "a", logprobs=True), "logprobs", DECISIONS),
        ("/v1/completions", {"model": "router", "prompt": "a"}, "model", DECISIONS),
    ):
        response = endpoint.call("POST", path, json=body)
        error = response.json()["error"]
        assert (response.status_code, error["param"]) == (400, param) and hint in error["message"], error

    body = make_body("router", "card fee rate cash bank loan")
    keys = ("nobody", "narrow", "poor", "poor", "poor")
    statuses = [endpoint.call("POST", DECISIONS, key, json=body).status_code for key in keys]
    assert statuses[:3] == [401, 403, 200] and statuses[-1] == 429


def test_filters_see_the_text_and_not_its_tokens(job, queue):  # noqa: F811
    filters = [
        {"name": "regex", "pattern": "TOP-1"},
        {"name": "regex", "pattern": "loan", "replacement": "cash fee pin", "label": "loans"},
    ]
    with serve_here(job.changed({"filters": filters}), queue, follows=True) as endpoint:
        for path, make in ((DECISIONS, make_body), (CHAT, make_chat)):
            response = endpoint.call("POST", path, json=make("router", "card " * 60 + "TOP-1"))
            assert response.json()["error"]["code"] == "content_filter"
        redacted = endpoint.call("POST", "/tokenize", json={"model": "router", "prompt": "loan"}).json()["count"]
        usage = endpoint.call("POST", DECISIONS, json=make_body("router", "loan")).json()["usage"]
    assert usage["input_tokens"] == redacted > 3


def test_decisions_of_several_clients_share_calls_to_a_replica(job, queue, folders, monkeypatch):  # noqa: F811
    sizes = []
    stream = LocalReplica.stream

    def record(replica, request):
        sizes.append(request.num_joined)
        return stream(replica, request)

    async def ask_together(app) -> list[httpx.Response]:
        options = {"base_url": "http://127.0.0.1", "headers": {"Authorization": "Bearer ana"}}
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), **options) as client:
            return await asyncio.gather(*(client.post(DECISIONS, json=make_body("router", text)) for text in TEXTS))

    monkeypatch.setattr(LocalReplica, "stream", record)
    with serve_here(job, queue, follows=True) as endpoint:
        responses = asyncio.run(ask_together(endpoint.app))
    found = [[one["probability"] for one in reply.json()["answers"][0]["probabilities"]] for reply in responses]
    np.testing.assert_allclose(found, decide_as_theirs(folders["router"], TEXTS), atol=1e-5)
    assert sum(sizes) == len(TEXTS) > len(sizes)


def test_batch_of_chats_gets_the_labels(job, queue, folders, tiny_model):  # noqa: F811
    models = [{"name": "router", "model": {"source": "artifact:router@production"}}]
    models.append({"name": "chat", "model": {"source": str(tiny_model)}})
    lines = [{"custom_id": one, "method": "POST", "url": CHAT, "body": make_chat("router", one)} for one in TEXTS]
    with serve_here(job.changed({"models": models, "fine_tuning": {}}), queue) as endpoint:
        file = endpoint.upload(to_jsonl(lines), purpose="batch")
        batch = endpoint.client().batches.create(input_file_id=file, endpoint=CHAT, completion_window="24h")
        endpoint.poll()
        queue.run_pending()
        endpoint.poll()
        outputs = read_file(endpoint, endpoint.client().batches.retrieve(batch.id).output_file_id)
    found = [line["response"]["body"]["choices"][0]["message"]["content"] for line in outputs]
    assert found == [CHOICES[index] for index in decide_as_theirs(folders["router"], TEXTS).argmax(axis=1)]


def test_endpoint_that_would_ask_otherwise_than_training_is_refused(folders, tmp_path):
    def prepare(folder: Path, changes: dict):
        job = ServeJob.model_validate({"name": "desk", "storage": str(tmp_path), "model": {"source": str(folder)}})
        [plan] = prepare_models(job.changed(changes), is_running=True).values()
        return plan

    with pytest.raises(ConfigError, match=f"engine.max_length={MAX_LENGTH}"):
        prepare(folders["router"], {"engine.max_length": 32})
    assert prepare(folders["short"], {"engine.max_length": 24}).max_length == 24
    with pytest.raises(ConfigError, match=r"model\.prompts\.query"):
        prepare(folders["short"], {"model.prompts": {"query": "other: "}})

    long = copy_with(folders["short"], tmp_path / "long", {"sentence_bert_config.json": {"max_seq_length": 4000}})
    add_head(long, max_length=3000)
    assert prepare(long, {"engine": "best_available"}).max_length == 3000

    DecisionHead(np.zeros((2, 16)), np.zeros(2), 24).save(long)
    with pytest.raises(ArtifactError, match="2 outputs, and 3 choices"):
        prepare(long, {})
    (long / HEAD_FILE).unlink()
    with pytest.raises(ArtifactError, match=HEAD_FILE):
        prepare(long, {})


def test_export_decides_again_when_it_is_added(job, tmp_path, capsys):
    def run(*words: str) -> str:
        with pytest.raises(SystemExit) as ended:
            run_app(["artifacts", *words, "--store", job.storage])
        assert not ended.value.code, capsys.readouterr().err
        return capsys.readouterr().out

    model = lmray.open_model("short", store=job.storage)
    for options in ({"format": "gguf"}, {"dtype": "bfloat16"}, {"quantize": "fp8"}):
        with pytest.raises(ArtifactError, match="--generate" if "format" in options else "export it as it is"):
            model.export(tmp_path / "converted", **options)

    assert "an embedder that decides" in run("add", str(model.export(tmp_path / "exported")), "--name", "copy")
    assert lmray.open_model("copy", store=job.storage).decide(TEXTS) == model.decide(TEXTS)
    assert json.loads(run("show", "copy", "--json"))["decides"] is True
    assert "model,decides" in run("list")


def test_batch_run_does_not_resume_with_another_head_on_the_same_weights(folders, tmp_path):
    folder = shutil.copytree(folders["router"], tmp_path / "router")
    line = {"custom_id": "a", "method": "POST", "url": CHAT, "body": make_chat("router", "card")}
    (tmp_path / "requests.jsonl").write_bytes(to_jsonl([line]))
    requests = {"source": str(tmp_path / "requests.jsonl"), "endpoint": CHAT}
    job = GenerateJob.model_validate({"name": "labels", "model": {"source": str(folder)}, "requests": requests})
    run_folder(job).mkdir(parents=True)
    write_json(run_folder(job) / "plan.json", plan_generation(job).to_json())
    check_can_start(job, plan_generation(job))

    for changes in ({"seed": 1}, {"choices": ("fees", "cards", "other")}):
        add_head(folder, **changes)
        with pytest.raises(RunConflictError, match="model digest"):
            check_can_start(job, plan_generation(job))


def test_push_of_a_language_model_leaves_no_embedder_in_the_repository(job, tiny_model, tmp_path, monkeypatch):
    registry = Artifacts(open_store(job.storage))
    of_embedders = {HEAD_FILE, "modules.json", "sentence_bert_config.json"}
    with standing_in(monkeypatch, tmp_path / "hub") as hub:
        publish(registry, registry.find("router"), "hf:someone/router")
        assert of_embedders <= hub.repos["someone/router"].files.keys()
        publish(registry, registry.register("router", tiny_model, base={}, kind="model"), "hf:someone/router")
        assert of_embedders.isdisjoint(hub.repos["someone/router"].files)


def test_export_of_a_pipeline_says_how_to_apply_the_head(job, tmp_path):
    write_artifact(job.storage, "router", tmp_path / "exported", "hf")
    assert "def decide(" in (tmp_path / "exported" / "README.md").read_text()


@pytest.mark.parametrize("changes", [{"bias": [0, None]}, {"weight": [[1], [1e999]]}, {"max_length": 0}])
def test_damaged_head_is_refused(changes):
    fields = {"weight": [[1], [2]], "bias": [0, 0], "max_length": 8}
    DecisionHead.from_bytes(json.dumps(fields).encode(), HEAD_FILE)
    with pytest.raises(ArtifactError, match=HEAD_FILE):
        DecisionHead.from_bytes(json.dumps(fields | changes).encode(), HEAD_FILE)


def test_input_without_a_token_gets_no_answer(folders, tmp_path):
    changes = {"tokenizer.json": {"post_processor": None}, "config_sentence_transformers.json": {"prompts": {}}}
    model = lmray.open_model(copy_with(folders["short"], tmp_path / "bare", changes))
    with pytest.raises(DataError, match="prompt 2"):
        model.decide(["card", ""])


def test_plan_says_that_it_gets_no_drift_detection(folders, capsys):
    job = ServeJob.model_validate({"name": "desk", "model": {"source": str(folders["router"])}})
    prepare_models(job, is_running=True)
    assert "drift" not in capsys.readouterr().err
    prepare_models(job.changed({"monitor.sample_fraction": 0.1}), is_running=True)
    assert "no drift" in capsys.readouterr().err
