"""`kind: synthesize` from the job to the rows, with a scripted remote teacher and with the native engine."""

from __future__ import annotations

import copy
import json
import math
import random
import shutil
from pathlib import Path

import pytest
import torch
from fastapi import Response
from PIL import Image
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.api.runner.checks import check_synthesize
from lmray.components.tasks.rouge import Rouge
from lmray.config import Document, decode, dump
from lmray.context import LocalContext
from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.data.spec import DataSpec
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import ArtifactError, CapacityError, ConfigError, DataError, RemoteError
from lmray.generate.filters import SimilarityIndex
from lmray.generate.plan import make_plan, make_sampling_params, output_folder, prepare_generation
from lmray.job import PipelineJob
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.storage.files import write_json
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_tokenizer
from tests.support.in_process import run_in_process
from tests.unit.generate.teacher import HANG, Teacher, list_pairs, make_job, read_rows
from tests.unit.serve.protocol import test_tool_formats as tool_formats

FAQ = {"canteen": "At noon.", "parking": "Behind B.", "wifi": "Ask IT.", "休暇": "人事へ。", "badge": "Gate 1."}
PARAPHRASE = {"name": "paraphrase", "prompt": "[{prompt}]"}


def topic_of(prompt: str) -> str:
    return prompt.partition("[")[2].partition("]")[0]


@pytest.fixture(scope="module")
def server():
    teacher = Teacher()
    with listening(teacher.app()) as teacher.url:
        yield teacher


@pytest.fixture
def teacher(server):
    server.prompts.clear()
    server.reply = lambda prompt: f"tell me about {topic_of(prompt)}"
    return server


@pytest.fixture
def data(tmp_path):
    rows = [{"prompt": prompt, "completion": completion, "team": prompt[0]} for prompt, completion in FAQ.items()]
    return {"train": [{"source": str(write_jsonl(tmp_path / "faq.jsonl", rows))}], "eval": None}


@pytest.fixture
def synthesis(tiny_model, tmp_path, teacher, data):
    def make(*, remote: bool = True, **changes):
        sections = {"data": data, "recipe": PARAPHRASE} | changes
        return make_job(tiny_model, tmp_path / "store", teacher.url if remote else None, sections)

    return make


def test_rows_have_provenance_and_the_teacher_never_sees_the_validation_set(synthesis, teacher, data):
    data["eval"] = {"split": 0.4, "by": "team", "by_content": False}
    real = read_examples(DataSpec(**data))
    result = run_in_process(synthesis())
    seeds = [example.prompt[0]["content"] for example in real.train]
    assert sorted(map(topic_of, teacher.prompts)) == sorted(seeds) and len(seeds) == 3
    assert list_pairs(result) == [(f"tell me about {seed}", FAQ[seed]) for seed in seeds]
    for row, seed in zip(read_rows(result), real.train, strict=True):
        facts = {"model_generated": True, "source": seed.where, "recipe": "paraphrase", "teacher": "big", "run": "more"}
        assert len(row["provenance"].pop("parents")) == 1 and row["provenance"] == facts
        assert row["team"] == seed.columns["team"]
    assert result.metrics["generate.completion_tokens"] == sum(len(row[0].encode()) for row in list_pairs(result))
    train = [*data["train"], {"source": result.details["data"]}]
    for seed in range(4):  # whatever the training job holds out
        both = read_examples(DataSpec(train=train, eval={"split": 0.4, "seed": seed, "by_content": False}))
        held_out = {example.completion for example in both.eval}
        assert len(both.eval) == 2 and held_out.isdisjoint(example.completion for example in both.train)


def test_prompt_that_fails_fails_the_run_and_the_other_rows_are_written(synthesis, teacher):
    answer = teacher.reply
    teacher.reply = lambda prompt: Response("too long", 400) if topic_of(prompt) == "wifi" else answer(prompt)
    for result in (run_in_process(synthesis()), run_in_process(synthesis())):
        assert result.status == "failed" and len(read_rows(result)) == 4
        assert "1 of 5" in result.details["failed"][0] and "dropped.jsonl" in result.details["failed"][0]

    teacher.reply = lambda prompt: " " if topic_of(prompt) == "wifi" else answer(prompt)
    assert run_in_process(synthesis(), restart=True).status == "succeeded"


def test_every_candidate_is_kept_or_counted_with_its_reason(synthesis, teacher, data, tmp_path):
    replies = {
        "kept": "<b>a new wording</b>",
        "same": " SAME? ",
        "again": "<b>A new  wording</b>",
        "near": "when does the big canteen open today",
        "cut": {"text": "and then", "finish_reason": "length"},
        "blank": " ",
        "thinks": "<think>no answer",
        "refused": Response("too long", 400),
        "wrong": "fine wording",
    }
    rows = [{"prompt": prompt, "completion": "no" if prompt == "wrong" else "yes"} for prompt in replies]
    write_jsonl(Path(data["train"][0]["source"]), rows)
    held_out = write_jsonl(tmp_path / "eval.jsonl", [{"prompt": "When does the canteen open?", "completion": "12"}])
    data["eval"], teacher.reply = {"sources": [{"source": str(held_out)}]}, lambda prompt: replies[topic_of(prompt)]
    result = run_in_process(synthesis(filters={"rewards": [{"name": "regex", "pattern": "yes"}], "min_reward": 1}))
    reasons = {"duplicate": 2, "empty": 2, "near a held-out row": 1, "truncated": 1, "teacher error": 1}
    assert result.details["dropped"] == reasons | {"low reward": 1}
    assert list_pairs(result) == [("<b>a new wording</b>", "yes")]
    counts = [result.metrics[f"synthesize.{name}"] for name in ("samples", "rows", "dropped", "yield")]
    assert counts == [8, 1, 8, 1 / 9]
    details = {row["reason"]: row["detail"] for row in read_rows(result, "dropped.jsonl")}
    assert (
        details["near a held-out row"] == f"ROUGE-L 0.83 with {held_out}:1" and "too long" in details["teacher error"]
    )
    page = (Path(result.run) / "report.html").read_text(encoding="utf-8")
    assert "&lt;b&gt;a new wording" in page and "11%" in page and all(f"Dropped: {name}" in page for name in reasons)


def test_label_offers_the_tools_of_logged_requests_and_writes_calls(synthesis, teacher, tmp_path):
    def call(arguments: str, name: str = "open") -> str:
        return f'<tool_call>{{"name": "{name}", "arguments": {arguments}}}</tool_call>'

    replies = {
        "agreed": [call('{"door": -1, "by": "key"}'), call('{"door": 1}'), "Ok." + call('{"by":"key","door":-1}')],
        "split": [call('{"door": 1}'), call('{"door": -1}'), call('{"door": 2}')],
        "invalid": [call("{}"), call('{"door": 1}', "shut"), call('{"door": ')],
        "text": ["No door."] * 3,
    }
    parameters = {"type": "object", "properties": {"door": {"type": "integer"}}, "required": ["door"]}
    tools = [{"type": "function", "function": {"name": "open", "parameters": parameters}}]
    requests = [{"messages": [{"role": "user", "content": topic}], "tools": tools} for topic in replies]
    path = write_jsonl(tmp_path / "log.jsonl", [{"request": request, "response": None} for request in requests])
    recipe = {"name": "label", "unlabeled": [{"source": str(path)}], "prompt": "<<{prompt}>>", "min_agreement": 0.6}
    job = synthesis(data={}, recipe=recipe, sampling={"n": 3, "temperature": 1.0, "max_tokens": 200})
    teacher.reply = lambda prompt: replies[prompt.partition("<<")[2].partition(">>")[0]].pop(0)

    result = run_in_process(job)
    assert len(teacher.prompts) == 12 and all('"required": ["door"]' in prompt for prompt in teacher.prompts)
    assert result.details["dropped"] == {"low agreement": 1, "invalid tool call": 1}
    called, answered = read_examples(DataSpec(train=[{"source": result.details["data"]}])).train
    function = {"name": "open", "arguments": {"door": -1, "by": "key"}}
    assert called.messages[-1]["tool_calls"] == [{"type": "function", "function": function}]
    assert answered.completion == "No door." and called.tools == answered.tools == tuple(tools)

    parameters["required"] = []
    write_jsonl(path, [{"request": request, "response": None} for request in requests])
    with pytest.raises(ConfigError, match="data"):  # completions for other tools are not reused
        run_in_process(job)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["mistral_args", "gemma", "harmony", "described", "unknown"])
def test_label_reads_calls_between_control_tokens_or_refuses_the_teacher(tiny_model, teacher, tmp_path, form):
    model = shutil.copytree(tiny_model, tmp_path / "model")
    tokenizer = copy.deepcopy(tool_formats.make_tokenizer(form))
    tokenizer.chat_template = tokenizer.chat_template.replace("tools | length", "tools | tojson")
    tokenizer.save_pretrained(model)
    AutoConfig.from_pretrained(model, vocab_size=len(tokenizer)).save_pretrained(model)
    row = {"messages": [{"role": "user", "content": "Rain?"}], "tools": [tool_formats.TOOL]}
    recipe = {"name": "label", "unlabeled": [{"source": str(write_jsonl(tmp_path / "prompts.jsonl", [row]))}]}
    job = make_job(model, tmp_path / "store", teacher.url, {"recipe": recipe})
    if form == "unknown":
        with pytest.raises(ArtifactError, match=r"prompts\.jsonl:1 has tools"):
            prepare_generation(job)
        return

    teacher.reply = lambda prompt: tool_formats.CALLS[form]
    (written,) = read_rows(run_in_process(job))
    call = {"type": "function", "function": {"name": "weather", "arguments": tool_formats.ARGUMENTS}}
    assert written["messages"][-1] == {"role": "assistant", "content": "", "tool_calls": [call]}


def test_edited_rows_are_kept_when_the_run_restores_its_own(synthesis, teacher):
    rows = Path(run_in_process(synthesis()).details["data"])
    generated = rows.read_bytes()
    rows.write_bytes(b"corrected\n")

    run_in_process(synthesis())
    assert rows.read_bytes() == generated
    run_in_process(synthesis(filters={"rewards": [{"name": "regex", "pattern": "Gate.*"}], "min_reward": 1}))
    assert [path.read_bytes() for path in rows.parent.glob("*.edited-*")] == [b"corrected\n"]
    assert not list(rows.parent.parent.glob("*.edited-*")), "the run's own files are not taken for edits"


def test_other_filters_reuse_the_completions_and_other_prompts_do_not(synthesis, teacher):
    first = run_in_process(synthesis())
    assert run_in_process(synthesis()).status == "already-done"
    only_gates = {"rewards": [{"name": "regex", "pattern": "Gate.*"}], "min_reward": 1}
    assert list_pairs(run_in_process(synthesis(filters=only_gates))) == [("tell me about badge", "Gate 1.")]
    with pytest.raises(DataError, match=r"(?s)no row was kept: 5 low reward.*dropped\.jsonl"):
        run_in_process(synthesis(filters=only_gates | {"min_reward": 2}))
    assert not Path(first.details["data"]).exists() and not (Path(first.run) / "result.json").exists()
    assert run_in_process(synthesis()).details == first.details and len(teacher.prompts) == 5
    with pytest.raises(ConfigError, match=r"recipe\.prompt"):
        run_in_process(synthesis(recipe=PARAPHRASE | {"prompt": "Again: [{prompt}]"}))


@pytest.mark.parametrize(
    ("failure", "error", "text"),
    [
        (Response("slow down", 429), CapacityError, "overloaded: slow down"),
        (HANG, RemoteError, "does not respond.*timed out"),
        (Response('data: {"choices": [{"te\n\n'), RemoteError, "JSONDecodeError"),
    ],
    ids=["429", "timeout", "broken JSON"],
)
def test_a_failing_teacher_ends_the_run_and_nothing_is_lost(synthesis, teacher, monkeypatch, failure, error, text):
    monkeypatch.setattr("lmray.generate.responder.BACKOFF_S", (0.0,))
    job, healthy = synthesis(), teacher.reply
    if failure is HANG:  # the healthy requests come first, so that none has the short timeout
        teacher.reply = lambda prompt: Response("down", 500) if topic_of(prompt) == "badge" else healthy(prompt)
        with pytest.raises(RemoteError, match="HTTP 500"):
            run_in_process(job)
    teacher.reply = lambda prompt: failure if topic_of(prompt) == "badge" else healthy(prompt)
    with pytest.raises(error, match=text):
        run_in_process(job.changed({"engine.read_timeout_s": 0.05}) if failure is HANG else job)
    assert not (output_folder(job) / "train.jsonl").exists()
    teacher.reply = healthy
    assert len(read_rows(run_in_process(job))) == 5
    assert sorted(topic for topic in map(topic_of, teacher.prompts) if topic != "badge") == sorted({*FAQ} - {"badge"})


def test_a_brief_overload_is_retried(synthesis, teacher, monkeypatch):
    monkeypatch.setattr("lmray.generate.responder.BACKOFF_S", (0.0,))
    healthy = teacher.reply
    teacher.reply = lambda prompt: Response("busy", 429) if teacher.prompts.count(prompt) == 1 else healthy(prompt)
    assert len(read_rows(run_in_process(synthesis()))) == 5 and len(teacher.prompts) == 10


def test_check_states_a_remote_teacher_and_sends_nothing(synthesis, teacher):
    url = teacher.url.replace("//", "//me:secret@")
    filters = {"rewards": [{"name": "endpoint", "url": f"{teacher.url}/score"}], "min_reward": 0}
    job = synthesis(filters=filters).changed({"engine.url": url})
    text = "\n".join(check_synthesize(job, cluster=False, examples=1).lines)
    assert f"your data, are sent to {teacher.url}\n" in text and f"rows are sent to {teacher.url}/score" in text
    assert "user: [canteen]" in text and "5 samples, at most 1000 tokens" in text and "secret" not in text
    assert not teacher.prompts and not run_folder(job).exists()
    local = synthesis(remote=False)
    assert not any(line.startswith("remote") for line in make_plan(local, prepare_generation(local)).lines())


@pytest.mark.parametrize("recipe", ["paraphrase", "label"])
def test_rows_with_images_are_skipped_and_named(synthesis, teacher, data, tmp_path, recipe):

    Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    rows = [{"prompt": "photo", "completion": "cat", "image": "a.png"}, {"prompt": "text", "completion": "dog"}]
    path = write_jsonl(Path(data["train"][0]["source"]), rows)
    unlabeled = {"data": {}, "recipe": PARAPHRASE | {"name": "label", "unlabeled": data["train"]}}
    job = synthesis(**(unlabeled if recipe == "label" else {}))
    page = (Path(run_in_process(job).run) / "report.html").read_text(encoding="utf-8")
    assert list(map(topic_of, teacher.prompts)) == ["text"] and f"skipped    1, has an image: {path}:1" in page
    write_jsonl(path, rows[:1])
    with pytest.raises(DataError, match="nothing to work on; skipped: 1, has an image"):
        prepare_generation(job)


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"data": {}}, "needs seed rows"),
        ({"data": {"eval": {"split": 0.1}}}, "`eval.split` needs `train`"),
        ({"recipe": {"name": "paraphrase", "prompt": "Reword {promt}"}}, r"lacks `\{prompt\}`"),
        ({"filters": {"min_reward": 1}}, "needs both"),
        ({"filters": {"rewards": ["exact_match"], "min_reward": 1}}, "expected answer"),
        ({"recipe": {"name": "label", "unlabeled": [{"source": "x"}], "min_agreement": 0.5}}, r"sampling\.n=5"),
        ({"recipe": {"name": "label", "unlabeled": [{"source": "x"}], "min_confidence": 0.5}}, "log-probabilities"),
    ],
)
def test_a_job_that_cannot_work_is_refused(synthesis, changes, text):
    with pytest.raises(ConfigError, match=text):
        prepare_generation(synthesis(**changes))


def test_confidence_is_that_of_the_native_teacher(synthesis, data, tiny_model):
    model, tokenizer = AutoModelForCausalLM.from_pretrained(tiny_model), tiny_tokenizer()
    ids = torch.tensor([encode_prompt(tokenizer, [{"role": "user", "content": "canteen"}])])
    options = {"do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    logits = model.generate(ids, max_new_tokens=4, **options).logits
    expected = sum(float(step.log_softmax(-1).max()) for step in logits) / len(logits)
    recipe = {"name": "label", "unlabeled": data["train"], "min_confidence": 1e-6, "max_prompts": 1}
    job = synthesis(remote=False, data={}, recipe=recipe, sampling={"max_tokens": 4, "temperature": 0})
    with pytest.raises(DataError, match="1 truncated"):  # a random model does not stop
        run_in_process(job)
    (choice,) = json.loads((output_folder(job) / "part-000000.jsonl").read_bytes())["choices"]
    assert math.isclose(choice["logprob"], expected, abs_tol=1e-5)


def test_similarity_is_rouge_l():
    generator = random.Random(0)
    texts = [" ".join(generator.choices("abcd語", k=generator.randint(1, 9))) for _ in range(30)]
    examples = [Example(({"role": "user", "content": text}, {"role": "", "content": text}), text) for text in texts[:6]]
    index, outcomes = SimilarityIndex(examples), set()
    for text in texts:
        scores = {example.where: Rouge().score(example, text)["rougeL"] for example in examples}
        match = index.find(text, 0.61)
        assert (match is not None) == (max(scores.values()) >= 0.61)
        assert match is None or match[1] == pytest.approx(scores[match[0]])
        outcomes.add(match is None)
    assert outcomes == {True, False} and SimilarityIndex([]).find("a", 0.5) is None


def test_a_training_step_reads_the_rows_of_a_document(synthesis, teacher, tiny_model, data, tmp_path):
    (tmp_path / "rules.md").write_text("The gate opens at six.", encoding="utf-8")
    teacher.reply = lambda prompt: "Question: When does the gate open?\nAnswer: At six.\nQ: What opens?\nA: The gate."
    recipe = {"name": "document_qa", "documents": [{"source": str(tmp_path / "rules.md")}]}
    only_eval = {"eval": {"sources": data["train"]}}
    train = dump(tiny_job(tiny_model, tmp_path, tmp_path / "store", train__max_steps=1))
    train["data"] |= {"train": [{"source": "${steps.write.data}"}], **only_eval}
    write = {"job": dump(synthesis(data=only_eval, recipe=recipe)), "gate": ["synthesize.rows >= 2"]}
    tree = {"name": "docs", "storage": train["storage"], "steps": {"write": write, "train": {"job": train}}}
    job = decode(PipelineJob, Document("pipeline", tree))
    result = pipeline(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"), StepExecutor(run_in_process))
    assert result.status == "succeeded", result.details
    runs = run_folder(job).parent
    plan = (runs / "docs.train" / "plan.json").read_text(encoding="utf-8")
    assert "2 rows, 2 of them model-generated" in plan and "5 held out" in plan
    first = json.loads((runs / "docs.write" / "data" / "train.jsonl").read_bytes().splitlines()[0])
    assert first["provenance"]["passage"] == "The gate opens at six."


def test_pairs_are_asked_for_by_schema_where_the_engine_can(synthesis, tmp_path, monkeypatch):
    (tmp_path / "a.md").write_text("Leave is ten days.")
    recipe = {"name": "document_qa", "documents": [{"source": str(tmp_path / "a.md")}]}

    def prepare(*, remote=False, **fields):
        job = synthesis(remote=remote, recipe=recipe | fields)
        prepared = prepare_generation(job)
        has_grammar = make_sampling_params(job, 0, 0, prompts=prepared.prompts).grammar is not None
        return job, prepared, has_grammar

    job, prepared, has_grammar = prepare()
    *_, reply, last = (turn["content"] for turn in prepared.prompts[0].prompt.messages)
    assert has_grammar and list(json.loads(reply)) == ["question", "answer"] and last.endswith('"answer": "..."}')
    assert "by JSON schema" in "\n".join(make_plan(job, prepared).lines())
    assert not any(
        prepare(**case)[2] for case in ({"remote": True}, {"prompt": "{passage}"}, {"structured_output": False})
    )
    with pytest.raises(ConfigError, match=r"recipe\.structured_output"):
        prepare(remote=True, structured_output=True)
    with monkeypatch.context() as patch:  # a run that began without the schema resumes without it
        patch.setattr("lmray.generate.plan.find_spec", lambda name: None)
        begun = make_plan(job, prepare()[1])
    write_json(run_folder(job) / "plan.json", begun.to_json())
    assert make_plan(job, prepare()[1]).run_key == begun.run_key != make_plan(job, prepared).run_key


def test_the_native_engine_follows_the_schema(synthesis, tmp_path):
    (tmp_path / "a.md").write_text("Leave is ten days.")
    recipe = {"name": "document_qa", "documents": [{"source": str(tmp_path / "a.md")}], "prompt": "{passage}"}
    job = synthesis(remote=False, recipe=recipe | {"structured_output": True}, sampling={"max_tokens": 24, "n": 1})
    with pytest.raises(DataError, match="1 truncated"):
        run_in_process(job)
    assert json.loads((output_folder(job) / "dropped.jsonl").read_bytes())["detail"].startswith("{")
