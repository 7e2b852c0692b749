"""Reads a file's columns, first rows and likely column roles.

Runs in a child process of the gateway, because an uploaded file may take any amount of time and memory to parse.
"""

from __future__ import annotations

import json
import resource
import warnings
from collections.abc import Sequence
from contextlib import closing
from importlib import import_module
from itertools import islice
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from lmray.data.base import DataRow, Mapping
from lmray.data.guessing.guess import find_example, find_roles, guess_table, take_sample
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.text import Text
from lmray.data.readers.files import read_rows
from lmray.errors import DataError

NUM_ROWS = 8
MAX_COLUMNS = 200
MAX_CELL_CHARS = 400
MAX_COUNTED_ROWS = 20_000
MAX_MEMORY_BYTES = 4 * 2**30
ROLES = {
    "prompt": "prompt",
    "instruction": "prompt",
    "choices": "prompt",
    "input": "context",
    "completion": "completion",
    "output": "completion",
    "system": "system",
}
"""The console's role for each field of a mapping."""


def preview_file(path: Path, name: str, sheet: str | None = None, **options: Any) -> dict[str, Any]:
    """`columns`, `rows` of text, `num_rows` (a lower bound unless `is_counted`), `sheets`, the detected `format`,
    the `guess` of each role's column, whether a row `has_choices`, a `doubt` and a `warning` about the guess, an
    `example` as turns, and `notes` on what is not read; or `error` and `sheets`. `name` stands for the file in
    messages; `options` are those of `read_rows`."""
    errors: list[DataError] = []
    sheets: list[str] = []
    notes: list[str] = []
    options |= {"sheet": sheet, "note": notes.append, "bad_row": lambda error: None if errors else errors.append(error)}
    try:
        rows = read_rows(path, name, **options)
        head = take_sample(rows)
        sheets = _list_sheets(path)  # after the reader has checked the workbook's size
        num_rows = len(head) + sum(1 for _ in islice(rows, max(0, MAX_COUNTED_ROWS + 1 - len(head))))
        if not head:
            hint = "it needs a row of column names, and below it one example in each row"
            raise errors[0] if errors else DataError(name, "has no rows", hint=hint)
        guess = guess_table(head, notes=notes)
    except DataError as error:
        return {"error": str(error), "sheets": sheets}
    columns = list(dict.fromkeys(column for row in head for column in row.value))
    mapping = None if isinstance(guess.mapping, Text) else guess.mapping  # plain text has no answer to learn
    roles = _list_roles(mapping, head)
    is_known = guess.is_detected or not (roles or guess.doubt)  # or a conversation, under any name
    example = find_example(mapping, head) if mapping else None
    turns = example.messages[-NUM_ROWS:] if example else ()
    columns = [column for index, column in enumerate(columns) if index < MAX_COLUMNS or column in roles]
    return {
        "columns": columns,
        "rows": [[_format_cell(row.value.get(column)) for column in columns] for row in head[:NUM_ROWS]],
        "num_rows": min(num_rows, MAX_COUNTED_ROWS),
        "is_counted": num_rows <= MAX_COUNTED_ROWS,
        "sheets": sheets,
        "format": mapping.name if mapping and is_known else None,
        "guess": _fill_form(roles),
        "has_choices": isinstance(mapping, Columns) and mapping.choices is not None,
        "doubt": guess.doubt,
        "warning": guess.assumption if mapping else None,
        "example": [[turn["role"], _format_cell(turn["content"] or turn.get("tool_calls"))] for turn in turns],
        "notes": [note.removeprefix(f"{name}: ").rpartition("; ")[0] for note in notes],
    }


def _list_roles(mapping: Mapping | None, head: Sequence[DataRow]) -> dict[str, str]:
    """The role of each column or nested field that is read. Empty for conversations and pairs."""
    if not isinstance(mapping, Columns | Alpaca):
        return {}
    return {column: ROLES[field] for column, field in find_roles(mapping, head).items() if field in ROLES}


def _fill_form(roles: dict[str, str]) -> dict[str, str | list[str]]:
    """Role -> column, as in a job's `lmray.columns`. Several columns of the prompt are a list."""
    form: dict[str, str | list[str]] = {role: column for column, role in roles.items()}
    prompt = [column for column, role in roles.items() if role == "prompt"]
    if len(prompt) > 1:
        form["prompt"] = prompt
    return form


def _list_sheets(path: Path) -> list[str]:
    """The visible sheets of a workbook."""
    if path.suffix != ".xlsx":
        return []
    with warnings.catch_warnings(action="ignore"):
        book = import_module("openpyxl").load_workbook(path, read_only=True)
    with closing(book):
        return [sheet.title for sheet in book.worksheets if sheet.sheet_state == "visible"]


def _format_cell(value: object) -> str:
    if not isinstance(value, str):
        value = "" if value is None else json.dumps(value, ensure_ascii=False, default=lambda _: "…")
    return value if len(value) <= MAX_CELL_CHARS else f"{value[:MAX_CELL_CHARS]}…"


def read_within_memory(reader: str, path: Path, name: str, **options: Any) -> dict[str, Any]:
    """Limits the memory of this process, and calls the function `reader`, named as `module:function`."""
    read = resolve_name(reader)
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if hard == resource.RLIM_INFINITY or hard > MAX_MEMORY_BYTES:
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, hard))
    return read(path, name, **options)
