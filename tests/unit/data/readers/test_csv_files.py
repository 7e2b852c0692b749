"""CSV as spreadsheets and programs write it."""

import json

import numpy as np
import pandas as pd
import pytest

from lmray.data.readers.files import read_rows
from lmray.errors import DataError

ROWS = [{"prompt": "Hauptstadt, bitte?", "completion": "Köln"}, {"prompt": "1+1", "completion": "2,5"}]
TURNS = [{"role": "user", "content": "a\nb"}, {"role": "assistant", "content": None}]


def read(path, content: bytes, **options) -> list[dict]:
    path.write_bytes(content)
    return [row.value for row in read_rows(path, **options)]


@pytest.mark.parametrize(
    "text",
    [
        'prompt,completion\n"Hauptstadt, bitte?",Köln\n1+1,"2,5"\n',
        "prompt;completion\r\nHauptstadt, bitte?;Köln\r\n1+1;2,5\r\n",
        "sep=;\r\nprompt;completion\r\nHauptstadt, bitte?;Köln\r\n1+1;2,5\r\n",
        "prompt|completion\nHauptstadt, bitte?|Köln\n1+1|2,5\n",
        "prompt\tcompletion\rHauptstadt, bitte?\tKöln\r1+1\t2,5\r",
        'prompt, completion\n"Hauptstadt, bitte?", Köln\n1+1, "2,5"\n',
        'Our FAQ,\n,\nprompt,completion\n"Hauptstadt, bitte?",Köln\n1+1,"2,5"\n',
        'Our FAQ\n\nprompt,completion\n"Hauptstadt, bitte?",Köln\n1+1,"2,5"\n',
        'prompt,completion\n"Hauptstadt, bitte?",Köln,,\n,\n   \n1+1,"2,5"\n',
        '```csv\nprompt,completion\n"Hauptstadt, bitte?",Köln\n1+1,"2,5"\n```\n',
        "\r\n```\r\nprompt;completion\r\nHauptstadt, bitte?;Köln\r\n1+1;2,5\r\n```",
        "```csv title=faq\nprompt;completion\nHauptstadt, bitte?;Köln\n1+1;2,5```",
        "Here it is:\n\n```csv\nprompt;completion\nHauptstadt, bitte?;Köln\n1+1;2,5\n````\n",
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_all_dialects_give_the_same_rows(tmp_path, text, encoding):
    assert read(tmp_path / "x.csv", text.encode(encoding)) == ROWS


@pytest.mark.parametrize("suffix", [".csv", ".tsv", ".txt"])
def test_excel_unicode_text_is_read_as_a_table(tmp_path, suffix):
    text = "Frage\tAntwort\r\na\tb\r\n".encode("utf-16")
    assert read(tmp_path / f"x{suffix}", text) == [{"Frage": "a", "Antwort": "b"}]


def test_header_only_file_has_no_rows(tmp_path):
    (tmp_path / "cut.csv").write_text("sep=", encoding="utf-8")
    assert list(read_rows(tmp_path / "cut.csv")) == []


def test_text_in_utf16_stays_text(tmp_path):
    assert read(tmp_path / "y.txt", "Ein Text\nin UTF-16".encode("utf-16")) == [{"text": "Ein Text\nin UTF-16"}]


def test_line_numbers_are_correct_below_a_title(tmp_path):
    (tmp_path / "x.csv").write_bytes(b'Our FAQ,\n\nprompt,completion\na,"b\nb"\n,\nc,d\n')
    assert [row.where.rpartition(":")[2] for row in read_rows(tmp_path / "x.csv")] == ["4", "7"]


def test_header_is_found_with_and_without_the_jobs_columns(tmp_path):
    content = b"Our FAQ,\nFrage,Antwort\na,b\n"
    assert read(tmp_path / "x.csv", content, columns=("Frage",)) == [{"Frage": "a", "Antwort": "b"}]
    assert read(tmp_path / "x.csv", content) == [{"Frage": "a", "Antwort": "b"}]


def test_unnamed_columns_may_be_empty_or_hold_notes(tmp_path):
    rows = read(tmp_path / "x.csv", b"prompt,completion,,\na,b,,\nc,d,,see below\ne,f\n")
    assert [(row["prompt"], row["completion"]) for row in rows] == [("a", "b"), ("c", "d"), ("e", "f")]


def test_pandas_list_literals_become_json(tmp_path):
    frame = pd.DataFrame({"messages": [TURNS, [{"role": "user", "content": 'it\'s "}\n {"'}]], "note": ["[x]", "y"]})
    frame.to_csv(tmp_path / "x.csv", index=False)
    rows = [row.value for row in read_rows(tmp_path / "x.csv")]
    assert [json.loads(row["messages"]) for row in rows] == frame["messages"].to_list()
    assert [row["note"] for row in rows] == ["[x]", "y"]
    frame["messages"] = frame["messages"].map(np.array)
    frame.to_csv(tmp_path / "x.csv")
    rows = [row.value for row in read_rows(tmp_path / "x.csv")]
    assert [json.loads(row["messages"]) for row in rows] == [one.tolist() for one in frame["messages"]]


def test_bad_row_is_reported_and_reading_continues(tmp_path):
    errors = []
    content = b'prompt,completion\na,b,c\n"a"b,c\nd\ne,f\n'
    assert read(tmp_path / "x.csv", content, bad_row=errors.append) == [{"prompt": "e", "completion": "f"}]
    assert [error.where.rpartition(":")[2] for error in errors] == ["2", "3", "4"]
    with pytest.raises(DataError, match="unexpected end of data"):  # an unclosed quote hides the rest
        read(tmp_path / "x.csv", b'prompt,completion\na,"b\nc,d\n', bad_row=errors.append)


def test_a_code_fence_in_a_cell_stays_and_rows_keep_their_lines(tmp_path):
    path = tmp_path / "x.csv"
    path.write_text('```csv\nprompt,completion\nWrite it,"```\nx\n```"\na,b\n```\n')
    rows = list(read_rows(path))
    assert [row.value["completion"] for row in rows] == ["```\nx\n```", "b"]
    assert rows[1].where.endswith("x.csv:6")


def test_rows_after_the_code_fence_are_not_lost_silently(tmp_path):
    with pytest.raises(DataError, match=r"x\.csv:5.*code fence"):
        read(tmp_path / "x.csv", b"```csv\nprompt,completion\na,b\n```\nc,d\n")
