"""Batch inference in this process: completions, atomic files and resuming."""

from __future__ import annotations

import json
import shutil

import pyarrow.parquet as pq
import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import ArtifactError, CapacityError, DataError, LmrayError, RemoteError
from lmray.generate import responder
from lmray.generate.plan import make_plan, output_folder, prepare_generation
from lmray.generate.program import generate_in_process, load_finished_result
from lmray.generate.worker import GenerateWorker
from lmray.inference.engines._native.worker import NativeEngine
from lmray.inference.engines.native import generate as engine_generate
from lmray.models.loading.load import load_model
from lmray.store.metrics.events import read_events
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_generate_job, write_jsonl
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_adapter_folder, tiny_tokenizer
from tests.support.kills import Killed
from tests.unit.generate.conftest import QUESTIONS, parts, rows_of, texts_of
from tests.unit.inference.engines.remote import Scripted, chunk
from tests.unit.inference.engines.vllm_server import NAME

DRAWN = {"sampling__temperature": 1.0, "sampling__n": 2, "sampling__seed": 7}


def greedy(folder, texts, *, adapter=None, count=8) -> list[str]:
    """The completions of the native engine's `generate`."""
    tokenizer, model = tiny_tokenizer(), load_model(folder, "float32")
    if adapter is not None:
        model = PeftModel.from_pretrained(model, adapter)
    prompts = [encode_prompt(tokenizer, [{"role": "user", "content": text}]) for text in texts]
    attached = "default" if adapter else None
    options = {"adapter": attached, "stop_token_ids": (2,), "max_new_tokens": count, "batch_size": 3, "threads": 1}
    return [tokenizer.decode(ids, skip_special_tokens=True) for ids in engine_generate(model, prompts, **options)]


def test_greedy_completions_match_the_engine(job, run, tiny_model):
    result = run(job(data__id="key"))
    rows = rows_of(job())
    assert texts_of(job()) == greedy(tiny_model, QUESTIONS)
    assert [(row["index"], row["id"], row["adapter"], row["error"]) for row in rows] == [
        (index, f"k{index}", None, None) for index in range(len(QUESTIONS))
    ]
    tokenizer = tiny_tokenizer()
    asked = [len(encode_prompt(tokenizer, [{"role": "user", "content": text}])) for text in QUESTIONS]
    assert [row["usage"]["prompt_tokens"] for row in rows] == asked
    assert all(row["usage"]["completion_tokens"] <= 8 for row in rows)
    assert result.status == "succeeded" and result.metrics["generate.rows"] == 10
    assert result.metrics["generate.prompt_tokens"] == sum(asked) and result.metrics["generate.errors"] == 0
    assert result.metrics["generate.completion_tokens"] == sum(row["usage"]["completion_tokens"] for row in rows)


def test_run_resumes_after_its_data_moved(job, run, questions):
    run(job())
    there = (output_folder(job()) / "part-000001.jsonl").stat().st_mtime_ns
    (output_folder(job()) / "part-000000.jsonl").unlink()
    moved = job(data=questions.rename(questions.with_name("elsewhere.jsonl")))
    assert run(moved).status == "succeeded" and len(rows_of(moved)) == len(QUESTIONS)
    assert (output_folder(moved) / "part-000001.jsonl").stat().st_mtime_ns == there


def test_penalties_match_transformers(job, run, tiny_model):
    run(job(sampling__repetition_penalty=1.5))
    tokenizer, model = tiny_tokenizer(), load_model(tiny_model, "float32")
    expected = []
    for text in QUESTIONS:
        ids = torch.tensor([encode_prompt(tokenizer, [{"role": "user", "content": text}])])
        told = {"attention_mask": torch.ones_like(ids), "max_new_tokens": 8, "do_sample": False}
        found = model.generate(ids, **told, repetition_penalty=1.5, eos_token_id=2, pad_token_id=0)
        expected.append(tokenizer.decode(found[0, ids.shape[1] :], skip_special_tokens=True))
    assert texts_of(job()) == expected != greedy(tiny_model, QUESTIONS)


@pytest.mark.parametrize("penalty", ["frequency_penalty", "presence_penalty"])
def test_penalties_reduce_repetition(job, run, penalty):
    def repeated() -> int:
        return sum(len(text) - len(set(text)) for text in texts_of(job()))

    run(job())
    before = repeated()
    shutil.rmtree(run_folder(job()))
    run(job(**{f"sampling__{penalty}": 2.0}))
    assert repeated() < before


@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_quantized_model_matches_the_engine(wide_model, questions, tmp_path, run, quantization):
    pytest.importorskip("bitsandbytes", reason="needs bitsandbytes, of the extra `dev`")
    told = {"model__quantization": quantization, "sampling__max_tokens": 8}
    quantised = tiny_generate_job(wide_model, questions, tmp_path / "store", **told)
    run(quantised)
    model = load_model(wide_model, "float32", quantization=quantization, device="cpu")
    tokenizer = tiny_tokenizer()
    prompts = [encode_prompt(tokenizer, [{"role": "user", "content": text}]) for text in QUESTIONS]
    options = {"stop_token_ids": (2,), "max_new_tokens": 8, "batch_size": 3, "threads": 1}
    expected = [tokenizer.decode(ids, skip_special_tokens=True) for ids in engine_generate(model, prompts, **options)]
    assert texts_of(quantised) == expected != greedy(wide_model, QUESTIONS)


def test_manifest_and_events_describe_the_output(job, run):
    result = run(job())
    manifest = json.loads((output_folder(job()) / "manifest.json").read_text(encoding="utf-8"))
    assert [*manifest["files"]] == [*parts(job())] == [f"part-00000{index}.jsonl" for index in range(3)]
    assert (manifest["rows"], manifest["errors"]) == (10, 0)
    assert manifest["digest"] == result.details["digest"] and manifest["seconds"] > 0
    assert manifest["completion_tokens"] / manifest["tokens_per_s"] == pytest.approx(manifest["seconds"], abs=0.00051)
    events = read_events(run_folder(job()) / "events.jsonl")
    assert [event["generate.rows"] for event in events] == [4, 8, 10]


def killed_after(count: int):
    """Workers that die after `count` shards."""

    def workers(job, plan, shards):
        for done, record in enumerate(generate_in_process(job, plan, shards), start=1):
            yield record
            if done == count:
                raise Killed("killed")

    return workers


@pytest.mark.parametrize("changes", [{}, DRAWN, {"output__format": "both"}], ids=["greedy", "drawn", "both"])
def test_resumed_run_matches_an_uninterrupted_one(job, run, changes):
    undisturbed, disturbed = job(name="whole", **changes), job(name="cut", **changes)
    whole = run(undisturbed)
    with pytest.raises(Killed):
        run(disturbed, killed_after(1))
    assert len(parts(disturbed)) == len(disturbed.output.suffixes)
    first = {path: path.stat().st_mtime_ns for path in output_folder(disturbed).glob("part-*")}
    result = run(disturbed)
    assert parts(disturbed) == parts(undisturbed) and result.details["digest"] == whole.details["digest"]
    assert {path: path.stat().st_mtime_ns for path in first} == first, "finished shards are not regenerated"
    same = ("generate.rows", "generate.prompt_tokens", "generate.completion_tokens")
    assert [result.metrics[name] for name in same] == [whole.metrics[name] for name in same]
    rows = [event["generate.rows"] for event in read_events(run_folder(disturbed) / "events.jsonl")]
    assert rows == [4, 8, 10]


def test_finished_run_is_already_done_until_a_file_is_corrupt(job, run):
    first = run(job())
    plan = make_plan(job(), prepare_generation(job()))
    before = parts(job())
    again = load_finished_result(job(), plan)
    assert again is not None and again.status == "already-done" and again.metrics == first.metrics
    (output_folder(job()) / "part-000001.jsonl").write_text("spoilt", encoding="utf-8")
    assert load_finished_result(job(), plan) is None
    asked = []
    run(job(), lambda job, plan, shards: generate_in_process(job, plan, asked.append([*shards]) or shards))
    after = parts(job())
    [copy] = after.keys() - before.keys()  # the change may have been the user's
    assert after.pop(copy) == b"spoilt"
    assert asked == [[1]] and after == before


def test_row_completion_is_independent_of_sharding(job, run):
    """The seed depends on the row, not on its shard or worker."""
    for size in (1, 4, 10):
        run(job(name=f"s{size}", output__shard_size=size, **DRAWN))
    found = [rows_of(job(name=f"s{size}")) for size in (1, 4, 10)]
    assert found[0] == found[1] == found[2]
    choices = [choice["text"] for row in found[0] for choice in row["choices"]]
    assert len(set(choices)) > 15, "each choice has its own seed"
    run(job(name="other", **{**DRAWN, "sampling__seed": 8}))
    assert rows_of(job(name="other")) != found[0]


def test_parquet_matches_jsonl(job, run):
    run(job(output__format="both"))
    tables = [pq.read_table(path) for path in sorted(output_folder(job()).glob("*.parquet"))]
    assert [row for table in tables for row in table.to_pylist()] == [
        json.loads(line)
        for name, content in parts(job()).items()
        if name.endswith("jsonl")
        for line in content.decode().split("\n")
        if line
    ]


def test_stop_strings_end_completions_and_are_removed(job, run):
    run(job())
    whole = texts_of(job())
    text = next(text for text in whole if len(text) > 4)
    run(job(name="cut", sampling__stop=[text[2:4]]))
    row = rows_of(job(name="cut"))[whole.index(text)]
    (choice,) = row["choices"]
    assert choice["text"] == text[: text.index(text[2:4])] and choice["finish_reason"] == "stop"
    assert row["usage"]["completion_tokens"] < 8


def test_completions_match_the_json_schema(job, run):
    pytest.importorskip("llguidance")
    schema = {"enum": ["大阪", "Rome"]}
    run(job(sampling__json_schema=schema, sampling__max_tokens=40))
    assert {json.loads(text) for text in texts_of(job())} <= {"大阪", "Rome"}


def test_plain_text_is_completed_without_a_template(job, run, tiny_model, tmp_path):
    path = write_jsonl(tmp_path / "texts.jsonl", [{"text": "昔々"}])
    run(job(data=path))
    tokenizer, model = tiny_tokenizer(), AutoModelForCausalLM.from_pretrained(tiny_model)
    asked = tokenizer("昔々", return_tensors="pt")
    ids = model.generate(**asked, max_new_tokens=8, do_sample=False)[0, asked["input_ids"].shape[1] :]
    assert texts_of(job()) == [tokenizer.decode(ids, skip_special_tokens=True)]


def test_each_row_uses_its_own_adapter(job, run, tiny_model, tmp_path):
    one, two = (str(tiny_adapter_folder(tiny_model, tmp_path / f"a{seed}", seed=seed)) for seed in (1, 2))
    named = [None, one, two, one, None]
    rows = [{"prompt": QUESTIONS[index], "who": who} for index, who in enumerate(named)]
    path = write_jsonl(tmp_path / "mixed.jsonl", rows)
    run(job(data=path, data__adapter="who"))
    assert [row["adapter"] for row in rows_of(job())] == named
    expected = [greedy(tiny_model, [QUESTIONS[index]], adapter=who)[0] for index, who in enumerate(named)]
    assert texts_of(job()) == expected and len({*expected}) == 5
    run(job(name="all", adapter=two))
    assert texts_of(job(name="all"))[2] == expected[2] and rows_of(job(name="all"))[0]["adapter"] == two


def test_row_errors_are_recorded_per_row(job, run, tmp_path):
    rows = [{"messages": [{"role": "user", "content": text}]} for text in ("a", "長" * 200, "b", "\ud800", "c")]
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    result = run(job(data=path))
    found = rows_of(job())
    assert [row["error"] is None for row in found] == [True, False, True, False, True]
    assert found[1]["choices"] == [] and found[1]["usage"] == {"prompt_tokens": 0, "completion_tokens": 0}
    assert found[1]["error"].startswith("the prompt has 6") and "engine.max_length" in found[1]["error"]
    assert "cannot be tokenized" in found[3]["error"]
    assert result.status == "failed" and result.metrics["generate.errors"] == 2
    assert "2 of 5 rows" in result.details["failed"][0]
    again = load_finished_result(job(data=path), make_plan(job(data=path), prepare_generation(job(data=path))))
    assert again.status == "failed", "the same command must not clear the failure"


def test_engine_failure_fails_the_run(job, run, monkeypatch):
    async def submit(self, request):
        self._error = LmrayError("engine", "a step failed")
        raise self._error
        yield

    monkeypatch.setattr("lmray.inference.engines._native.worker.NativeEngine.submit", submit)
    with pytest.raises(LmrayError, match="a step failed"):
        run(job())
    assert parts(job()) == {}


@pytest.fixture
def failing(monkeypatch):
    """Makes the engine raise `error` for row 5, `times` times or always."""
    submit = NativeEngine.submit

    def failing(error: LmrayError, times: int = 10**9) -> None:
        left = iter(range(times))

        async def submit_or_fail(self, request):
            if request.id == "5-0" and next(left, None) is not None:
                raise error
            async for event in submit(self, request):
                yield event

        monkeypatch.setattr(NativeEngine, "submit", submit_or_fail)
        monkeypatch.setattr(responder, "BACKOFF_S", (0.0, 0.0))

    return failing


@pytest.mark.parametrize(("kind", "times"), [(RemoteError, 1), (ArtifactError, 1), (CapacityError, 3)])
def test_server_failure_fails_the_run_which_then_resumes(job, run, failing, kind, times):
    run(job(name="whole"))
    failing(kind("http://there", "HTTP 500: no words"), times)
    with pytest.raises(kind, match="no words"):
        run(job())
    assert [*parts(job())] == ["part-000000.jsonl"], "the shard of that row is not done"
    assert run(job()).status == "succeeded"
    assert parts(job()) == parts(job(name="whole"))


def test_overloaded_server_is_retried(job, run, failing):
    run(job(name="whole"))
    failing(CapacityError("the model's server", "is overloaded"), times=2)
    assert run(job()).metrics["generate.errors"] == 0
    assert parts(job()) == parts(job(name="whole"))


def test_server_rejection_is_a_row_error(job, run, failing):
    failing(DataError("the model's server", "rejected the request: too odd"))
    run(job())
    assert [row["error"] for row in rows_of(job())] == [None] * 5 + ["rejected the request: too odd"] + [None] * 4


def test_text_only_server_is_supported(job, run):
    server = Scripted(chunk(text="赤です", finish_reason="stop"))
    engine = {"name": "openai", "model": NAME, "tokens": "text", "max_length": 128}
    with listening(server.app()) as url:
        run(job(engine={**engine, "url": url}))
    assert texts_of(job()) == ["赤です"] * len(QUESTIONS)


def test_truncated_stream_is_a_row_error(job, run, monkeypatch):
    async def submit(self, request):
        return
        yield

    monkeypatch.setattr("lmray.inference.engines._native.worker.NativeEngine.submit", submit)
    run(job())
    assert {row["error"] for row in rows_of(job())} == {"the completion ended prematurely"}


def test_missing_shards_are_reported(job, run):
    with pytest.raises(LmrayError, match="ended without 2 of 3 shards"):
        run(job(), lambda job, plan, shards: generate_in_process(job, plan, shards[:1]))


def test_shard_that_keeps_killing_workers_fails_the_run(job):
    one = job(resources__max_failures=1)
    worker = GenerateWorker(one, make_plan(one, prepare_generation(one)))
    try:
        for _ in range(2):
            worker._shards.record_attempt(0, max_failures=1)  # an attempt that never finished
        with pytest.raises(LmrayError, match=r"shard 0 \(rows 0 to 3\): 2 workers died") as raised:
            worker.generate_shard(0)
        assert "max_failures" in str(raised.value)
        assert worker.generate_shard(1).rows == 4
    finally:
        worker.close()
