"""Every kind of job reads a model's answers in its chat format, or refuses the model before it starts."""

from __future__ import annotations

import json

import pytest

from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks._judge.engine import find_judge_model
from lmray.config import Document, decode
from lmray.data.base import Example
from lmray.data.tokenization.tokenize import encode
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.completions import generate_completions
from lmray.evaluate.evaluator import tokenize_choices
from lmray.evaluate.prepare import prepare_evaluation
from lmray.generate.plan import make_plan, prepare_generation
from lmray.generate.program import generate, generate_in_process
from lmray.inference.engines._native.worker import NativeEngine
from lmray.inference.engines.base import SampledCompletion, TokenEvent, TokenLogprob
from lmray.job import EvaluateArgs, EvaluateJob, ServeJob
from lmray.serve.summary import describe_model
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_generate_job, tiny_job, write_jsonl
from lmray.train.planning.data_facts import find_data_warnings, summarize_data
from lmray.train.planning.prepare import prepare_training
from lmray.train.record import ROUNDS
from lmray.train.step.policy import Policy
from tests.support.chat_formats import (
    ANSWER,
    ROLE_TOKENS,
    ROLES,
    THOUGHT,
    make_header_tokenizer,
    make_tokenizer,
    write_model,
)
from tests.support.serving import prepare_endpoint
from tests.unit.generate.conftest import texts_of

TOKENIZER = make_header_tokenizer()
IDS = encode(TOKENIZER, THOUGHT + ANSWER)
TEXT = "<think>\nNorway.\n</think>\n\nOslo"
EXAMPLE = Example(({"role": "user", "content": "Capital?"}, {"role": "assistant", "content": "Oslo"}), "row")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("model"), TOKENIZER)


@pytest.fixture
def data(tmp_path):
    rows = [{"prompt": f"Capital {n}?", "completion": "Oslo", "topic": n} for n in range(8)]
    return write_jsonl(tmp_path / "rows.jsonl", rows)


def test_tasks_get_the_parsed_answer_and_choices_follow_its_header():
    texts = generate_completions(
        None, TOKENIZER, [EXAMPLE], EvaluateArgs(), adapter=None, engine=lambda *_, **__: [IDS]
    )
    assert texts == [TEXT]
    (row,) = tokenize_choices(TOKENIZER, [(EXAMPLE, ["Oslo"])], ())
    assert TOKENIZER.decode(row.input_ids).endswith("assistant" + ANSWER)


@pytest.mark.integration
def test_rewards_get_the_parsed_answer(model, data, tmp_path, monkeypatch):
    logprobs = tuple(TokenLogprob(token_id, -1.0) for token_id in (*IDS, TOKENIZER.eos_token_id))
    sample = SampledCompletion(tuple(IDS), logprobs)
    monkeypatch.setattr(Policy, "sample", lambda self, requests, **_: [sample] * len(requests))
    method = {"name": "grpo", "num_prompts": 2, "num_generations": 2, "max_completion_length": 64}
    method["rewards"] = [{"name": "exact_match"}]
    job = tiny_job(
        model, data, tmp_path / "store", method=method, data__eval=None, data__max_length=128, train__max_steps=1
    )
    run_here(job, tmp_path / "scratch")
    line = (run_folder(job) / ROUNDS / "0001.jsonl").read_text(encoding="utf-8").partition("\n")[0]
    assert [(item["answer"], item["reward"]) for item in json.loads(line)["answers"]] == [(TEXT, 1.0)] * 2


@pytest.mark.integration
def test_batch_inference_writes_the_parsed_answer(model, data, tmp_path, monkeypatch):
    async def submit(self, request):
        for token_id in IDS:
            yield TokenEvent(request.id, token_id)
        yield TokenEvent(request.id, None, "stop")

    monkeypatch.setattr(NativeEngine, "submit", submit)
    job = tiny_generate_job(model, data, tmp_path / "store")
    generate(job, make_plan(job, prepare_generation(job)), generate_in_process)
    assert texts_of(job) == [TEXT] * 8


@pytest.mark.integration
def test_jobs_that_need_answers_refuse_an_unreadable_format_and_the_hints_work(model, data, tmp_path):
    unreadable = write_model(tmp_path / "unreadable", make_header_tokenizer(None))
    store = tmp_path / "store"
    common = {"name": "own", "storage": str(store), "model": {"source": str(unreadable)}}
    evaluation = {"kind": "evaluate", "targets": [{"label": "base"}], "evaluate": {"tasks": ["f1"]}}
    evaluation["data"] = {"train": [{"source": str(data)}], "eval": {"split": 0.25}, "max_length": 128}
    grpo = {"name": "grpo", "rewards": [{"name": "exact_match"}]}
    checks = [
        (prepare_training, tiny_job(unreadable, data, store, evaluate__tasks=["f1"])),
        (prepare_training, tiny_job(unreadable, data, store, method=grpo)),
        (prepare_generation, tiny_generate_job(unreadable, data, store)),
        (prepare_evaluation, decode(EvaluateJob, Document("test", common | evaluation))),
    ]
    for prepare, job in checks:
        with pytest.raises(ArtifactError, match="lmray cannot") as caught:
            prepare(job)
        assert "`response_template`" in str(caught.value.hint) and "model.chat_template=chatml" in str(
            caught.value.hint
        )
        prepare(job.changed({"model.chat_template": "chatml"}))
        prepare(job.changed({"model.source": str(model)}))

    with pytest.raises(ConfigError, match="cannot read its verdicts"):
        find_judge_model(JudgeConfig(model=str(unreadable)), str(store))
    prepare_training(tiny_job(unreadable, data, store, evaluate__tasks=["loss"]))

    serve = decode(ServeJob, Document("test", common | {"kind": "serve", "engine": "native"}))
    assert "refuses chat requests" in check_endpoint(serve)
    assert "warning" not in check_endpoint(serve.changed({"model.chat_template": "chatml"}))


def check_endpoint(job: ServeJob) -> str:
    [one] = job.split().values()
    return "\n".join(describe_model(one, prepare_endpoint(job, is_running=True))[1])


@pytest.mark.integration
def test_plans_warn_of_visible_text_around_the_answer(data, tmp_path):
    template = "{% for m in messages %}{{ m.role }}:<answer>{{ m.content }}</answer><|im_end|>{% endfor %}"
    template += "{% if add_generation_prompt %}assistant:{% endif %}"
    folder = write_model(tmp_path / "tags", make_tokenizer(template, []))
    prepared = prepare_training(tiny_job(folder, data, tmp_path / "store", evaluate__tasks=["f1"]))
    assert "<answer>It is Oslo." in "".join(find_data_warnings(summarize_data(prepared, max_length=256)))

    serve = {"kind": "serve", "name": "own", "storage": str(tmp_path / "store"), "model": {"source": str(folder)}}
    assert "include other text" in check_endpoint(decode(ServeJob, Document("test", serve | {"engine": "native"})))


@pytest.mark.integration
def test_model_learns_to_end_its_turn_with_the_next_role(data, tmp_path):
    folder = write_model(tmp_path / "roles", make_tokenizer(ROLES, ROLE_TOKENS), ("<|user|>", "<|tool|>"))
    kept = write_jsonl(tmp_path / "kept.jsonl", [{"prompt": "Two?", "completion": "Yes"}])
    tasks = ["exact_match", {"name": "retention", "source": str(kept)}]
    changes = {"train__max_steps": 30, "train__learning_rate": 0.02, "evaluate__max_new_tokens": 8}
    job = tiny_job(folder, data, tmp_path / "store", adapter="full", evaluate__tasks=tasks, **changes)
    assert run_here(job, tmp_path / "scratch").metrics["eval.exact_match"] == 1
