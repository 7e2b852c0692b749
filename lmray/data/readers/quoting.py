"""Tells whether the quotes of a tab-separated file follow CSV's rules, or are ordinary characters.

pandas, `csv` and spreadsheets enclose a cell in quotes. Many other programs only join cells with tabs. The two
readings differ only where a cell begins with a quote, and each such row is evidence for one of them, or for neither.
"""

from __future__ import annotations

import csv
import io
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Literal

from lmray.data.readers.data_file import DataFile
from lmray.errors import DataError

JOINED_DELIMITERS = ("\t", "|")
"""Texts seldom hold these, so programs join cells with them. With commas, quoting is the rule."""
MIN_SWALLOWED_LINES = 5
"""So many lines in a row, each with all cells of a row, are not one cell by chance."""
MAX_EVIDENCE = 1000
"""The search ends after this many rows with a quoted cell."""
_TWO_READINGS = "has a cell in quotes, which may be CSV's quoting or a part of the text"
_HINT = (
    "set `quoting: none` if each line is a row and its quotes are text, "
    "or `quoting: csv` if pandas or a spreadsheet wrote the file"
)

Evidence = Literal["needed", "escaped", "separator", "unclear", "broken"]
"""What the quotes of a row look like. `needed`: without them, it would not be a row. `escaped`: as `csv` writes a cell
with a quote. `separator`: as Excel writes a cell with a comma. `unclear`: both readings fit. `broken`: not CSV."""


def has_quoted_cell(line: str, delimiter: str) -> bool:
    return line.startswith('"') or f'{delimiter}"' in line


def split_line(line: str, delimiter: str) -> list[str]:
    """The cells of a line in which quotes are ordinary characters."""
    return line.rstrip("\r\n").split(delimiter)


def follows_csv_quoting(lines: Iterable[tuple[int, str]], delimiter: str, header: Sequence[str], name: str) -> bool:
    """Whether the numbered `lines` of the file `name`, from its `header` on, are quoted as CSV is.

    Raises:
        DataError: The lines speak for both readings, or for neither.
    """
    survey = _Survey(delimiter, header)
    survey.read(iter(lines))
    found = survey.lines_by_evidence

    found["escaped" if survey.may_be_from_excel else "unclear"] += found["separator"]

    quoted = [*found["needed"], *found["escaped"]]
    if not quoted and (found["broken"] or survey.has_bare_quote or not found["unclear"]):
        return False
    if not found["needed"] and len(found["broken"]) > 2 * len(quoted):  # a text may itself be a piece of CSV
        return False
    if quoted and not found["broken"] and (found["needed"] or not survey.has_bare_quote):
        return True

    problem = _TWO_READINGS
    if found["broken"]:
        problem += f"; the quotes in line {found['broken'][0]} do not follow CSV's rules"
    raise DataError(f"{name}:{min(quoted or found['unclear'])}", problem, hint=_HINT)


def check_long_record(cells: Sequence[str], delimiter: str, file: DataFile, number: int) -> None:
    """Raises DataError if the record that begins on line `number` may be rows that were joined with commas or
    semicolons, and that two stray quotes enclose."""
    if file.quoting is not None or delimiter in JOINED_DELIMITERS or len(cells) < 2:
        return
    if any(len(split_line(line, delimiter)) != len(cells) for line in delimiter.join(cells).split("\n")):
        return
    # The cells of a joined file hold no delimiter, and its quotes are not doubled.
    if not any(f"{delimiter} " in line or '""' in line for _, line in file.iter_numbered_lines()):
        raise DataError(f"{file.name}:{number}", _TWO_READINGS, hint=_HINT)


class _Survey:
    """Collects the evidence in the lines of one file."""

    def __init__(self, delimiter: str, header: Sequence[str]):
        self.delimiter = delimiter
        self.header = header
        self.lines_by_evidence = defaultdict[Evidence, list[int]](list)
        self.has_bare_quote = False
        """Whether a cell has a quote and is not enclosed in quotes, which a CSV writer would have done."""
        self.has_carriage_returns = False
        self.quoted_separators = set[str]()
        self.bare_separators = set[str]()

    @property
    def may_be_from_excel(self) -> bool:
        """Excel ends lines with a carriage return, and quotes every cell that has a quote or the list separator."""
        is_consistent = not self.has_bare_quote and self.quoted_separators.isdisjoint(self.bare_separators)
        return self.has_carriage_returns and is_consistent

    def read(self, lines: Iterator[tuple[int, str]]) -> None:
        num_quoted = 0
        for index, (number, line) in enumerate(lines):
            self.has_carriage_returns |= "\r" in line
            if not has_quoted_cell(line, self.delimiter):
                self.has_bare_quote |= '"' in line
                self.bare_separators.update(sign for sign in ",;" if sign in line)
                continue

            cells, taken = self._read_record(chain([line], (text for _, text in lines)))
            if evidence := self._judge(cells, taken, is_header=index == 0):
                self.lines_by_evidence[evidence].append(number)
            num_quoted += 1
            if num_quoted == MAX_EVIDENCE:
                return

    def _read_record(self, lines: Iterator[str]) -> tuple[list[str] | None, list[str]]:
        """The cells of the next record by CSV's rules, or None if it breaks them; and the lines that it takes."""
        taken = []

        def take() -> Iterator[str]:
            for line in lines:
                taken.append(line)
                yield line

        try:
            return next(csv.reader(take(), delimiter=self.delimiter, strict=True)), taken
        except csv.Error:
            return None, taken

    def _judge(self, cells: list[str] | None, lines: list[str], *, is_header: bool) -> Evidence | None:
        """The evidence in a record's `lines`. None if they are no row in either reading."""
        if cells is None or not self._fits(cells):
            return "broken" if self._is_row(lines[0]) else None
        if len(lines) > 1:
            return self._judge_lines(cells, lines)

        line = lines[0].rstrip("\r\n")
        parts = split_line(line, self.delimiter)
        if len(parts) != len(cells) or (is_header and all(part.startswith('"') for part in parts if part)):
            return "needed"
        if any('"' in part and not part.startswith('"') for part in parts):
            self.has_bare_quote = True
        if line == self._write(cells):
            return "escaped"

        quoted = [cell for cell, part in zip(cells, parts, strict=True) if cell != part]
        for sign in ",;":
            if quoted == [cell for cell in cells if sign in cell or '"' in cell]:
                self.quoted_separators.add(sign)
                return "separator"
        return "unclear"

    def _judge_lines(self, cells: list[str], lines: list[str]) -> Evidence:
        """The evidence in a record of several lines: a cell with line breaks, or rows between two stray quotes."""
        filled = [line for line in lines if line.strip()]
        has_doubled_quote = any('"' in cell for cell in cells)
        if len(self.header) == 1:  # any line is a row of such a table
            return "escaped" if has_doubled_quote or len(filled) < len(lines) else "unclear"

        num_rows = sum(self._is_row(line) and not line.startswith(self.delimiter) for line in filled)
        is_long = num_rows >= MIN_SWALLOWED_LINES
        if not all(map(self._is_row, filled)):
            return "unclear" if is_long and num_rows >= 0.8 * len(filled) else "needed"

        # A quote beside a line break would be a whole cell. It rather encloses a text that is itself a table.
        may_be_table = any(cell != cell.strip("\r\n") for cell in cells)
        return "broken" if is_long and not has_doubled_quote and not may_be_table else "unclear"

    def _is_row(self, line: str) -> bool:
        return self._fits(split_line(line, self.delimiter))

    def _fits(self, cells: Sequence[str]) -> bool:
        """Whether `cells` can stand below the header. Empty cells at the end do not count."""
        return not any(cells[len(self.header) :]) and not any(self.header[len(cells) :])

    def _write(self, cells: list[str]) -> str:
        line = io.StringIO()
        csv.writer(line, delimiter=self.delimiter).writerow(cells)
        return line.getvalue().removesuffix("\r\n")
