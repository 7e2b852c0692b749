"""Reads JSON lines, an array, concatenated multi-line objects, or one object that holds a table.

JSON lines are streamed; the other forms are loaded at once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

from lmray.data.base import DataRow
from lmray.data.limits import MAX_DEPTH, check_depth
from lmray.data.readers.blocks import RowBlock, iter_batches, parse_pieces
from lmray.data.readers.data_file import DataFile
from lmray.data.readers.encodings import BLANK, check_decoded, iter_text
from lmray.errors import DataError

_DECODER = json.JSONDecoder(parse_constant=lambda name: None if name == "NaN" else float(name))
"""pandas writes missing values as `NaN`."""
_FENCE_LINE = re.compile(r"^ *(`{3,}|~{3,})[\w =.-]*\r?$", re.MULTILINE)
"""Matches a line of a Markdown code fence. No line of JSON looks like that, so dropping it loses nothing."""
_SPACE = re.compile(r"\s*")
PANDAS_HINT = 'pandas writes rows with `to_json(path, orient="records", lines=True)`'
_CELL_KEYS = {"role", "from", "content", "value", "text", "type"}
"""Keys that mark an object as a cell of one row rather than a column of a table."""
_CALL_COLUMNS = ("request", "proxy_server_request", "body", "response")
BLOCK_LINES = 250
BLOCK_BYTES = 2**16


@dataclass(frozen=True)
class JsonLines:
    """A `RowBlock` of numbered lines of the file `name`."""

    name: str
    lines: list[tuple[int, str]]

    @property
    def num_bytes(self) -> int:
        return sum(len(line) for _, line in self.lines)

    def __len__(self) -> int:
        return len(self.lines)

    def select(self, index: int) -> JsonLines:
        return replace(self, lines=[self.lines[index]])

    def parse(self, bad_row: Callable[[DataError], None]) -> Iterator[DataRow]:
        return _parse_lines(DataFile(Path(self.name), self.name, bad_row=bad_row), self.lines, is_single_line=False)


def read_json_rows(file: DataFile) -> Iterator[DataRow]:
    """Yields the rows of `file`, located by line for JSON lines and by position otherwise."""
    return parse_pieces(read_json_pieces(file), file.bad_row)


def read_json_pieces(file: DataFile) -> Iterator[DataRow | RowBlock]:
    """Like `read_json_rows`, but JSON lines stay unparsed."""
    stripped = (line.strip(BLANK) for line in iter_text(file.path, file.name, file.encoding))
    filled = (line for line in stripped if line and not _FENCE_LINE.match(line))
    first, second, *_ = [*islice(filled, 2), "", ""]
    if first.startswith("["):
        yield from _number_rows(file, _parse(_read_unfenced(file), f"{file.name}:1"))
    elif second and _is_multiline(file, first):
        yield from _read_objects(file)
    else:
        lines = (line for line in file.iter_numbered_lines() if line[1][0] == "{" or not _FENCE_LINE.match(line[1]))
        yield from _split_lines(file, lines) if second else _parse_lines(file, lines, is_single_line=True)


def _read_unfenced(file: DataFile) -> str:
    """The whole text, in which the lines of a code fence are blank."""
    text = file.read_all()
    return _FENCE_LINE.sub("", text) if "```" in text or "~~~" in text else text


def _split_lines(file: DataFile, lines: Iterable[tuple[int, str]]) -> Iterator[JsonLines]:
    for batch in iter_batches(lines, lambda line: (1, len(line[1])), max_rows=BLOCK_LINES, max_bytes=BLOCK_BYTES):
        yield JsonLines(file.name, batch)


def _is_multiline(file: DataFile, first: str) -> bool:
    """True if the object that starts on the line `first` continues on later lines."""
    if file.kind != ".json" or not first.startswith("{"):
        return first == "{"
    try:
        json.loads(first)
    except (ValueError, RecursionError) as error:
        return isinstance(error, ValueError)
    return False


def _parse_lines(file: DataFile, lines: Iterable[tuple[int, str]], *, is_single_line: bool) -> Iterator[DataRow]:
    """Parses JSON lines. A file's only line may hold a table, and any line may hold LMFlow instances."""
    name = file.name
    for number, line in lines:
        if not line.strip(BLANK):
            continue
        where = f"{name}:{number}"
        try:
            may_be_deep = line.count("[") + line.count("{") > MAX_DEPTH
            row = _make_row(where, _parse(check_decoded(line, name, number), where), may_be_deep=may_be_deep)
            is_table = is_single_line or (len(row.value) == 2 and is_lmflow(row.value))
            rows = extract_rows(row.value, file, name if is_single_line else where) if is_table else None
        except DataError as error:
            file.bad_row(error)
            continue
        if rows is None:
            yield row
        elif is_single_line:
            yield from _number_rows(file, rows)
        else:
            yield from (DataRow(where, value) for value in rows)


def _read_objects(file: DataFile) -> Iterator[DataRow]:
    """Reads concatenated objects of any number of lines, or a single object that holds a table."""
    text = _read_unfenced(file)
    values = []
    offset = _skip_whitespace(text, 0)
    while offset < len(text):
        try:
            value, offset = _DECODER.raw_decode(text, offset)
        except (ValueError, RecursionError) as error:
            raise _make_malformed_error(f"{file.name}:1", error) from None
        values.append(value)
        offset = _skip_whitespace(text, offset)
    first = values[0]
    rows = extract_rows(first, file, file.name) if len(values) == 1 else values
    if rows is None and not file.count_known(first) and not _is_logged_call(first):
        found = f"is one JSON object with {', '.join(first) or 'no keys'}"
        hint = "write the rows as an array, or one object per line"
        raise DataError(file.name, found, allowed="an array, JSON lines, or {type, instances}", hint=hint)
    yield from _number_rows(file, values if rows is None else rows)


def _skip_whitespace(text: str, offset: int) -> int:
    return _SPACE.match(text, offset).end()  # type: ignore[union-attr]


def _number_rows(file: DataFile, values: Iterable[Any]) -> Iterator[DataRow]:
    for number, value in enumerate(values, start=1):
        try:
            row = _make_row(f"{file.name}:{number}", value)
        except DataError as error:
            file.bad_row(error)
        else:
            yield row


def _parse(text: str, where: str) -> Any:
    try:
        return _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        if text.rstrip().endswith("},"):  # a line copied from an array
            return _parse(text.rstrip()[:-1], where)
        raise _make_malformed_error(where, error) from None


def _make_malformed_error(where: str, error: Exception) -> DataError:
    hint = "each line of a .jsonl file is one JSON object; a .json file may be one array"
    return DataError(where, f"malformed JSON: {error}", hint=hint)


def _make_row(where: str, value: object, *, may_be_deep: bool = True) -> DataRow:
    if not isinstance(value, dict):
        hint = PANDAS_HINT if isinstance(value, list) else None
        raise DataError(where, f"a row is a {type(value).__name__}", allowed="a JSON object with columns", hint=hint)
    if may_be_deep:
        check_depth(value, where)
    return DataRow(where, value)


def extract_rows(value: dict[str, Any], file: DataFile, where: str) -> Iterable[Any] | None:
    """The rows in `value`; None if it is itself a row."""
    if is_lmflow(value):
        return _read_instances(value, where)
    if _is_logged_call(value):
        return None
    data = value.get("data") or []
    columns = value.get("columns")
    parts = list(value.values())
    if _is_list_of(list, data) and isinstance(columns, list):  # orient="split"
        return [dict(zip(map(str, columns), row, strict=False)) for row in data]
    if _is_list_of(dict, data) and not {"role", "from"} & data[0].keys():  # orient="table"
        return data
    if _is_list_of(dict, parts):
        return parts if _are_rows(value, file) else _read_columns(value)
    sizes = {0 if _is_list_of(dict, part) else len(part) for part in parts} if _is_list_of(list, parts) else {0}
    if len(sizes) == 1 and any(sizes):  # columns of cells, not one row with a list of turns
        return [dict(zip(value, row, strict=True)) for row in zip(*parts, strict=True)]
    return None


def _is_logged_call(value: dict[str, Any]) -> bool:
    """Gateways may write a file for each call."""
    parts = [part for name, part in value.items() if name.casefold() in _CALL_COLUMNS and isinstance(part, dict)]
    return any(part.keys() & {"model", "messages", "choices"} for part in parts)


def is_lmflow(value: dict[str, Any]) -> bool:
    return "instances" in value and "type" in value


def _read_instances(value: dict[str, Any], where: str) -> list[Any]:
    """LMFlow's instances, each tagged with the file's type."""
    instances = value["instances"]
    if not isinstance(instances, list):
        found = f"is one JSON object with {', '.join(value)}"
        hint = "write the rows as an array, or one object per line"
        raise DataError(where, found, allowed="an array, JSON lines, or {type, instances}", hint=hint)
    return [{**item, "type": value["type"]} if isinstance(item, dict) else item for item in instances]


def _is_list_of(kind: type, values: object) -> bool:
    return isinstance(values, list) and bool(values) and all(isinstance(item, kind) for item in values)


def _are_rows(value: dict[str, Any], file: DataFile) -> bool:
    """True if `value` maps row labels to rows (orient="index") rather than names to columns."""
    outer = file.count_known(list(value))
    inner = file.count_known(list(next(iter(value.values()))))
    return not outer and (inner > 1 or all(label.isdigit() for label in value))


def _read_columns(value: dict[str, dict[str, Any]]) -> list[dict[str, Any]] | None:
    """pandas' default layout: column name -> row label -> cell."""
    labels = dict.fromkeys(label for column in value.values() for label in column)
    if _CELL_KEYS & labels.keys():
        return None
    return [{name: column.get(label) for name, column in value.items()} for label in labels]
