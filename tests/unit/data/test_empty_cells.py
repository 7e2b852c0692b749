"""A null cell is an empty cell, and a row without a prompt or a completion is dropped and counted."""

import pandas as pd
import pytest

from lmray.data.examples import read_examples
from lmray.data.prompts import read_prompts
from lmray.data.spec import DataSpec, PromptSpec
from lmray.errors import DataError
from lmray.testing.jobs import write_jsonl


def read(source, mapping=None, **fields):
    return read_examples(DataSpec.model_validate({"train": [{"source": str(source), "mapping": mapping}], **fields}))


def make_rows(prompt: str, completion: str, **others) -> list[dict]:
    """The first row lacks its completion, the row 4 its prompt, and the row 26 both."""
    rows = [{"id": number, prompt: f"q{number}", completion: "ab"[number % 2], **others} for number in range(30)]
    rows[0][completion] = rows[3][prompt] = rows[25][prompt] = rows[25][completion] = None
    return rows


@pytest.mark.parametrize(
    ("rows", "mapping"),
    [
        (make_rows("prompt", "completion"), None),
        (make_rows("Instruction", "Output"), None),
        (
            make_rows("q", "a", system="Be brief.", title=None),
            {"prompt": ["title", "q"], "completion": "a", "system": "system"},
        ),
        (make_rows("text", "label"), {"name": "decision", "choices": ["a", "b"]}),
        (make_rows("prompt", "chosen", rejected=None), {"name": "preference", "use": "chosen"}),
    ],
)
def test_null_and_empty_cells_give_the_same_examples(tmp_path, rows, mapping):
    pd.DataFrame(rows).to_csv(tmp_path / "a.csv", index=False)
    with_empty = read(tmp_path / "a.csv", mapping, eval={"split": 0.3})
    with_null = read(write_jsonl(tmp_path / "a.jsonl", rows), mapping, eval={"split": 0.3})

    assert with_null.digest == with_empty.digest
    assert len(with_null.train) + len(with_null.eval) == 27
    assert {reason: count for reason, count in with_null.dropped.items() if count} == {
        "empty completion": 2,
        "empty prompt": 1,
    }
    assert with_null.findings["without_input"] == [f"{tmp_path / 'a.jsonl'}:4"]


def test_a_null_does_not_change_the_format_of_its_row(tmp_path):
    rows = make_rows("instruction", "output", text="rendered")
    del rows[25]
    assert len(read(write_jsonl(tmp_path / "a.jsonl", rows)).train) == 27


def test_a_row_of_another_format_is_not_taken_for_an_empty_one(tmp_path):
    other = {"prompt": None, "completion": None, "instruction": "q", "output": "a"}
    with pytest.raises(DataError, match="format `alpaca`"):
        read(write_jsonl(tmp_path / "a.jsonl", [*make_rows("prompt", "completion"), other]))


def test_skipped_nulls_leave_the_split_of_a_stored_run_where_it_was(tmp_path):
    rows = make_rows("prompt", "completion")
    complete = write_jsonl(tmp_path / "complete.jsonl", [row for row in rows if all(row.values())])
    skipping = read(write_jsonl(tmp_path / "a.jsonl", rows), bad_rows="skip", eval={"split": 0.3})
    assert skipping.digest == read(complete, eval={"split": 0.3}).digest
    assert skipping.dropped["unreadable"] == 3


def test_a_source_without_any_prompt_is_trained_and_named(tmp_path):
    path = write_jsonl(tmp_path / "poems.jsonl", [{"prompt": "", "completion": word} for word in ("rose", "violet")])
    examples = read(path)
    assert len(examples.train) == 2
    assert examples.findings["promptless"] == [str(path)]


def test_null_text_is_skipped_and_a_missing_column_is_not(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"text": "a"}, {"text": None}])
    assert read(path).dropped["not taken by the mapping"] == 1
    with pytest.raises(DataError, match="`txt`: is missing"):
        read(path, {"name": "text", "column": "txt"})


def test_empty_prompts_to_answer_are_counted(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": text} for text in ("a", None, "")])
    prompts = read_prompts(PromptSpec.model_validate({"sources": [{"source": str(path)}]}))
    assert len(prompts) == 3
    assert "2 of them with an empty prompt" in prompts.formats[0]


CHAT = [{"role": "user", "content": "p"}, {"role": "assistant", "content": "c"}]


@pytest.mark.parametrize(
    ("row", "name"),
    [
        ({"prompt": "p", "completion": "c", "instruction": "Answer", "output": None}, "columns"),
        ({"prompt": "p", "completion": "c", "chosen": "c", "rejected": None}, "columns"),
        ({"messages": CHAT, "chosen": True, "rejected": None}, "messages"),
        ({"prompt": "p", "completion": None, "text": "t"}, "text"),
        ({"instruction": None, "output": "o", "text": "t"}, "text"),
    ],
)
def test_a_column_of_nulls_does_not_choose_the_format(tmp_path, row, name):
    examples = read(write_jsonl(tmp_path / "a.jsonl", [row, row]))
    assert len(examples.train) == 2
    assert f"a.jsonl: {name}" in examples.formats[0]


@pytest.mark.parametrize("gap", [None, " "])
def test_choices_without_a_question_are_dropped_unless_no_row_has_one(tmp_path, gap):
    mapping = {"prompt": "q", "completion": "a", "choices": "c"}
    rows = [{"q": question, "a": 0, "c": ["x", "y"]} for question in ("Which?", gap, gap)]
    assert read(write_jsonl(tmp_path / "a.jsonl", rows), mapping).dropped["empty prompt"] == 2
    assert len(read(write_jsonl(tmp_path / "b.jsonl", rows[1:]), mapping).train) == 2


@pytest.mark.parametrize("keys", [("messages", "role", "content"), ("conversations", "from", "value")])
def test_a_null_content_is_an_empty_one(tmp_path, keys):
    column, role, content = keys

    def make_chats(gap: str | None) -> list[dict]:
        pairs = [("p", "c"), (gap, "c"), ("p", gap)]
        return [{column: [{role: "user", content: p}, {role: "assistant", content: c}]} for p, c in pairs]

    with_empty = read(write_jsonl(tmp_path / "empty.jsonl", make_chats("")))
    pd.DataFrame(make_chats(None)).to_parquet(tmp_path / "a.parquet")
    for path in (write_jsonl(tmp_path / "a.jsonl", make_chats(None)), tmp_path / "a.parquet"):
        assert read(path).dropped == with_empty.dropped
        assert read(path, bad_rows="skip").dropped["unreadable"] == 2


def test_the_list_of_bad_rows_names_the_rows_with_an_empty_completion(tmp_path):
    good = [{"from": "human", "value": "p"}, {"from": "gpt", "value": "c"}]
    rows = [{"conversations": turns} for turns in (good, [], [{"from": "gpt"}], good, "x")]
    with pytest.raises(DataError, match="2 of 5 rows") as raised:
        read(write_jsonl(tmp_path / "a.jsonl", rows))
    (line,) = [line for line in str(raised.value).splitlines() if "empty completion" in line]
    assert line.endswith("a.jsonl:3")

    with pytest.raises(DataError, match="2 of 4 rows") as raised:
        read(write_jsonl(tmp_path / "b.jsonl", rows[:2] + rows[3:]))
    assert "empty completion" not in str(raised.value)

    with pytest.raises(DataError, match=r"empty completion.*c\.jsonl:3, .*c\.jsonl:5, and 27 more"):
        read(write_jsonl(tmp_path / "c.jsonl", rows[:2] + rows[2:3] * 30))


@pytest.mark.parametrize("policy", ["error", "skip"])
@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([], r"second\.jsonl.*is empty"),
        ([{"prompt": "p", "completion": ""}] * 2, r"second\.jsonl.*has an empty completion in all 2 rows"),
        ([{"prompt": "p"}] * 2, r"no row can be read\n.*second\.jsonl:1"),
        ([{"prompt": "p"}] * 500, r"no row can be read\n.*second\.jsonl:1"),
    ],
    ids=["no rows", "empty rows", "bad rows", "many bad rows"],
)
def test_a_source_without_a_good_row_is_named_and_not_the_bad_rows_of_another(tmp_path, policy, rows, expected):
    first = write_jsonl(tmp_path / "first.jsonl", [{"prompt": "p", "completion": "c"}] * 3 + [{"prompt": "p"}] * 25)
    second = write_jsonl(tmp_path / "second.jsonl", rows)
    validation = {"sources": [{"source": str(second), "mapping": {"prompt": "prompt", "completion": "completion"}}]}
    with pytest.raises(DataError, match=expected) as raised:
        read(first, eval=validation, bad_rows=policy)
    assert "first.jsonl" not in str(raised.value)


@pytest.mark.parametrize("num_bad", [1, 2])
def test_a_source_with_only_bad_and_empty_rows_names_both(tmp_path, num_bad):
    empty = [{"prompt": "p", "completion": ""}] * 4
    first = write_jsonl(tmp_path / "first.jsonl", [{"prompt": "p", "completion": "c"}, *empty])
    second = write_jsonl(tmp_path / "second.jsonl", empty + [{"prompt": "p"}] * num_bad)
    with pytest.raises(DataError, match=r"(?s)second\.jsonl:5.*other 4 row.*empty completion") as raised:
        read(first, eval={"sources": [{"source": str(second)}]})
    assert "first.jsonl" not in str(raised.value)


def test_a_null_field_from_parquet_is_empty_and_a_misspelled_one_is_missing(tmp_path):
    path = tmp_path / "a.parquet"
    pd.DataFrame({"q": ["p", "q"], "a": [{"t": "x"}, {"t": None}]}).to_parquet(path)
    examples = read(path, {"prompt": "q", "completion": "a.t"})
    assert examples.dropped["empty completion"] == 1
    assert not examples.findings.get("unused_columns")
    with pytest.raises(DataError, match="is missing"):
        read(path, {"prompt": "q", "completion": "a.u"})


def test_a_bad_row_counts_once_if_the_training_source_is_also_evaluated(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "p", "completion": "c"}, {"prompt": "q"}, {"prompt": "r"}])
    validation = {"sources": [{"source": str(path)}]}
    with pytest.raises(DataError, match="2 of 3 rows"):
        read(path, eval=validation)
    assert "skipped: 2:" in str(read(path, eval=validation, bad_rows="skip").skipped_rows)
