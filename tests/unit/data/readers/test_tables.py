"""The header of a table, and a workbook's cells as they are shown."""

from __future__ import annotations

import openpyxl
import pytest

from lmray.data.examples import read_examples
from lmray.data.guessing.guess import inspect_source
from lmray.data.mappings.columns import Columns
from lmray.data.prompts import read_prompts
from lmray.data.readers.data_file import DataFile
from lmray.data.readers.excel import open_sheet
from lmray.data.readers.files import read_rows
from lmray.data.spec import DataSource, DataSpec, PromptSource, PromptSpec
from lmray.errors import DataError
from lmray.generate.choices import guess_prompt_mapping

HEADER = ["Frage", "Antwort", "Team"]
BODY = [[f"Wo ist Paket {number}?", f"Im Lager {number}.", "Versand"] for number in range(3)]


def write_table(path, rows, change=lambda sheet: None):
    if path.suffix == ".csv":
        path.write_text("".join(";".join(map(str, row)) + "\r\n" for row in rows), encoding="utf-8")
        return path
    book = openpyxl.Workbook()
    for row in rows:
        book.worksheets[0].append(row)
    change(book.worksheets[0])
    book.save(path)
    return path


def read(path, **options):
    notes, errors = [], []
    rows = [row.value for row in read_rows(path, "t", note=notes.append, bad_row=errors.append, **options)]
    return rows, notes, errors


@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
@pytest.mark.parametrize(
    "above",
    [
        [["Hilfe"]],
        [["Hilfe", "", ""], ["", "", ""]],
        [["", "Hilfe", ""], ["Stand Januar, intern"], []],
        [["Hilfe"], ["Autorin:", "Ann"], ["Stand", "31.01.2025"]],
        [["Bereich", "Kunden"], []],
    ],
)
def test_the_header_is_found_below_titles_and_notes(tmp_path, suffix, above):
    rows, notes, errors = read(write_table(tmp_path / f"t{suffix}", [*above, HEADER, *BODY]))
    assert rows == [dict(zip(HEADER, row, strict=True)) for row in BODY] and not errors
    assert len(notes) == 1 and f"row {len(above) + 1} is the header" in notes[0]


@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
@pytest.mark.parametrize(
    ("rows", "first"),
    [
        ([["", "Frage"], ["0", "a"], ["1", "b"], ["2", "c"]], {"unnamed A": "0", "Frage": "a"}),
        ([["Frage", "Antwort"], [], ["a", "b"], ["c", "d"]], {"Frage": "a", "Antwort": "b"}),
        ([["Frage:", "Antwort:"], [], ["a", "b"], ["c", "d"]], {"Frage:": "a", "Antwort:": "b"}),
        (
            [["Frage", "Antwort", ""], ["a", "b", "x"], ["c", "d", "y"]],
            {"Frage": "a", "Antwort": "b", "unnamed C": "x"},
        ),
    ],
)
def test_in_doubt_the_first_row_is_the_header_and_no_column_is_lost(tmp_path, suffix, rows, first):
    found, notes, _ = read(write_table(tmp_path / f"t{suffix}", rows))
    assert found[0] == first and not notes


@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
def test_header_row_settles_a_doubt(tmp_path, suffix):
    path = write_table(tmp_path / f"t{suffix}", [["Kunde", "Intern", "Intern 2"], [], HEADER, *BODY])
    source = inspect_source(str(path), header_row=3).source
    examples = read_examples(DataSpec(train=(source,)))
    assert source.mapping.prompt == "Frage"
    assert [item.completion for item in examples.train] == [row[1] for row in BODY]
    assert examples.findings["unused_columns"] == {str(path): ["Team"]}
    with pytest.raises(DataError, match="header_row: 3"):
        read(path, header_row=2)


def test_header_row_of_a_file_without_one_is_refused(tmp_path):
    (path := tmp_path / "t.jsonl").write_text('{"text": "a"}\n')
    with pytest.raises(DataError, match="remove `header_row`"):
        read(path, header_row=1)


def test_cells_are_read_as_shown(tmp_path):
    def change(sheet):
        sheet["B2"].number_format = "0%"
        sheet["B3"].number_format = "00000"
        sheet.merge_cells("B5:B7")
        sheet.merge_cells("A6:A7")

    rows = [["q", "a"], ["tax", 0.19], ["code", 1067], ["lines", "a_x000D_\nb"], ["late", "shipping"], ["lost"], []]
    found = read(write_table(tmp_path / "t.xlsx", [*rows, ["open"]], change))[0]
    assert [row["a"] for row in found] == ["19%", "01067", "a\nb", "shipping", "shipping", ""]


def test_a_merged_title_and_a_row_of_group_names_are_not_the_header(tmp_path):
    def change(sheet):
        for cells in ("A1:C1", "A2:A3", "B2:C2"):
            sheet.merge_cells(cells)

    path = write_table(tmp_path / "t.xlsx", [["Hilfe"], ["Frage", "Ergebnis"], ["", *HEADER[1:]], *BODY], change)
    assert read(path)[0] == [dict(zip(HEADER, row, strict=True)) for row in BODY]


@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
def test_an_error_value_makes_a_bad_row_if_its_column_is_read(tmp_path, suffix):
    path = write_table(tmp_path / f"t{suffix}", [HEADER, ["a", "#N/A", "x"], ["b", "ok", "#REF!"], *BODY])
    source = DataSource(source=str(path), mapping=inspect_source(str(path)).source.mapping)
    with pytest.raises(DataError, match=r":2: column `Antwort` holds the error value #N/A"):
        read_examples(DataSpec(train=(source,)))
    examples = read_examples(DataSpec(train=(source,), bad_rows="skip"))
    assert [item.completion for item in examples.train] == ["ok", *(row[1] for row in BODY)]


@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
def test_prompts_need_only_their_own_columns_to_be_readable(tmp_path, suffix):
    def hide_ids(sheet):
        sheet.column_dimensions["A"].hidden = True

    rows = [["Nr", "Frage", "Antwort", "Team", "Team"], ["007", "Wo?", "#N/A", "x", "y"], ["008", "Wann?"]]
    path = write_table(tmp_path / f"t{suffix}", rows, hide_ids)
    trained = Columns(prompt="Frage", completion="Antwort")
    assert guess_prompt_mapping(PromptSource(source=str(path)), [trained], option="") == trained

    def ask(mapping):
        return read_prompts(PromptSpec(sources=(PromptSource(source=str(path), mapping=mapping),), id="Nr"))

    assert [(row.id, row.prompt.messages[0]["content"]) for row in ask(trained)] == [("007", "Wo?"), ("008", "Wann?")]
    with pytest.raises(DataError, match=r":2: column `Antwort` holds the error value #N/A"):
        ask(Columns(prompt="Frage", system="Antwort"))
    with pytest.raises(DataError, match=r":1: the header names a column twice: Team"):
        ask(Columns(prompt=("Frage", "Team")))


def test_cells_that_have_only_a_format_are_not_read(tmp_path):
    def fill(sheet):
        for place in ("B2", "XFD1", "XFD2", "A5000"):
            sheet[place].number_format = "0%"

    path = write_table(tmp_path / "t.xlsx", [HEADER, ["a", None, "c"]], fill)
    with open_sheet(DataFile(path, "t")) as sheet:
        assert list(sheet.read_values()) == [HEADER, ["a", "", "c"]]


def test_hidden_rows_and_columns_are_named(tmp_path):
    def hide(sheet):
        sheet.row_dimensions[3].hidden = True
        sheet.column_dimensions["C"].hidden = True

    rows, notes, _ = read(path := write_table(tmp_path / "t.xlsx", [HEADER, *BODY], hide))
    assert [[*row.values()] for row in rows] == [BODY[0][:2], BODY[2][:2]]
    assert "hidden column `Team`" in str(notes) and "hidden row 3" in str(notes)
    assert read(path, columns=("Team",))[0][0]["Team"] == "Versand"


def test_a_remark_beside_a_single_column_is_no_header(tmp_path):
    rows, notes, _ = read(write_table(tmp_path / "t.xlsx", [["Frage"], ["a"], ["b", "unklar"], ["c"], ["d"]]))
    assert [row["Frage"] for row in rows] == [*"abcd"] and not notes
