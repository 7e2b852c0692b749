"""Rows out of JSON: an object a line, an array, objects that take several lines each, or one that holds a whole table.

Lines are read one by one; anything else is in memory as a whole.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

from lmray.data.base import Row
from lmray.data.limits import MAX_DEPTH, check_depth, read_lines
from lmray.data.readers.data_file import DataFile
from lmray.data.readers.encodings import BLANK, decoded, utf8
from lmray.data.readers.json_tables import is_lmflow, table_rows
from lmray.errors import DataError

_DECODER = json.JSONDecoder(parse_constant=lambda name: None if name == "NaN" else float(name))
"""`NaN` is how pandas writes that there is nothing."""
_SPACE = re.compile(r"\s*")
RECORDS = 'pandas writes rows with `to_json(path, orient="records", lines=True)`'


def json_rows(file: DataFile) -> Iterator[Row]:
    """The rows of `file`, each with its line, or with its number where they are no lines."""
    first, second, *_ = [*file.first_lines(2), b"", b""]
    if first.startswith(b"["):
        yield from _numbered(file, _json(decoded(file.read_whole(), file.name), f"{file.name}:1"))
    elif second and _is_spread(file, first):
        yield from _objects(file)
    else:
        yield from _lines(file, alone=not second)


def _is_spread(file: DataFile, first: bytes) -> bool:
    """Whether the object that begins in the line `first` goes on in the next ones."""
    if file.kind != ".json" or not first.startswith(b"{"):
        return first == b"{"
    try:
        json.loads(first)
    except ValueError:
        return True
    except RecursionError:
        return False
    return False


def _lines(file: DataFile, *, alone: bool) -> Iterator[Row]:
    """An object a line; one that is `alone` may hold a whole table, and any may be LMFlow's with instances in it."""
    name = file.name
    with file.open() as opened:
        for number, line in read_lines(opened, name):
            if not line.strip(BLANK):
                continue
            where = f"{name}:{number}"
            try:
                row = _row(
                    where, _json(utf8(line, where), where), may_be_deep=line.count(b"[") + line.count(b"{") > MAX_DEPTH
                )
                is_table = alone or (len(row.value) == 2 and is_lmflow(row.value))
                rows = table_rows(row.value, file, name if alone else where) if is_table else None
            except DataError as error:
                file.bad_row(error)
                continue
            if rows is None:
                yield row
            elif alone:
                yield from _numbered(file, rows)
            else:
                yield from (Row(where, value) for value in rows)


def _objects(file: DataFile) -> Iterator[Row]:
    """Objects one after the other, however many lines each takes; or one that holds a table."""
    text = decoded(file.read_whole(), file.name)
    values, place = [], _next(text, 0)
    while place < len(text):
        try:
            value, place = _DECODER.raw_decode(text, place)
        except (ValueError, RecursionError) as error:
            raise _malformed(f"{file.name}:1", error) from None
        values.append(value)
        place = _next(text, place)
    first = values[0]
    rows = table_rows(first, file, file.name) if len(values) == 1 else values
    if rows is None and not file.names(first):
        found = f"is one JSON object with {', '.join(first) or 'nothing in it'}"
        hint = "write the rows as an array, or one object a line"
        raise DataError(file.name, found, allowed="an array, JSON lines, or {type, instances}", hint=hint)
    yield from _numbered(file, values if rows is None else rows)


def _next(text: str, place: int) -> int:
    return _SPACE.match(text, place).end()  # type: ignore[union-attr]


def _numbered(file: DataFile, values: Iterable[Any]) -> Iterator[Row]:
    for number, value in enumerate(values, start=1):
        try:
            row = _row(f"{file.name}:{number}", value)
        except DataError as error:
            file.bad_row(error)
        else:
            yield row


def _json(text: str, where: str) -> Any:
    try:
        return _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        if text.rstrip().endswith("},"):  # a line cut out of an array
            return _json(text.rstrip()[:-1], where)
        raise _malformed(where, error) from None


def _malformed(where: str, error: Exception) -> DataError:
    hint = "each line of a .jsonl file is one JSON object; a .json file may be one array"
    return DataError(where, f"malformed JSON: {error}", hint=hint)


def _row(where: str, value: Any, *, may_be_deep: bool = True) -> Row:
    if not isinstance(value, dict):
        hint = RECORDS if isinstance(value, list) else None
        raise DataError(where, f"a row is a {type(value).__name__}", allowed="a JSON object with columns", hint=hint)
    if may_be_deep:
        check_depth(value, where)
    return Row(where, value)
