"""A model's scored rows, worst first, and their two files. The light client reads them, so no library is imported.

`errors-LABEL.csv` is for people, who may edit it, and its text is escaped for spreadsheets. Reports and the Python API
read `errors-LABEL.json`, which has the text as it was.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.store.storage.files import keep_if_edited, write_atomic
from lmray.store.storage.sheets import format_csv
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import list_earlier_label_files, upgrade_record

BYTE_ORDER_MARK = "\ufeff"
"""Without it, Excel does not read a CSV file as UTF-8."""
logger = get_logger(__name__)
Value = str | int | float | None


@dataclass(frozen=True)
class ErrorRow:
    """One validation row, with what a model made of it."""

    file: str
    """Empty if the run has not recorded it."""
    row: int | None
    """The line of a text file, the row of a workbook's sheet, or else the record's number, counted from 1."""
    prompt: str
    """The last turn before the answer, or the plain text."""
    expected: str
    answer: str | None = None
    """None if the model gave no answer, as for a loss."""
    scores: Mapping[str, float] = field(default_factory=dict)
    """By metric, without `eval.`. A score that could not be measured is missing."""
    confidence: float | None = None
    rejected: str | None = None
    """The rejected answer of a preference pair, or an undesirable answer."""
    images: Sequence[str] = ()
    input_digest: str = ""
    """The digest of all that the model was given, earlier turns included. Empty if the run has not recorded it."""
    completion_index: int | None = None
    """The row's position in the `answers-*.jsonl` files of the same run."""
    sheet_row: int | None = None
    """For a CSV file whose cells have line breaks, the row in which a spreadsheet shows the line `row`."""


@dataclass(frozen=True)
class ErrorTable:
    """The scored rows of one model."""

    metric: str
    """The score that orders the rows, without `eval.`."""
    better: Literal["min", "max"]
    rows: Sequence[ErrorRow]
    """Worst first. Rows without the score come last."""
    num_omitted: int = 0
    """The further rows, which are better, and too many to copy."""

    def to_columns(self) -> dict[str, list[Value]]:
        """The columns of the sheet and of the DataFrame. A column that no row has is left out."""
        columns: dict[str, list[Value]] = {}
        for name in ("file", "row", "sheet_row", "prompt", "expected", "answer", "rejected", "confidence"):
            values = [getattr(row, name) for row in self.rows]
            if name == "row" or any(value is not None for value in values):
                columns[name] = values

        other_scores = sorted({name for row in self.rows for name in row.scores} - {self.metric})
        for name in (self.metric, *other_scores):
            column = f"eval.{name}" if name in columns else name  # a plug-in may call its score `confidence`
            columns[column] = [row.scores.get(name) for row in self.rows]
        return columns


def is_right_or_wrong(rows: Sequence[ErrorRow], metric: str) -> bool:
    """Whether `metric` is 0 or 1 in all of `rows` that have it."""
    return all(row.scores.get(metric, 0.0) in (0.0, 1.0) for row in rows)


def name_sheet(label: str) -> str:
    return f"errors-{label}.csv"


def name_table_file(label: str) -> str:
    return f"errors-{label}.json"


def save_error_table(table: ErrorTable, folder: Path, label: str) -> str:
    """Writes both files of target `label` into a run folder, and returns the name of the CSV file."""
    # A sheet without its table has stayed when an earlier run of this name was removed.
    if not (folder / name_table_file(label)).is_file() and (copy := keep_if_edited(folder / name_sheet(label), None)):
        logger.warning(f"{folder / name_sheet(label)} is written again; the earlier sheet is kept as {copy.name}")

    stored = vars(table) | {"rows": [vars(row) for row in table.rows]}
    write_atomic(folder / name_table_file(label), json.dumps(with_format(stored), ensure_ascii=False))

    columns = table.to_columns()
    sheet = format_csv([list(columns), *zip(*columns.values(), strict=True)])
    write_atomic(folder / name_sheet(label), BYTE_ORDER_MARK + sheet)
    return name_sheet(label)


def list_label_files(label: str) -> list[str]:
    """The names of the files that a run may have for target `label`."""
    return [name_sheet(label), name_table_file(label), f"answers-{label}.jsonl", *list_earlier_label_files(label)]


def parse_error_table(content: bytes | None, where: str) -> ErrorTable:
    """The table in the `content` of its JSON file at `where`. Raises ArtifactError if it is None or corrupt."""
    hint = "`lmray evaluate` scores the model's rows again"
    if content is None:
        raise ArtifactError(where, "is missing", hint=hint)
    try:
        stored = upgrade_record(json.loads(content), where)
        rows = [ErrorRow(**row) for row in stored["rows"]]
        return ErrorTable(stored["metric"], stored["better"], rows, stored.get("num_omitted", 0))
    except (ValueError, TypeError, KeyError) as error:
        raise ArtifactError(where, f"is corrupt: {error!r}", hint=hint) from None


def read_error_table(folder: Path, label: str) -> ErrorTable:
    """The table of target `label` in a run folder. Raises ArtifactError if it is missing or corrupt."""
    path = folder / name_table_file(label)
    return parse_error_table(path.read_bytes() if path.is_file() else None, str(path))
