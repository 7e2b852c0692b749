"""A table of new rows: its prompts, and the table again with answers."""

import csv
import io
import json
import re
import zipfile
from datetime import datetime

import openpyxl
import pytest
from openpyxl.chart import BarChart, Reference
from openpyxl.styles import PatternFill
from openpyxl.worksheet.table import Table

from lmray.teams.console import sheet
from lmray.teams.console.preview import preview_file

SHEET = "xl/worksheets/sheet1.xml"
ROWS = "Answer,text,zip\nold,=HYPERLINK(1),00123\nold,,7\n"
ANSWERS = {"Answer": ["=1+1", "bell\x07"]}


def process(tmp_path, content=ROWS, name="new.csv", **task):
    (tmp_path / name).write_text(content)
    return sheet.process_file(tmp_path / name, name, {}, **task)


def answer(path, suffix, answers):
    target = path.with_name(f"answered{suffix}")
    options = {"roles": {"prompt": "Ticket"}, "added": {"Answer": answers}, "target": str(target)}
    assert sheet.process_file(path, path.name, {}, **options) == {}
    return target


def read_prompts(path, column):
    prompts = sheet.process_file(path, path.name, {}, roles={"prompt": column})["prompts"]
    return [prompt.get("problem") or prompt["messages"][0]["content"] for prompt in prompts]


def read_parts(path):
    with zipfile.ZipFile(path) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def edit_sheet(path, change):
    parts = read_parts(path)
    parts[SHEET] = change(parts[SHEET])
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in parts.items():
            archive.writestr(name, content)


@pytest.fixture
def workbook(tmp_path):
    book = openpyxl.Workbook()
    tickets = book.active
    tickets.append(["Id", "Ticket", "Cost", "Cost", None, "Opened"])
    tickets.append([7, "slow wifi", -9.167, "=C2*2", "007", datetime(2027, 1, 2, 3, 4)])
    tickets.append([8, "filtered out", 1, 2])
    tickets.append([])
    tickets.append([12345678901234, "no sound", "#N/A", True, "-1,50"])
    tickets["A2"].number_format = "00000"
    tickets["C2"].number_format = "0.0"
    tickets["F2"].number_format = "yyyy"
    tickets.row_dimensions[3].hidden = True
    tickets.column_dimensions["A"].hidden = True
    tickets.column_dimensions.group("F", "XFD", hidden=True)
    for place in ("G2", "XFD2", "A900"):
        tickets[place].fill = PatternFill("solid", fgColor="FFFF00")
    tickets.auto_filter.ref = "A1:F5"
    chart = BarChart()
    chart.add_data(Reference(tickets, range_string="Sheet!C2:C3"))
    tickets.add_chart(chart)
    book.create_sheet("Rates").sheet_state = "hidden"
    book.save(path := tmp_path / "new.xlsx")
    edit_sheet(path, lambda xml: re.sub(rb"</f><v ?(/>|></v>)", b"</f><v>-18.334000000000003</v>", xml))
    return path


@pytest.mark.parametrize("data_only", [False, True])
def test_a_workbook_comes_back_with_one_more_column(workbook, data_only):
    assert read_prompts(workbook, "Ticket") == ["slow wifi", "no sound"]
    answered = answer(workbook, ".xlsx", ["=1+1", " 007"])
    assert read_parts(answered) | {SHEET: b""} == read_parts(workbook) | {SHEET: b""}

    before, after = (openpyxl.load_workbook(path, data_only=data_only).active for path in (workbook, answered))
    assert after["D2"].value == (-18.334000000000003 if data_only else "=C2*2")
    for own, copy in zip(before["A1:F5"], after["A1:F5"], strict=True):
        assert [(cell.value, cell.data_type, cell.style_id) for cell in own] == [
            (cell.value, cell.data_type, cell.style_id) for cell in copy
        ]
    assert [cell.value for (cell,) in after["G1:G5"]] == ["Answer", "=1+1", None, None, " 007"]
    assert after["G2"].data_type == "s" and after["G2"].fill.fgColor.rgb.endswith("FFFF00")
    hidden = [(columns.min, columns.max) for columns in after.column_dimensions.values() if columns.hidden]
    assert hidden == [(1, 1), (6, 6), (8, 16384)] and after.row_dimensions[3].hidden
    assert after.auto_filter.ref == "A1:G5" and after["A900"].fill.fgColor.rgb.endswith("FFFF00")


def test_a_workbook_as_csv_has_its_hidden_cells_and_no_rounded_number(workbook):
    assert answer(workbook, ".csv", ["a", "b"]).read_text("utf-8-sig").splitlines() == [
        "Id,Ticket,Cost,Cost,,Opened,Answer",
        "00007,slow wifi,-9.167,-18.334000000000003,007,2027-01-02 03:04:00,a",
        "8,filtered out,1,2,,,",
        ",,,,,,",
        '12345678901234,no sound,#N/A,TRUE,"-1,50",,b',
    ]


@pytest.mark.parametrize("change", [bytes, lambda xml: re.sub(rb'(<c|<row) r="\w+"', rb"\1", xml)])
def test_answers_join_a_formatted_table_and_replace_no_formula(tmp_path, change):
    book = openpyxl.Workbook()
    for row in (["Ticket", "answer"], ["slow wifi", "x"], ["no sound", "=A3"]):
        book.active.append(row)
    book.active.add_table(Table(displayName="Tickets", ref="A1:B3"))
    book.save(path := tmp_path / "new.xlsx")
    edit_sheet(path, change)

    answered = answer(path, ".xlsx", ["a_x0041_", "b"])
    assert read_prompts(answered, "Answer 2") == ["a_x0041_", "b"]
    after = openpyxl.load_workbook(answered).active
    table = after.tables["Tickets"]
    assert table.ref == table.autoFilter.ref == "A1:C3" and table.column_names == ["Ticket", "answer", "Answer 2"]
    assert after["B3"].value == "=A3"


def test_csv_keeps_its_lines(tmp_path):
    lines = ["Export", "", "Id;Ticket;Sum;Sum;", '"007";"two', 'lines";-1,50;#N/A;x', "", "8;Größe", "9;a;b;c;d;e"]
    (path := tmp_path / "new.csv").write_bytes("\r\n".join(lines).encode())
    assert read_prompts(path, "Ticket")[:2] == ["two\r\nlines", "Größe"]
    assert "has 6 fields" in read_prompts(path, "Ticket")[2]
    assert "twice" in read_prompts(path, "Sum")[0]

    ends = ["", "", ";;Answer", "", ';;"a;""b"""', "", ";;;;;'=1", ";"]
    expected = "\r\n".join(line + end for line, end in zip(lines, ends, strict=True))
    assert answer(path, ".csv", ['a;"b"', "=1", ""]).read_bytes().decode("utf-8-sig") == expected


@pytest.mark.parametrize(("text", "quoting"), [('a, "b"', csv.QUOTE_NONE), ('"a"\tb\nc', csv.QUOTE_MINIMAL)])
def test_a_joined_tsv_stays_joined_unless_an_answer_needs_quotes(tmp_path, text, quoting):
    rows = [["Ticket", "Id"], ['"Hi" she said', "1"], ['a 5" disk', "2"]]
    (path := tmp_path / "new.tsv").write_text("".join("\t".join(row) + "\n" for row in rows))
    content = io.StringIO(answer(path, ".csv", [text, "d"]).read_text("utf-8-sig"))
    expected = [[*row, added] for row, added in zip(rows, ["Answer", text, "d"], strict=True)]
    assert list(csv.reader(content, delimiter="\t", quoting=quoting)) == expected


def test_a_file_without_a_header_gets_none(tmp_path):
    (path := tmp_path / "new.tsv").write_text("The wifi is slow\turgent\nThere is no sound\turgent\n")
    lines = answer(path, ".csv", ["a", "b"]).read_text("utf-8-sig").splitlines()
    assert lines == ["The wifi is slow\turgent\ta", "There is no sound\turgent\tb"]


def test_rows_behind_a_stray_quote_are_no_input(tmp_path):
    (path := tmp_path / "new.csv").write_text('id,text,team\n1,"slow,a\n2,loud"\n')
    assert "has 2 fields" in read_prompts(path, "text")[0]


def test_json_values_keep_their_digits_and_their_text_stays_text(tmp_path):
    row = {"text": "=A1", "id": -(2**63), "share": 0.1 + 0.2}
    (path := tmp_path / "new.jsonl").write_text(json.dumps(row))
    cells = openpyxl.load_workbook(answer(path, ".xlsx", ["a"]), data_only=True).active[2]
    assert [cell.value for cell in cells] == ["=A1", str(row["id"]), row["share"], "a"]
    assert answer(path, ".csv", ["a"]).read_text().splitlines()[1] == f"'=A1,{row['id']},{row['share']},a"


def test_an_error_value_concerns_only_its_own_row_and_column(tmp_path):
    (path := tmp_path / "new.csv").write_text("text,completion\nslow wifi,#N/A\n#REF!,x\n")
    assert read_prompts(path, "text") == ["slow wifi", "column `text` holds the error value #REF!"]
    assert preview_file(path, "new.csv", keeps_bad_cells=True)["num_rows"] == 2


def test_a_row_without_an_input_keeps_its_place(tmp_path):
    first, second = process(tmp_path, roles={"prompt": "text", "system": "Answer"})["prompts"]
    assert [turn["content"] for turn in first["messages"]] == ["old", "=HYPERLINK(1)"]
    assert second.keys() == {"problem"}


def test_cells_stay_text_and_no_column_is_replaced(tmp_path):
    for name in ("out.xlsx", "out.csv"):
        assert process(tmp_path, added=ANSWERS, target=tmp_path / name) == {}
    head, first, second = openpyxl.load_workbook(tmp_path / "out.xlsx").active
    assert [cell.value for cell in head] == ["Answer", "text", "zip", "Answer 2"]
    assert [(cell.value, cell.data_type) for cell in first[1:]] == [
        ("=HYPERLINK(1)", "s"),
        ("00123", "s"),
        ("=1+1", "s"),
    ]
    assert second[-1].value == "bell\ufffd"
    rows = list(csv.reader((tmp_path / "out.csv").read_text(encoding="utf-8-sig").splitlines()))
    assert rows[1] == ["old", "=HYPERLINK(1)", "00123", "'=1+1"]


def test_no_row_is_left_out_in_silence(tmp_path, monkeypatch):
    assert (
        "new.jsonl:2"
        in process(tmp_path, '{"a": "b"}\n{"a"\n{"a": "c"}\n', "new.jsonl", roles={"prompt": "a"})["error"]
    )
    monkeypatch.setattr(sheet, "MAX_ROWS", 1)
    assert "more than 1 rows" in process(tmp_path, roles={"prompt": "text"})["error"]
