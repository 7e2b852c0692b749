"""From scores back to rows: their order, their places in the user's files, their text, and what changes."""

from __future__ import annotations

import csv
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from lmray.api.location import Location
from lmray.api.results import JobResult
from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.loss import Loss
from lmray.data.base import Example
from lmray.data.batching.batch import pack
from lmray.data.batching.preference_pairs import select_chosen
from lmray.data.caching.row_locations import RowLocations
from lmray.data.tokenization.table import TokenizedExample, TokenShard, TokenTable
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.error_page import render_changes, render_worst_rows
from lmray.evaluate.error_ranking import rank_completions, rank_rows, save_errors
from lmray.evaluate.error_table import ErrorTable, save_error_table
from lmray.evaluate.evaluator import EvalData, TargetResult
from lmray.evaluate.row_changes import compare_rows
from lmray.evaluate.scored_rows import list_scored_examples
from lmray.job import EvaluateArgs
from lmray.launcher.summary import StoreAccess, summarize

ARGS = EvaluateArgs()
TEXTS = ["=1+1", "-5", "007", "NA", "", "'=kept", " @x", "\tx", 'a "b",\r\nc', "<script>青\u2028", "1e3", "null"]


def make_example(prompt: str, expected: str = "a", where: str = "f.jsonl:1", system: str = "") -> Example:
    turns = [("system", system)] * bool(system) + [("user", prompt), ("assistant", expected)]
    return Example(tuple({"role": role, "content": text} for role, text in turns), where)


def rank(examples, answers, **fields) -> ErrorTable:
    """The table of a model that gives `answers`. Each of `fields` has a value for each record."""
    records = []
    for index, (example, answer) in enumerate(zip(examples, answers, strict=True)):
        record = CompletionRecord.from_example(example, answer)
        own = {"scores": {"accuracy": float(answer == example.completion)}}
        records.append(replace(record, **own | {name: values[index] for name, values in fields.items()}))
    return rank_rows(TargetResult({}, tuple(records)), EvalData(examples, ()), ARGS)


def make_tokens(places, lengths_by_source) -> TokenTable:
    """A tokenized example for each pair of a source and a length."""
    items = [TokenizedExample([1] * length, [1] * length) for _, length in lengths_by_source]
    shard = TokenShard.from_examples(items, [source for source, _ in lengths_by_source])
    return TokenTable([shard], RowLocations.from_strings(places))


def score_lengths(rows) -> list[ScoredExample]:
    """Losses that are the square of the length, so that each loss per token names its example."""
    return [ScoredExample("", "", {}, (len(item) ** 2, len(item))) for row in rows for item in row]


def test_losses_lead_to_their_rows_despite_packing_dropping_splitting_and_equal_locations():
    places = ["book.xlsx:2", "book.xlsx:3", "book.xlsx:4", "book.xlsx:2"]  # the last row is of another sheet
    examples = [make_example(prompt, where=where) for prompt, where in zip("pqrs", places, strict=True)]
    rows = pack(make_tokens(places, [(0, 2), (2, 3), (2, 6), (3, 7)]), max_length=9)  # `q` is too long
    scored = score_lengths(rows)

    found = list_scored_examples(Loss(), scored, EvalData(examples, rows), ARGS)
    prompts = [example.prompt[0]["content"] for example in found]
    assert [(item.statistics[1], prompt) for item, prompt in zip(scored, prompts, strict=True)] == [
        (7, "s"),
        (2, "p"),
        (6, "r"),
        (3, "r"),
    ]
    table = rank_rows(TargetResult({}, (), ((Loss(), tuple(scored)),)), EvalData(examples, rows), ARGS)
    assert [(row.prompt, row.scores["loss"], row.answer) for row in table.rows] == [
        ("s", 7, None),
        ("r", (9 + 36) / 9, None),
        ("p", 2, None),
    ]
    assert list_scored_examples(Loss(), scored[:1], EvalData(examples, rows), ARGS) is None


def test_losses_of_preference_rows_lead_to_their_rows_or_to_none():
    places = ["a/f.jsonl:1", "a/f.jsonl:2", "b/f.jsonl:1"]
    examples = [make_example(prompt, where=where) for prompt, where in zip("pqr", places, strict=True)]
    rows = select_chosen(make_tokens([place for place in places for _ in "cr"], [(0, 2), (1, 3), (4, 4), (5, 5)]))
    references = [examples[0], examples[2]]
    for known in (examples, references):
        assert list_scored_examples(Loss(), score_lengths(rows), EvalData(known, rows), ARGS) == references

    ambiguous = [*references, examples[0], examples[1]]
    assert list_scored_examples(Loss(), score_lengths(rows), EvalData(ambiguous, rows), ARGS) is None


def test_of_very_many_losses_only_the_worst_rows_are_copied(tmp_path, monkeypatch):
    monkeypatch.setattr("lmray.evaluate.error_ranking.MAX_UNANSWERED_ROWS", 2)
    held_out = EvalData([make_example(prompt, where=f"f.jsonl:{row}") for row, prompt in enumerate("pqrst", 1)], ())
    losses = dict(enumerate([2.0, float("nan"), 1.0, 5.0, 3.0]))
    table = rank_rows(TargetResult({}, ()), held_out, ARGS, values={"loss": losses})
    assert [(row.prompt, row.row) for row in table.rows] == [("s", 4), ("t", 5)]

    page = "".join(render_worst_rows(tmp_path, "tuned", {"tuned": save_error_table(table, tmp_path, "tuned")}, {}))
    assert "worst 2 of 5" in page and "The worst 2 are in" in page
    assert "may be missing" in compare_rows(table, table).describe("A", "B")


def test_confident_errors_come_first_and_then_unsure_right_answers():
    examples = [make_example(prompt) for prompt in "pqrs"]
    table = rank(examples, "abab", confidence=[0.9, 0.6, 0.5, 0.99])
    assert [row.prompt for row in table.rows] == ["s", "q", "r", "p"]


def test_rows_without_a_verdict_come_last_and_are_not_compared():
    examples = [make_example(prompt) for prompt in "pqr"]
    before = rank(examples, "xyz", scores=[{}, {"judge_score": 0.75}, {"judge_score": 0.25}])
    after = rank(examples, "xyz", scores=[{"judge_score": value} for value in (1.0, 0.5, 1.0)])
    assert [row.prompt for row in before.rows] == ["r", "q", "p"]
    described = compare_rows(before, after).describe("A", "B")
    assert "1 better, 1 worse, 0 unchanged" in described and "1 without a score" in described
    assert compare_rows(before, rank(examples, "xyz")) is None


@pytest.mark.parametrize(
    ("places", "expected"),
    [
        (["/ray/working_dir_files/_ray_pkg_1/data/a.csv:3"], [("data/a.csv", 3)]),
        (["/ray/working_dir_files/_ray_pkg_1/uploads/0123456789abcdef/a.csv:3"], [("a.csv", 3)]),
        (["uploads/0123456789abcdef/a.csv:3", "/data/uploads/a.csv:4"], [("a.csv", 3), ("/data/uploads/a.csv", 4)]),
        (
            [f"/ray/working_dir_files/_ray_pkg_1/uploads/{digit * 16}/a.csv:3" for digit in "01"],
            [(f"uploads/{digit * 16}/a.csv", 3) for digit in "01"],
        ),
        (
            ["https://me:secret@host.invalid:8443/a.csv:3"],
            [("https://host.invalid:8443/redacted-3df0e8277013d83f/a.csv", 3)],
        ),
        (["notes.txt"], [("notes.txt", None)]),
    ],
)
def test_files_are_named_as_their_user_knows_them(places, expected):
    table = rank([make_example("p", where=where) for where in places], "a" * len(places))
    assert [(row.file, row.row) for row in table.rows] == expected


def test_a_csv_file_that_has_changed_gives_no_sheet_rows(tmp_path):
    path = tmp_path / "rows.csv"
    examples = [make_example("p", where=f"{path}:{line}") for line in (2, 4)]
    path.write_bytes('prompt;completion\r\n"é\r\nb";a\r\nc;a\r\n'.encode("cp1252"))
    assert rank(examples, "aa").to_columns()["sheet_row"] == [2, 3]
    path.write_text('prompt;completion\n"a\n\nb";a\nc;a\n')
    assert "sheet_row" not in rank(examples, "aa").to_columns()


def test_rows_are_matched_by_content_and_corrected_labels_are_not_compared():
    before = [make_example(prompt) for prompt in ("fixed", "broke", "same", "same", "relabeled", "gone")]
    before.append(make_example("yes", system="one"))
    after = [make_example("yes", system="two"), make_example("relabeled", "b")]
    after += [make_example(prompt, where=f"new.csv:{row}") for row, prompt in enumerate(("same", "broke", "fixed"))]

    changes = compare_rows(rank(before, "baaabab"), rank(after, "ababa"))
    assert [(new.prompt, new.row, old.answer, new.answer) for old, new in changes.fixed] == [("fixed", 2, "b", "a")]
    assert [new.prompt for _, new in changes.broken] == ["broke"]
    counts = (changes.num_unchanged, changes.num_relabeled, changes.num_only_before, changes.num_only_after)
    assert counts == (1, 1, 3, 1)
    page = "".join(render_changes(changes, "A", "B"))
    assert page.index("Broke in B: 1") < page.index("new.csv:1") < page.index("Fixed in B: 1") < page.index("new.csv:2")


def test_a_run_of_an_earlier_release_is_ranked_and_compared_by_its_completions(tmp_path):
    records = [CompletionRecord("p", "a", "a", {"accuracy": 1.0}), CompletionRecord("q", "a", "b", {"accuracy": 0.0})]
    page = "".join(render_worst_rows(tmp_path, "tuned", {}, {"tuned": records}))
    assert page.index(">q<") < page.index(">p<") and "Wrong: 1 of 2" in page

    changes = compare_rows(rank_completions(records), rank([make_example("q"), make_example("p")], "aa"))
    assert [new.prompt for _, new in changes.fixed] == ["q"] and changes.num_unchanged == 1


@pytest.fixture
def result(tmp_path) -> JobResult:
    """A run whose prompts and answers are TEXTS."""
    folder = tmp_path / "runs" / "one"
    examples = [make_example(text, "right", f"=rows.csv:{row}") for row, text in enumerate(TEXTS, 2)]
    details = {"error_sheets": {"tuned": save_error_table(rank(examples, TEXTS), folder, "tuned")}}
    return JobResult("succeeded", str(folder), details=details, location=Location(None, str(tmp_path)))


def test_text_stays_text_in_the_frame_the_sheet_and_the_page(result):
    frame = result.read_errors()
    assert list(frame.columns) == ["file", "row", "prompt", "expected", "answer", "accuracy"]
    assert frame["prompt"].tolist() == frame["answer"].tolist() == TEXTS
    assert frame["row"].tolist() == list(range(2, 2 + len(TEXTS)))

    with open(Path(result.run, "errors-tuned.csv"), encoding="utf-8-sig", newline="") as file:
        sheet = list(csv.DictReader(file))
    escaped = ["'=1+1", "'-5", "007", "NA", "", "'=kept", "' @x", "'\tx", *TEXTS[8:]]
    assert [row["prompt"] for row in sheet] == [row["answer"] for row in sheet] == escaped
    assert (sheet[0]["file"], sheet[0]["row"]) == ("'=rows.csv", "2")

    page = "".join(render_worst_rows(Path(result.run), "tuned", result.details["error_sheets"], {}))
    assert "<script" not in page and "&lt;script&gt;青" in page and ">=1+1<" in page


def test_a_laptop_downloads_the_table_and_is_told_how_to_get_the_sheet(result, monkeypatch):
    def download(run, paths, folder, *, address, store):
        assert (run, address, store) == ("one", "http://head.invalid", None)
        for path in paths:
            (folder / path).write_bytes(Path(result.run, path).read_bytes())

    monkeypatch.setattr("lmray.api.runner.downloads.download_run_files", download)
    remote = JobResult.from_result(replace(result, run="/cluster/runs/one"), Location("http://head.invalid", None))
    assert remote.read_errors()["prompt"].tolist() == TEXTS

    lines = summarize(remote, StoreAccess(is_remote=True)).format_text(100)
    assert "errors    /cluster/runs/one/errors-tuned.csv" in lines
    assert "download  lmray runs download one errors-tuned.csv --out one" in lines


def test_what_cannot_be_read_is_named(result, monkeypatch):
    with pytest.raises(ConfigError, match=r"(?s)`base`.*tuned"):
        result.read_errors("base")
    with pytest.raises(ArtifactError, match=r"(?s)has no table.*lmray evaluate"):
        JobResult("succeeded", result.run).read_errors()

    stored = Path(result.run, "errors-tuned.json")
    stored.write_text("{")
    with pytest.raises(ArtifactError, match=r"errors-tuned\.json.*corrupt"):
        result.read_errors()
    stored.unlink()
    assert "is missing" in "".join(render_worst_rows(stored.parent, "tuned", result.details["error_sheets"], {}))

    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ConfigError, match="pip install pandas"):
        result.read_errors()


def test_a_failure_is_a_warning(tmp_path):
    warnings = []
    assert save_errors(lambda: 1 / 0, tmp_path, "tuned", warnings) == {}
    assert len(warnings) == 1 and "ZeroDivisionError" in warnings[0]
