"""The baselines: their rows, scores, limits and verdicts, and the suspect labels."""

from __future__ import annotations

import csv
from dataclasses import replace

import numpy as np
import pytest

from lmray.common.redaction import shorten_url
from lmray.components.tasks.accuracy import Accuracy
from lmray.components.tasks.exact_match import ExactMatch
from lmray.components.tasks.loss import Loss
from lmray.context import Result
from lmray.data.base import Example
from lmray.errors import ArtifactError
from lmray.evaluate import baseline_rows, baselines, ngram_models
from lmray.evaluate.baseline_report import describe_verdict, judge_difference, render_training_baselines
from lmray.evaluate.baseline_rows import read_baseline_rows
from lmray.evaluate.baselines import compare_with_baselines, score_baseline_answer
from lmray.evaluate.suspect_labels import (
    SUSPECTS_FILE,
    SuspectLabel,
    read_suspect_labels,
    render_suspect_labels,
    save_suspect_labels,
)
from lmray.launcher.command_line import CommandLine
from lmray.launcher.summary import StoreAccess, summarize
from lmray.models.vision.image import Image
from lmray.store.runs.layout import list_foreign_files

WORDS = {"card": "カードをなくした", "pay": "給料が振り込まれない", "atm": "現金を引き出せない"}


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch):
    monkeypatch.setattr("lmray.evaluate.confidence.NUM_RESAMPLES", 100)
    monkeypatch.setattr(ngram_models, "NUM_HASHES", 2**14)
    monkeypatch.setattr(ngram_models, "C_VALUES", (1.0,))


def chat(prompt: str, answer: str, row: int = 1, **fields) -> Example:
    turns = ({"role": "user", "content": prompt}, {"role": "assistant", "content": answer})
    return Example(turns, f"data/rows.csv:{row}", **fields)


def make_tickets(numbers: range, labels=("card", "card", "pay", "atm")) -> list[Example]:
    return [chat(f"{n} {WORDS[labels[n % len(labels)]]}", labels[n % len(labels)], n) for n in numbers]


def compare(train, scored, answers=None, task=None, **options):
    """The outcome for a model that gives `answers`, by default the right ones."""
    task = (task or Accuracy()).for_examples(scored)
    answers = answers or [example.completion for example in scored]
    items = [score_baseline_answer(task, example, answer) for example, answer in zip(scored, answers, strict=True)]
    return compare_with_baselines(train, scored, {"tuned": [(task, items)]}, **options)


def get_scores(outcome, metric="eval.accuracy") -> dict[str, float]:
    assert not outcome.details["failed"]
    return {name: scores["metrics"][metric] for name, scores in outcome.details["scores"].items()}


TRAIN = make_tickets(range(40))
SCORED = make_tickets(range(100, 140))


def test_labels_get_the_most_frequent_label_and_a_classifier_and_the_verdict_follows_the_interval():
    perfect = compare(TRAIN, SCORED)
    assert get_scores(perfect) == {"most frequent label": 0.5, "linear classifier": 1.0}
    assert [one["verdicts"]["tuned"] for one in perfect.details["scores"].values()] == ["better", "not distinguishable"]
    assert "neither clearly better nor worse than the linear classifier" in describe_verdict(
        perfect.details, "tuned", "it"
    )
    assert "harder validation rows" in describe_verdict(perfect.details, "tuned", "it")

    constant = compare(TRAIN, SCORED, ["card"] * 40).details
    assert constant["scores"]["linear classifier"]["deltas"]["tuned"]["eval.accuracy"]["delta"] == -0.5
    assert describe_verdict(constant, "tuned", "it").startswith("it is worse than the linear classifier: accuracy -0.5")
    assert "perfect" not in describe_verdict(constant, "tuned", "it")


@pytest.mark.parametrize(
    ("metric", "low", "high", "verdict"),
    [
        ("eval.accuracy", 0.01, 0.2, "better"),
        ("eval.accuracy", 0.0, 0.2, "not distinguishable"),
        ("eval.accuracy", 0.2, 0.2, "not distinguishable"),
        ("eval.accuracy", -0.2, -0.01, "worse"),
        ("eval.loss", -0.2, -0.01, "better"),
    ],
)
def test_only_a_whole_interval_decides(metric, low, high, verdict):
    assert judge_difference(metric, {"low": low, "high": high}) == verdict


def test_text_gets_the_answer_of_the_nearest_row_and_never_that_of_a_scored_row():
    train = [chat("the capital of France", "Paris"), chat("the largest planet", "Jupiter"), chat("Two  plus two?", "4")]
    scored = [chat("France's capital", "Paris"), chat("two plus two", "4")]
    outcome = compare(train, scored, task=ExactMatch())
    assert get_scores(outcome, "eval.exact_match") == {"nearest training row": 0.5}
    assert "1 training rows with the input of a scored row" in outcome.details["notes"][0]

    itself = compare(scored, scored, task=ExactMatch()).details
    assert not itself["scores"] and "no nearest training row" in itself["notes"][-1]
    assert compare_with_baselines(train, scored, {"tuned": [(Loss(), ())]}) is None


def test_a_model_does_not_beat_the_baselines_by_rows_that_it_was_trained_on():
    train = [chat(f"question {n}", f"answer {n}") for n in range(30)]
    scored = [*train[:20], *(chat(f"question {n}", f"answer {n}") for n in range(30, 40))]
    remembered = [example.completion if example in train else "?" for example in scored]

    def find_seen(examples):
        return np.array([example in train for example in examples])

    details = compare(train, scored, remembered, ExactMatch(), find_seen=find_seen).details
    nearest = details["scores"]["nearest training row"]
    assert (nearest["verdicts"], nearest["num_fitted"]) == ({"tuned": "not distinguishable"}, 30)
    result = Result("succeeded", "run", metrics={"eval.exact_match": 0.667}, details={"baselines": details})
    assert "on the 10 unseen rows: tuned 0," in " ".join(summarize(result, None).format_text(100))
    page = "".join(render_training_baselines(result, None))
    assert "20 of the scored rows" in page and "0.667" not in page

    all_seen = compare(train, train, task=ExactMatch(), find_seen=find_seen).details
    assert not all_seen["scores"] and "all 30 rows" in all_seen["notes"][0]


def test_only_good_answers_are_learned():
    masked = chat("d", "masked")
    masked.messages[-1]["weight"] = 0
    pair = chat("a", "chosen", rejected=chat("a", "rejected").messages)
    train = [pair, chat("b", "bad", label=False), chat("c", ""), masked, Example((), "text:1", text="plain")]
    assert [row.answer for row in read_baseline_rows(train, []).train] == ["chosen"]


@pytest.mark.parametrize("is_system", [True, False])
def test_a_long_shared_instruction_does_not_crowd_out_the_input(is_system):
    instruction = "Sort the ticket. " * 200

    def instruct(example: Example) -> Example:
        user, answer = example.messages
        if is_system:
            return replace(example, messages=({"role": "system", "content": instruction}, user, answer))
        return chat(f"{instruction}{user['content']}{instruction}", answer["content"])

    rows = read_baseline_rows(list(map(instruct, TRAIN)), [instruct(SCORED[0])])
    assert {row.text for row in rows.train} == {example.prompt[0]["content"] for example in TRAIN}
    assert rows.queries == [SCORED[0].prompt[0]["content"]] and not rows.is_clipped


def test_a_short_line_that_most_rows_have_may_tell_the_label():
    def make_orders(numbers: range) -> list[Example]:
        return [chat(f"order {n}\nverified", "ok") if n % 12 else chat(f"order {n}", "fraud") for n in numbers]

    outcome = compare(make_orders(range(120)), make_orders(range(240, 264)))
    assert get_scores(outcome)["linear classifier"] == 1.0


def test_earlier_tool_calls_are_part_of_the_input():
    def make_call(city: str, unit: str) -> Example:
        call = {"type": "function", "function": {"name": "weather", "arguments": {"city": city, "unit": unit}}}
        question, answer = chat("And there?", f"Rain in {city}.").messages
        turns = ({"role": "assistant", "content": "", "tool_calls": [call]}, {"role": "tool", "content": "rain"})
        return Example((question, *turns, answer), "calls.jsonl:1")

    train = [make_call(city, "C") for city in ("Oslo", "京都", "Lima")]
    outcome = compare(train, [make_call("京都", "F"), make_call("Lima", "F")], task=ExactMatch())
    assert get_scores(outcome, "eval.exact_match") == {"nearest training row": 1.0}


def test_other_conversations_are_no_labels_but_labels_that_no_scored_row_has_are():
    stories = [chat(f"story {n}", f"Once upon a time, number {n}.") for n in range(5)]
    outcome = compare([*TRAIN, *stories], make_tickets(range(100, 110), ("card", "pay")))
    assert outcome.details["scores"]["linear classifier"]["num_fitted"] == 40
    assert "5 training rows whose answer is not a label" in outcome.details["notes"][0]


def test_a_single_label_and_images_leave_the_most_frequent_label():
    single = compare(make_tickets(range(8), ("card",)), SCORED)
    assert get_scores(single) == {"most frequent label": 0.5} and single.suspects is None
    assert "the same label" in single.details["notes"][0]

    def draw(example: Example) -> Example:
        image = Image(example.where, 1, 1, b"")
        return replace(example, messages=({"role": "user", "content": "?", "images": (image,)}, example.messages[1]))

    pictures = compare(list(map(draw, TRAIN)), list(map(draw, SCORED)))
    assert get_scores(pictures) == {"most frequent label": 0.5}
    assert "images" in pictures.details["notes"][0]


def test_two_labels_with_one_row_each_can_be_fitted():
    assert get_scores(compare(TRAIN[1:3], SCORED))["linear classifier"] == 0.75


def test_large_data_is_sampled_and_the_notes_say_so(monkeypatch):
    monkeypatch.setattr(baseline_rows, "MAX_ROWS", 30)
    monkeypatch.setattr(baselines, "MAX_CHARS_TIMES_LABELS", 3 * 10 * 499)
    reads = []

    class Rows:
        def __len__(self):
            return 500_000

        def __getitem__(self, index):
            reads.append(index)
            label = list(WORDS)[index * 3 // len(self)]  # a table that is sorted by label
            return chat(f"{index} {WORDS[label] * 400} {index}", label)

    details = compare(Rows(), SCORED).details
    assert len(set(reads)) == 30
    assert [one["num_fitted"] for one in details["scores"].values()] == [30, 10]
    assert all(fact in " ".join(details["notes"]) for fact in ("30 of the 500,000", "last 250", "only 10 rows"))
    details["scores"]["linear classifier"]["verdicts"] = {"tuned": "better"}
    assert "a sample of only 10 training rows" in describe_verdict(details, "tuned", "it")


def test_a_failing_baseline_is_named_and_the_other_stays_but_a_stop_is_passed_on(monkeypatch):
    def stop():
        raise InterruptedError

    with pytest.raises(InterruptedError):
        compare(TRAIN, SCORED, check_stop=stop)

    monkeypatch.setattr(ngram_models, "LinearSVC", lambda **_: 1 / 0)
    details = compare(TRAIN, SCORED).details
    assert list(details["scores"]) == ["most frequent label"]
    result = Result("succeeded", "run", metrics={"eval.accuracy": 1.0}, details={"baselines": details})
    for lines in (summarize(result, None).format_text(100), render_training_baselines(result, None)):
        assert "linear classifier failed: ZeroDivisionError" in " ".join(lines)


def test_the_regularization_is_chosen_by_the_held_out_training_rows(monkeypatch):
    monkeypatch.setattr(ngram_models, "C_VALUES", (1e-6, 1.0, 2.0))
    monkeypatch.setattr(ngram_models, "MIN_SEARCH_ROWS", 16)
    answers = [example.completion for example in TRAIN]
    classifier = ngram_models.fit_classifier([example.prompt[0]["content"] for example in TRAIN], answers)
    assert classifier.machine.C == 1.0
    assert [classifier.labels[index] for index in classifier.held_out_scores_NL.argmax(1)] == answers


def test_wrong_labels_come_first_even_if_they_are_repeated_and_a_tenth_is_always_listed():
    wrong = [chat(f"至急 {WORDS['pay']}", "atm", row) for row in (71, 72, 73)]
    suspects = compare([*TRAIN, *wrong], SCORED).suspects
    first = {(one.file, one.row, one.label, one.likelier_label) for one in suspects[:3]}
    assert first == {("data/rows.csv", row, "atm", "pay") for row in (71, 72, 73)}
    assert [one.likelier_label for one in suspects[3:]] == ["", ""]


def test_suspects_are_placed_like_errors_in_uploads_urls_and_sheets_with_line_breaks(tmp_path):
    upload = tmp_path / "uploads" / ("0" * 16) / "rows.csv"
    upload.parent.mkdir(parents=True)
    upload.write_text('ticket,team\n"two\nlines",card\nurgent,atm\n')
    wheres = [f"{upload}:4", "https://me:secret@host.invalid/rows.csv:9"]
    wrong = [replace(chat(f"至急 {WORDS['pay']}", "atm"), where=where) for where in wheres]

    save_suspect_labels(tmp_path, compare([*TRAIN, *wrong], SCORED).suspects)
    first = {(one.file, one.row, one.sheet_row) for one in read_suspect_labels(tmp_path)[:2]}
    assert first == {("rows.csv", 4, 3), (shorten_url(wheres[1].removesuffix(":9")), 9, None)}
    page = "".join(render_suspect_labels(tmp_path, 42))
    assert ">rows.csv:4<" in page and "sheet row 3" in page and "/rows.csv:9<" in page


def test_the_sheet_and_the_page_keep_text_as_text(tmp_path):
    suspects = [
        SuspectLabel("a.csv", 7, "-1", "<b>", 2.5, '=HYPERLINK("x")\r\n<script>日本'),
        SuspectLabel("hub", None, "'quoted", "", -0.5, "plain"),
    ]
    assert read_suspect_labels(tmp_path) is None
    save_suspect_labels(tmp_path, suspects)
    assert read_suspect_labels(tmp_path) == suspects
    assert not list_foreign_files([SUSPECTS_FILE, f"earlier-{SUSPECTS_FILE}"])

    with (tmp_path / SUSPECTS_FILE).open(encoding="utf-8-sig", newline="") as file:
        assert next(csv.DictReader(file))["input"].startswith("'=")
    page = "".join(render_suspect_labels(tmp_path, 20))
    assert "&lt;script&gt;" in page and "<b>" not in page and "plain" not in page

    (tmp_path / SUSPECTS_FILE).write_text("file,row\na,1\n")
    with pytest.raises(ArtifactError, match=SUSPECTS_FILE):
        read_suspect_labels(tmp_path)
    assert "is not as the run has written it" in "".join(render_suspect_labels(tmp_path, 20))


def test_the_summary_repeats_the_users_own_command_with_the_overrides():
    details = compare(TRAIN, SCORED, ["card"] * 40).details
    details["next"] = {"purpose": "try more", "overrides": {"name": "b"}}
    result = Result("succeeded", "/my runs/a", metrics={"eval.accuracy": 0.5}, details={"baselines": details})

    def describe_run(access: StoreAccess) -> list[str]:
        return [line.strip() for line in summarize(result, access).format_text(100)]

    command = CommandLine(["lmray", "submit", "job.yaml"], ["name=a", "train.seed=1"], ["--follow"])
    assert "lmray submit job.yaml train.seed=1 name=b --follow" in describe_run(StoreAccess(command=command))
    assert "lmray run '/my runs/a/job.yaml' name=b" in describe_run(StoreAccess())
    assert "name=b" in describe_run(StoreAccess(is_remote=True))


def test_a_laptop_is_told_how_to_get_the_suspects():
    baselines = {"scores": {}, "failed": {}, "notes": [], "suspects": {"num_checked": 9, "num_contradicted": 1}}
    details = {"baselines": baselines, "error_sheets": {"tuned": "errors-tuned.csv"}}
    lines = summarize(Result("succeeded", "/runs/a", details=details), StoreAccess(is_remote=True)).format_text(100)
    assert f"download  lmray runs download a errors-tuned.csv {SUSPECTS_FILE} --out a" in lines
