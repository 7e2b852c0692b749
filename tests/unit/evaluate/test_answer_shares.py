"""Answers are right, wrong or unreadable, and the token limit fits the references."""

from __future__ import annotations

import json

import pytest

from lmray.components.rewards.base import RewardInput
from lmray.components.rewards.json_match import JsonMatch as JsonReward
from lmray.components.tasks.json_match import JsonMatch
from lmray.context import Result
from lmray.data.base import Example
from lmray.errors import DataError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.evaluator import EvalData, evaluate_model
from lmray.evaluate.headline import render_headline
from lmray.evaluate.lengths import find_limit_warning, measure_lengths
from lmray.evaluate.prepare import find_length_warning, prepare_evaluation
from lmray.evaluate.result_cache import ResultCache
from lmray.evaluate.served_answers import ChatReply, ScoredRows, compare_answers
from lmray.federate.outcome import _average_metrics
from lmray.job.graph import list_metrics
from lmray.launcher.summary import summarize
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_tokenizer

JSON = '{"code": "```a```"}'
LONG = "領収書の再発行は会員画面から申請してください。" * 3


def make_example(answer: str, **fields) -> Example:
    return Example(({"role": "user", "content": "?"}, {"role": "assistant", "content": answer, **fields}), "row")


@pytest.mark.parametrize(
    ("answer", "score", "flags"),
    [
        (JSON, 1, ()),
        ('{"code": 2}', 0, ()),
        ("null", 0, ()),
        (f"```json\n{JSON}\n```", 1, ("json_fenced",)),
        (f" ```JSON \r\n{JSON}\r\n```\n", 1, ("json_fenced",)),
        (f"````\n{JSON}\n````", 1, ("json_fenced",)),
        (f"~~~javascript\n{JSON}\n~~~", 1, ("json_fenced",)),
        (f"```json{JSON}```", 1, ("json_fenced",)),
        ("```true```", 0, ("json_fenced",)),
        (f"```json\n{JSON}", 0, ("no_json",)),
        (f"Not this:\n```json\n{JSON}\n```", 0, ("no_json",)),
        (f"```json\n{JSON}\n```\n```json\n{JSON}\n```", 0, ("no_json",)),
        ("```\nSorry\n```", 0, ("no_json",)),
        ("```", 0, ("no_json",)),
        ("", 0, ("no_json",)),
    ],
)
def test_one_fence_around_json_is_unwrapped_and_flagged(answer, score, flags):
    example = make_example(JSON)
    assert JsonMatch().score(example, answer) == {"json_match": score}
    assert JsonMatch().flag_answer(example, answer) == flags


def test_the_reference_decides_whether_words_are_readable_and_a_fence_is_rewarded():
    assert JsonMatch().can_read(make_example("No tool is needed."), "Hello!")
    assert JsonMatch().score(make_example("Hello!"), "Bye!") == {"json_match": 0}

    fenced = f"```json\n{JSON}\n```"
    assert JsonReward().score(RewardInput(make_example(JSON), fenced, 1)) == 0
    assert JsonReward().score(RewardInput(make_example(fenced), fenced, 1)) == 1


def test_shares_stand_beside_a_local_models_scores_also_after_a_resume(loaded, args, tmp_path):
    texts = ["yes", "no", "perhaps", "yes, since it is"]
    generated = [loaded.tokenizer.encode(text, add_special_tokens=False) for text in texts]
    held_out = EvalData([make_example(label) for label in ("yes", "yes", "no", "yes")], ())
    settings = args("accuracy", max_new_tokens=len(generated[-1]))

    def evaluate(engine):
        cache = ResultCache(tmp_path / "cache.json")
        inputs = (loaded.model, loaded.tokenizer, held_out, settings)
        return evaluate_model(*inputs, adapter=None, prefix="base", cache=cache, engine=engine).metrics

    metrics = evaluate(lambda *inputs, **options: generated)
    assert metrics == {"base.accuracy": 0.5, "base.cut_off": 0.25, "base.no_label": 0.25}
    assert evaluate(lambda *inputs, **options: pytest.fail("it is cached")) == metrics
    assert metrics.keys() <= {*list_metrics({"kind": "train", "evaluate": {"tasks": ["accuracy"]}})}, "for gates"


def test_summary_and_report_give_the_shares_of_both_models():
    metrics = {"eval.accuracy": 0.6, "eval.cut_off": 0.0, "eval.no_label": 0.35, "base.accuracy": 0, "base.cut_off": 1}
    summary = "\n".join(summarize(Result("succeeded", "/run", metrics=metrics), None).format_text(100))
    for text in (summary, "".join(render_headline("eval.accuracy", metrics))):
        assert "base: 100 % cut off" in text and "tuned: 0 % cut off, 35 % no label" in text

    details = {"trials": 2, "best": "t1", "answer_shares": {"eval.cut_off": 0.5}}
    sweep = Result("succeeded", "/run", metrics={"eval.f1": 0.6}, details=details)
    assert "winner: 50 % cut off" in "\n".join(summarize(sweep, None).format_text(100))


def test_an_endpoint_that_adds_a_fence_fails_its_check():
    rows = ScoredRows([make_example(JSON)], [JSON], [JsonMatch()], max_new_tokens=32, cut_off=0.0)
    comparison = compare_answers(rows, None, lambda requests, call: [ChatReply(f"```\n{JSON}\n```")], tolerance=0.02)
    assert (comparison.verdict, comparison.metric) == ("worse", "bare_json")
    assert comparison.report["eval.json_fenced"] == comparison.report["eval.cut_off"] == 0
    assert comparison.calls["app"].metrics["eval.json_fenced"] == 1


def test_a_federation_has_only_the_shares_that_all_sites_send():
    old = {"rows": 1, "eval.f1": 1.0}
    new = {"rows": 1, "eval.f1": 0.0, "eval.cut_off": 0.5}
    assert _average_metrics([new, old]) == {"eval.f1": 0.5}
    assert _average_metrics([new, new])["eval.cut_off"] == 0.5


@pytest.mark.parametrize("example", [make_example(LONG), make_example("yes", reasoning_content=LONG)])
def test_a_limit_below_the_longest_reference_is_warned_of_until_the_hint_is_followed(args, example):
    def warn(limit: int) -> str | None:
        settings = args("f1", max_new_tokens=limit)
        examples = [*[make_example("no")] * 300, example]
        return find_limit_warning(settings, measure_lengths(tiny_tokenizer(), examples, settings))

    warning = warn(128)
    assert warning and "cut off" in warning
    assert warn(int(warning.rpartition("=")[2].strip("`"))) is None


@pytest.mark.integration
def test_the_command_derives_its_limit_from_the_references(tiny_model, tmp_path):
    def make(answer: str, **fields):
        rows = write_jsonl(tmp_path / f"{len(answer)}.jsonl", [{"prompt": "?", "completion": answer}])
        return prepare_evaluation(make_job(EvaluateCommand(["base"], "f1", [str(rows)], str(tiny_model), **fields)))

    derived = make(LONG)
    assert derived.job.evaluate.max_new_tokens > len(LONG.encode())
    assert find_length_warning(derived) is None
    assert make("yes").job.evaluate.max_new_tokens == 128

    assert "--max-new-tokens" in str(find_length_warning(make(LONG, max_new_tokens=128)))

    on_engine = make(LONG, engine="native:max_length=256")
    assert len(LONG.encode()) < on_engine.job.evaluate.max_new_tokens < 256

    context = json.loads((tiny_model / "config.json").read_text())["max_position_embeddings"]
    with pytest.raises(DataError, match="the model's context") as caught:
        make("長" * context)
    override = caught.value.hint.split("`")[1]
    rows = [str(tmp_path / f"{length}.jsonl") for length in (context, len("yes"))]
    job = make_job(EvaluateCommand(["base", override], "f1", rows, str(tiny_model)))
    assert prepare_evaluation(job).job.evaluate.max_new_tokens < context
