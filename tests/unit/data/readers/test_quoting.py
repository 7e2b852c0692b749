"""Tables with quotes, tabs and line breaks in their cells are read back equal or refused, and never misread."""

import csv
import io
import random

import pandas as pd
import pytest

from lmray.data.readers.csv_files import find_sheet_rows
from lmray.data.readers.data_file import DataFile
from lmray.data.readers.files import read_rows
from lmray.errors import DataError

NAMES = ["prompt", "completion", "team"]
PIECES = ["word", "two words", "é", ",", '"', '"']
BREAKS = ["\t", "\n", "\r\n"]


def by_joining(table, delimiter="\t"):
    return "".join(delimiter.join(row) + "\n" for row in table)


def by_csv(table, delimiter="\t", **options):
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter, **options).writerows(table)
    return text.getvalue()


def by_csv_all_quoted(table):
    return by_csv(table, quoting=csv.QUOTE_ALL)


def by_pandas(table):
    return pd.DataFrame(table[1:], columns=table[0]).to_csv(sep="\t", index=False)


def read(path, text, **options):
    path.write_bytes(text.encode())
    return [list(row.value.values()) for row in read_rows(path, **options)]


def draw_table(seed, pieces):
    draw = random.Random(seed)
    names = NAMES[: draw.randint(2, 3)]
    share = draw.choice([0.1, 0.3, 1.0])

    def draw_cell():
        if draw.random() > share:
            return "plain"
        return (
            "".join(draw.choices(pieces, k=draw.randint(0, 2)))
            + "x"
            + "".join(draw.choices(pieces, k=draw.randint(0, 2)))
        )

    return [names, *([draw_cell() for _ in names] for _ in range(draw.randint(1, 12)))]


@pytest.mark.parametrize(
    ("write", "pieces", "quoting"),
    [
        (by_joining, PIECES, "none"),
        (by_csv, PIECES + BREAKS, "csv"),
        (by_csv_all_quoted, PIECES + BREAKS, "csv"),
        (by_pandas, PIECES + BREAKS, "csv"),
    ],
)
def test_a_table_is_read_back_equal_or_refused_with_the_setting_that_reads_it(tmp_path, write, pieces, quoting):
    num_refused = 0
    for seed in range(100):
        table = draw_table(seed, pieces)
        try:
            rows = read(tmp_path / "t.tsv", write(table))
        except DataError as error:
            assert f"`quoting: {quoting}`" in str(error.hint), seed
            num_refused += 1
            rows = read(tmp_path / "t.tsv", write(table), quoting=quoting)
        assert rows == table[1:], seed
    assert num_refused <= (10 if quoting == "none" else 1)


def test_joined_cells_with_tabs_and_line_breaks_are_not_misread(tmp_path):
    for seed in range(100):
        table = draw_table(seed, [*PIECES, "\t", "\n"])
        text = by_joining(table)
        try:
            rows = read(tmp_path / "t.tsv", text)
        except DataError:
            continue
        # Joining loses where a cell ends, so another table may have the same file. A tab at a line's end is dropped.
        same_files = (by_joining([table[0], *rows]), by_csv([table[0], *rows]))
        assert rows == table[1:] or text.split() in [file.split() for file in same_files], seed


def make_tickets():
    return [["text", "label"], *([f"Ticket {number}, please.", f"team{number % 3}"] for number in range(60))]


@pytest.mark.parametrize(("name", "delimiter"), [("t.tsv", "\t"), ("t.txt", "\t"), ("t.csv", "\t"), ("t.csv", "|")])
@pytest.mark.parametrize(
    "texts",
    [
        {5: '"Overdue, it says', 15: 'I need 27"'},
        {5: '"No signal" is all that it shows'},
        {1: '"Never closed'},
        {5: '"Quoted"', 50: 'A 27" monitor'},
    ],
)
def test_each_line_of_a_joined_file_is_a_row(tmp_path, name, delimiter, texts):
    table = make_tickets()
    for index, text in texts.items():
        table[index][0] = text
    assert read(tmp_path / name, by_joining(table, delimiter)) == table[1:]
    assert find_sheet_rows(DataFile(tmp_path / name, name), [60]) == {60: 60}


@pytest.mark.parametrize("texts", [{5: '"Quoted"'}, {5: '"Hello, you"'}, {5: '"Overdue', 6: 'I need 27"'}])
def test_two_readings_are_refused_at_their_line(tmp_path, texts):
    table = make_tickets()
    for index, text in texts.items():
        table[index][0] = text
    with pytest.raises(DataError, match=r"(?s)t\.tsv:6.*`quoting: none`.*`quoting: csv`"):
        read(tmp_path / "t.tsv", by_joining(table))
    assert read(tmp_path / "t.tsv", by_joining(table), quoting="none") == table[1:]
    assert read(tmp_path / "t.tsv", by_joining(table), quoting="csv") != table[1:]


@pytest.mark.parametrize("delimiter", ",;")
def test_two_stray_quotes_join_no_rows_of_a_csv_file(tmp_path, delimiter):
    table = [[text.replace(",", ""), label] for text, label in make_tickets()]
    table[5][0] = '"Overdue'
    table[15][0] = 'I need 27"'
    with pytest.raises(DataError, match=r"(?s)t\.csv:6.*`quoting: none`"):
        read(tmp_path / "t.csv", by_joining(table, delimiter))
    assert read(tmp_path / "t.csv", by_joining(table, delimiter), quoting="none") == table[1:]

    table = [NAMES[:2], [f"A table{delimiter} please", "Here:" + f"\n1{delimiter}2" * 9]]
    assert read(tmp_path / "t.csv", by_csv(table, delimiter)) == table[1:]


def test_excel_quotes_the_cells_that_have_a_comma(tmp_path):
    (tmp_path / "t.txt").write_bytes('Frage\tAntwort\r\n"Wo, bitte?"\tDort\r\nWann?\tJetzt\r\n'.encode("utf-16"))
    assert [row.value["Frage"] for row in read_rows(tmp_path / "t.txt")] == ["Wo, bitte?", "Wann?"]


def test_indented_code_in_a_quoted_cell_is_not_taken_for_rows(tmp_path):
    table = [NAMES[:2], ["Write it", "func f() {\n" + "\tx++\n" * 9 + "\t}"], ["Again", "a\nb"]]
    assert read(tmp_path / "t.tsv", by_pandas(table)) == table[1:]


@pytest.mark.parametrize("closing", ['I need 27" or more,team', 'I need 27",team,extra'])
def test_skipped_rows_are_counted_by_their_lines(tmp_path, closing):
    errors = []
    text = "text,label\n" + 'first,team\n"Overdue,team\n' + "lost,team\n" * 49 + closing + "\nlast,team\n"
    assert read(tmp_path / "t.csv", text, bad_row=errors.append) == [["first", "team"], ["last", "team"]]
    assert [int(error.where.rpartition(":")[2]) for error in errors] == list(range(3, 54))
