"""Adds columns of text to a sheet of a workbook, and leaves all else in the file as it is.

The sheet's XML is edited, because a workbook that openpyxl has loaded and saved lacks the values of its formulas, the
last digit of its numbers, and its drawings. Rows and columns count from 1.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any
from zipfile import ZIP_DEFLATED, ZipFile

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]
from openpyxl.packaging.relationship import get_dependents, get_rels_path
from openpyxl.utils import coordinate_to_tuple, get_column_letter
from openpyxl.worksheet.cell_range import CellRange
from openpyxl.xml.constants import REL_NS, SHEET_MAIN_NS, XML_NS

from lmray.data.readers.excel import MAX_COLUMNS
from lmray.errors import DataError

MAX_CELL_CHARS = 32_767
NOT_IN_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_ESCAPED = re.compile(rf"{NOT_IN_XML.pattern}|_(?=x[0-9A-Fa-f]{{4}}_)")
_NS = f"{{{SHEET_MAIN_NS}}}"
_PREFIXES = {"s": SHEET_MAIN_NS}
_HAS_CONTENT = "s:f or s:is or s:v/text()"
_ROW_END = re.compile(rb"</(?:\w+:)?row>")
_CUT = b"<?lmray empty-rows?>"

Element = Any


def escape_text(text: str, row: int) -> str:
    """`text` as a workbook stores it. Raises DataError if it is too long for a cell."""
    if len(text) > MAX_CELL_CHARS:
        found = f"has a cell of {len(text)} characters"
        raise DataError(f"row {row}", found, allowed=f"{MAX_CELL_CHARS} in a workbook", hint="download CSV")
    return _ESCAPED.sub(lambda match: f"_x{ord(match[0]):04X}_", text)


def add_columns(source: Path, part: str, added: Mapping[int, Sequence[str]], target: Path) -> None:
    """Copies the workbook `source` to `target`, with more cells in the sheet whose XML is `part`. `added` has them by
    row, and its first row is the header."""
    header_row = min(added)
    names = added[header_row]
    with ZipFile(source) as archive:
        xml, empty_rows = _cut_empty_rows(archive.read(part))
        sheet = _parse(xml)
        rows = dict(_number_rows(sheet))
        first = _find_last_column(sheet, rows, header_row) + 1
        last = first + len(names) - 1
        if last > MAX_COLUMNS:
            raise DataError("the sheet", "has no free column right of its cells", hint="download CSV")

        for number, texts in added.items():
            for column, text in enumerate(texts, start=first):
                _write_cell(rows[number], number, column, text)
        _show_columns(sheet, first, last)
        for dimension in sheet.findall(f"{_NS}dimension"):
            used = CellRange(min_col=1, min_row=1, max_col=last, max_row=max(added))
            dimension.set("ref", used.union(CellRange(dimension.get("ref"))).coord)

        # A filter or a table that ended before the answers would sort the rows away from their answers.
        changed = {}
        _widen(sheet.find(f"{_NS}autoFilter"), header_row, first, last)
        for name in _list_tables(archive, part):
            table = _parse(archive.read(name))
            if table.get("tableType", "worksheet") == "worksheet" and _widen(table, header_row, first, last):
                _widen(table.find(f"{_NS}autoFilter"), header_row, first, last)
                _name_table_columns(table, names)
                changed[name] = _serialize(table)
        changed[part] = _serialize(sheet).replace(_CUT, empty_rows, 1)

        with ZipFile(target, "w", ZIP_DEFLATED) as copy:
            for name in archive.namelist():
                copy.writestr(name, changed.get(name) or archive.read(name))


def _cut_empty_rows(xml: bytes) -> tuple[bytes, bytes]:
    """Returns the XML with a mark in place of the rows below the last cell with content, and those rows. A sheet that
    is formatted down to its end has a million of them, which would take gigabytes as a tree."""
    end = xml.rfind(b"</", 0, max(xml.rfind(b"sheetData>"), 0))
    last_content = max(xml.rfind(text, 0, max(end, 0)) for text in (b"v>", b"is>", b"f>", b"<f ", b":f "))
    row_end = _ROW_END.search(xml, last_content, end)
    if row_end is None:
        return xml, b""
    return xml[: row_end.end()] + _CUT + xml[end:], xml[row_end.end() : end]


def _parse(xml: bytes) -> Element:
    return etree.fromstring(xml, etree.XMLParser(resolve_entities=False))


def _serialize(root: Element) -> bytes:
    return etree.tostring(root, encoding="UTF-8", standalone=True)


def _number_rows(sheet: Element) -> Iterator[tuple[int, Element]]:
    number = 0
    for row in sheet.iterfind(f"{_NS}sheetData/{_NS}row"):
        number = int(float(row.get("r", number + 1)))
        yield number, row


def _number_cells(row: Element) -> Iterator[tuple[int, Element]]:
    column = 0
    for cell in row.iterfind(f"{_NS}c"):
        place = cell.get("r")
        column = coordinate_to_tuple(place)[1] if place else column + 1
        yield column, cell


def _find_last_column(sheet: Element, rows: Mapping[int, Element], header_row: int) -> int:
    """The last column that has a value, a formula or a merged cell, in the header or below it."""
    find_last_filled = etree.XPath(f"s:c[{_HAS_CONTENT}][last()]", namespaces=_PREFIXES)
    last = 0
    for number, row in rows.items():
        if number >= header_row and (filled := find_last_filled(row)):
            last = max(last, next(column for column, cell in _number_cells(row) if cell is filled[0]))
    for merged in sheet.iterfind(f"{_NS}mergeCells/{_NS}mergeCell"):
        cells = CellRange(merged.get("ref"))
        if cells.max_row >= header_row:
            last = max(last, cells.max_col)
    return last


def _write_cell(row: Element, number: int, column: int, text: str) -> None:
    """Writes `text` as a string, which is never taken for a formula. An empty cell in its place keeps its format."""
    if not text:
        return
    cell = row.makeelement(f"{_NS}c", r=f"{get_column_letter(column)}{number}", t="inlineStr")
    content = etree.SubElement(etree.SubElement(cell, f"{_NS}is"), f"{_NS}t", {f"{{{XML_NS}}}space": "preserve"})
    content.text = escape_text(text, number)
    row.attrib.pop("spans", None)  # an optional hint of the row's width

    index = 0
    for other_column, other in _number_cells(row):
        if other_column == column:
            cell.set("s", other.get("s", "0"))
            row.remove(other)
        if other_column >= column:
            break
        index += 1
    row.insert(index, cell)


def _show_columns(sheet: Element, first: int, last: int) -> None:
    """Takes the columns from `first` to `last` out of any range of hidden columns."""
    for columns in sheet.findall(f"{_NS}cols/{_NS}col"):
        start = int(columns.get("min"))
        end = int(columns.get("max"))
        if columns.get("hidden") not in ("1", "true") or end < first or start > last:
            continue
        if start < first:
            columns.addprevious(deepcopy(columns))
            columns.getprevious().set("max", str(first - 1))
        if end > last:
            columns.addnext(deepcopy(columns))
            columns.getnext().set("min", str(last + 1))
        columns.attrib.clear()
        columns.attrib.update({"min": str(max(start, first)), "max": str(min(end, last)), "width": "20"})


def _list_tables(archive: ZipFile, part: str) -> list[str]:
    """The parts with the ranges of the sheet that are formatted as tables."""
    relations = get_rels_path(part)
    if relations not in archive.namelist():
        return []
    return [table.target for table in get_dependents(archive, relations).find(f"{REL_NS}/table")]


def _widen(element: Element | None, header_row: int, first: int, last: int) -> bool:
    """Extends the range of `element` to column `last`, if it begins in the header and ends just before `first`."""
    if element is None or not element.get("ref"):
        return False
    cells = CellRange(element.get("ref"))
    if cells.min_row != header_row or cells.max_col != first - 1:
        return False
    cells.max_col = last
    element.set("ref", cells.coord)
    return True


def _name_table_columns(table: Element, names: Sequence[str]) -> None:
    columns = table.find(f"{_NS}tableColumns")
    next_id = max(int(column.get("id")) for column in columns) + 1
    for id, name in enumerate(names, start=next_id):
        etree.SubElement(columns, f"{_NS}tableColumn", id=str(id), name=escape_text(name, 1))
    columns.set("count", str(len(columns)))
