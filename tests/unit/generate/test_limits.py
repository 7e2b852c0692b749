"""The token limits that a batch job leaves to its plan."""

from __future__ import annotations

import json

import pytest
import yaml

from lmray.config import Document
from lmray.generate import limits
from lmray.generate.plan import plan_generation
from lmray.job import decode_job
from lmray.job.stored import read_stored_job
from lmray.models.call import ModelCall
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from lmray.train.choices import resume_job
from tests.unit.generate.conftest import rows_of

CONTEXT = 4096
SHORT = {"prompt": "say red"}
LONG = {"prompt": "長" * 800}
"""The tiny tokenizer has a token for each byte."""


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model_folder(tmp_path_factory.mktemp("long") / "model", max_position_embeddings=CONTEXT)


@pytest.fixture
def short_job(model, tmp_path):
    def make(rows: list[dict], **fields):
        tree = {"kind": "generate", "name": "batch", "storage": str(tmp_path / "store"), "model": str(model)}
        tree["requests" if "body" in rows[0] else "data"] = str(write_jsonl(tmp_path / "rows.jsonl", rows))
        if "requests" in tree:
            tree["requests"] = {"source": tree["requests"]}
        return decode_job(Document("job", tree | fields))

    return make


def get_limits(job) -> tuple[int, int]:
    fields = plan_generation(job).fields
    return fields["sampling.max_tokens"], fields["engine.max_length"]


def test_long_prompt_gets_its_completion_and_the_run_stores_the_choice(short_job, run):
    job = short_job([SHORT, LONG], sampling={"max_tokens": 2})
    [line] = [line for line in plan_generation(job).lines() if line.startswith("chosen")]
    assert line.startswith("chosen     engine.max_length: 2560; ")

    run(job)
    assert all(row["choices"] for row in rows_of(job))
    stored = read_stored_job(run_folder(job))
    assert stored.has_chosen(("engine", "max_length"), 2560) and stored.is_written(("sampling", "max_tokens"))


def test_max_tokens_follows_the_references_and_the_version(short_job, model, tmp_path):
    assert get_limits(short_job([SHORT])) == (256, 2048)
    rows = [SHORT | {"completion": "red"}, SHORT | {"completion": "赤" * 400}]
    assert get_limits(short_job(rows)) == (2400, 2560)

    adapter = tiny_adapter_folder(model, tmp_path / "adapter", seed=1)
    ModelCall(max_answer_tokens=300).save(adapter)
    assert get_limits(short_job([SHORT], adapter=str(adapter))) == (600, 2048)


@pytest.mark.parametrize(
    ("recipe", "expected"), [({"name": "paraphrase"}, 1800), ({"name": "label", "unlabeled": "rows"}, 600)]
)
def test_teacher_may_write_as_much_as_the_real_rows_have(short_job, tmp_path, recipe, expected):
    if "unlabeled" in recipe:
        recipe = recipe | {"unlabeled": [{"source": str(write_jsonl(tmp_path / "unlabeled.jsonl", [SHORT]))}]}
    job = short_job([{"prompt": "長" * 200, "completion": "赤" * 100}], kind="synthesize", recipe=recipe)
    assert get_limits(job)[0] == expected


def test_limits_end_at_the_context_and_yield_to_written_values(short_job):
    job = short_job([SHORT, {"prompt": "長" * CONTEXT}])
    assert get_limits(job) == (256, CONTEXT)
    assert "1 prompt" in plan_generation(job).lines()[-1]

    assert get_limits(short_job([LONG], engine={"max_length": 100})) == (99, 100)
    assert get_limits(short_job([LONG], engine={"cache_tokens": 2500})) == (256, 2500)
    assert get_limits(short_job([SHORT], sampling={"max_tokens": 3000})) == (3000, 3072)
    assert get_limits(short_job([SHORT], sampling={"max_tokens": 5000})) == (5000, CONTEXT)


def test_short_prompts_are_not_tokenized_twice(short_job, monkeypatch):
    seen = []
    monkeypatch.setattr(limits, "tokenize_prompt", lambda tokenizer, prompt: seen.append(prompt) or (1,))
    plan_generation(short_job([SHORT] * 20 + [LONG]))
    assert len(seen) == 1


def test_long_request_gets_its_response(short_job, run):
    body = {"model": "m", "messages": [{"role": "user", "content": LONG["prompt"]}], "max_tokens": 2}
    job = short_job([{"custom_id": "a", "method": "POST", "url": "/v1/chat/completions", "body": body}])
    assert run(job).metrics["generate.errors"] == 0


@pytest.mark.parametrize("is_old_format", [False, True])
def test_run_keeps_the_limits_that_it_began_with(short_job, run, is_old_format):
    job = short_job([LONG | {"completion": "赤" * 100}])
    assert get_limits(job) == (600, 3072)

    run(job.changed({"sampling.max_tokens": 256, "engine.max_length": 2048}))
    path = run_folder(job) / "job.yaml"
    record = yaml.safe_load(path.read_text())
    record["written"] = [key for key in record["written"] if not key.startswith(("sampling", "engine"))]
    if is_old_format:
        del record["written"], record["format"]
    path.write_text(json.dumps(record))

    assert get_limits(job) == get_limits(resume_job(job)) == (256, 2048)
    run(resume_job(job))
