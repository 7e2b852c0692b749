"""Batch inference over OpenAI requests: an endpoint's responses, errors by line, and resuming."""

from __future__ import annotations

import json
import shutil

import pytest
from openai.types import Completion
from openai.types.chat import ChatCompletion

from lmray.errors import CapacityError, ConfigError, DataError, RemoteError
from lmray.generate import responder
from lmray.generate.plan import prepare_generation
from lmray.generate.requests import RequestFile
from lmray.inference.engines._native.worker import NativeEngine
from lmray.job.generate import BatchRequests
from lmray.store.run_folder import RunFolder
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_adapter_folder
from tests.unit.generate.conftest import QUESTIONS, parts, rows_of, texts_of

CHAT = "/v1/chat/completions"


def chat(text: object, **fields) -> dict:
    return {"messages": [{"role": "user", "content": text}], "max_tokens": 8, "temperature": 0} | fields


@pytest.fixture
def batch(job, tmp_path):
    """Builds a job whose requests have `bodies`."""

    def build(bodies: list[dict], url: str = CHAT, requests: dict | None = None, **changes):
        lines = [
            {"custom_id": f"r{index}", "method": "POST", "url": url, "body": {"model": "ft:a:b::c", **body}}
            for index, body in enumerate(bodies)
        ]
        spec = {"source": str(write_jsonl(tmp_path / "requests.jsonl", lines)), "endpoint": url, **(requests or {})}
        tree = job(name="requests", **changes).model_dump(mode="json", exclude={"data", "sampling", "engine"})
        return type(job()).model_validate(tree | {"engine": job().engine, "requests": spec})

    return build


def contents(job) -> list[str]:
    return [row["response"]["body"]["choices"][0]["message"]["content"] for row in rows_of(job)]


def test_responses_have_the_completions_of_plain_batch_inference(batch, job, run, tiny_model, tmp_path):
    adapter = str(tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1))
    requests = batch([chat(text) for text in QUESTIONS], adapter=adapter)
    result, plain = run(requests), run(job(adapter=adapter))
    run(job(name="base"))
    assert contents(requests) == texts_of(job()) != texts_of(job(name="base"))
    for name in ("generate.rows", "generate.errors", "generate.prompt_tokens", "generate.completion_tokens"):
        assert result.metrics[name] == plain.metrics[name]
    assert [row["custom_id"] for row in rows_of(requests)] == [f"r{index}" for index in range(10)]
    assert ChatCompletion.model_validate(rows_of(requests)[0]["response"]["body"]).model == "ft:a:b::c"


def test_each_request_has_its_own_settings_and_errors(batch, run):
    pytest.importorskip("llguidance")
    schema = {"type": "json_schema", "json_schema": {"name": "city", "schema": {"enum": ["大阪"]}}}
    image = [{"type": "image_url", "image_url": {"url": "http://127.0.0.1:1/a.png"}}]
    bodies = [chat("a", max_tokens=2, n=2, unheard_of=1), chat("a", response_format=schema, max_tokens=30)]
    bodies += [chat("a", temperature=9), chat("長" * 200), chat(image), chat("a", model="other"), chat("a secret")]
    job = batch(bodies, requests={"filters": [{"name": "regex", "pattern": "secret", "on": "prompts"}]})
    result = run(job)
    assert result.status == "failed" and result.metrics["generate.errors"] == 5
    several, structured, *failed = rows_of(job)
    assert several["usage"]["completion_tokens"] == 4 and several["response"]["ignored_fields"] == "unheard_of"
    assert json.loads(structured["response"]["body"]["choices"][0]["message"]["content"]) == "大阪"
    assert [row["error"]["code"] for row in failed] == [
        "invalid_value",
        "context_length_exceeded",
        "invalid_value",
        "mismatched_model",
        "content_filter",
    ]
    assert [row["response"] and row["response"]["status_code"] for row in failed] == [400, 400, 400, None, 400]
    assert failed[0]["response"]["body"]["error"]["param"] == "temperature"


@pytest.mark.parametrize(
    ("url", "body"),
    [("/v1/completions", {"prompt": "a", "max_tokens": 3}), ("/v1/responses", {"input": "a", "max_output_tokens": 3})],
)
def test_other_routes(batch, run, url, body):
    job = batch([body | {"temperature": 0}], url)
    assert run(job).metrics["generate.completion_tokens"] == 3
    response = rows_of(job)[0]["response"]["body"]
    assert Completion.model_validate(response) if "prompt" in body else response["object"] == "response"


@pytest.mark.parametrize(
    ("kind", "times", "fails"), [(RemoteError, 1, 1), (CapacityError, 2, 1), (CapacityError, 1, 0)]
)
def test_a_failing_engine_fails_the_run_and_not_its_requests(batch, run, monkeypatch, kind, times, fails):
    submit, remaining = NativeEngine.submit, iter(range(times))

    async def submit_or_fail(self, request):
        if request.sampling.max_tokens == 5 and next(remaining, None) is not None:
            raise kind("server", "is away")
        async for event in submit(self, request):
            yield event

    monkeypatch.setattr(NativeEngine, "submit", submit_or_fail)
    monkeypatch.setattr(responder, "BACKOFF_S", (0.0,))
    job, finished = batch([chat("a", max_tokens=count) for count in range(1, 7)]), {}
    if fails:
        with pytest.raises(kind, match="is away"):
            run(job)
        assert [*(finished := parts(job))] == ["part-000000.jsonl"]
    assert run(job).metrics["generate.errors"] == 0 and len(rows_of(job)) == 6
    assert finished.items() <= parts(job).items(), "a finished shard would have got other ids"


def test_requests_get_the_models_defaults_and_a_run_that_has_begun_keeps_its_own(batch, run, tiny_model, tmp_path):
    config = shutil.copytree(tiny_model, tmp_path / "own") / "generation_config.json"
    config.write_text(json.dumps({"top_k": 1}))
    source = str(config.parent)
    bodies = [chat("a"), chat("a", temperature=None), chat("a", temperature=None, top_k=0, seed=1)]
    ignoring = batch(bodies, requests={"generation_config": "ignore"}, model__source=source)
    assert not prepare_generation(ignoring).sampling_defaults

    job = batch(bodies, model__source=source)
    run(job)
    greedy, default, sampled = contents(job)
    assert greedy == default != sampled

    config.write_text(json.dumps({"top_k": 2}))
    assert prepare_generation(job).sampling_defaults == {"top_k": 1}
    stored = json.loads((run_folder(job) / RunFolder.PLAN).read_text())
    del stored["data"]["sampling_defaults"]  # as an earlier release wrote it
    (run_folder(job) / RunFolder.PLAN).write_text(json.dumps(stored))
    assert not prepare_generation(job).sampling_defaults


def test_changed_requests_are_another_run(batch, run):
    run(batch([chat("a")]))
    with pytest.raises(ConfigError, match="different data"):
        run(batch([chat("b")]))


def test_a_file_in_the_bucket_is_downloaded_and_other_urls_are_refused(batch, bucket, tmp_path):
    store, _ = open_store(bucket), batch([chat("a"), chat("b")])
    store.put("in/requests.jsonl", tmp_path / "requests.jsonl")
    assert RequestFile(BatchRequests(source=f"{bucket}/in/requests.jsonl"), store)[1].custom_id == "r1"
    for source in (f"{bucket}/in/none", "s3://other/in/requests.jsonl", f"{bucket}/../x", str(tmp_path)):
        with pytest.raises(DataError, match=r"is a URL|is not a file"):
            RequestFile(BatchRequests(source=source), store)


def test_settings_without_effect_are_refused(job):
    with pytest.raises(ConfigError, match="either `data` or `requests`"):
        job(requests={"source": "x"})
    fields = {"name": "x", "model": job().model, "engine": job().engine, "requests": {"source": "x"}}
    for change, text in (({"sampling": {"top_k": 1}}, "no effect"), ({"output": {"format": "both"}}, "JSON lines")):
        with pytest.raises(ValueError, match=text):
            type(job()).model_validate(fields | change)
