"""Opens a source of a `data` section with its own fields, for those who look at its rows before they are mapped."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

from lmray.data.base import DataRow, Mapping
from lmray.data.cells.row_filter import FilteredRows
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.text import Text
from lmray.data.readers.downloads import is_url
from lmray.data.readers.folder_splits import Split
from lmray.data.readers.sources import OpenedSource, open_source
from lmray.data.sources.detect import HEAD_ROWS, find_format
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec
from lmray.errors import DataError


def open_rows(source: DataSource, split: Split, columns: Sequence[str] = ()) -> OpenedSource:
    """Opens `source`, with only the rows that its `filter` and `max_rows` leave. `columns` are expected beside those of
    its mapping. Bad rows are passed over, since reading the data reports them. Raises DataError."""
    options = source.model_dump(include=READER_FIELDS)
    columns = (*columns, *(source.filter or ()))
    opened = open_source(source.source, source.mapping, **options, columns=columns, split=split, bad_row=_pass_over)
    rows = FilteredRows(opened.rows, source.filter, source.source, _pass_over)
    return replace(opened, rows=islice(rows, source.max_rows), pieces=None)


def has_split_files(source: DataSource) -> bool:
    """Whether `source` is a folder that gives other files as validation data than as training data."""
    is_remote = is_url(source.source) and not source.source.startswith(("http://", "https://"))
    if not is_remote and not Path(source.source).expanduser().is_dir():
        return False
    return open_rows(source, "train").files != open_rows(source, "validation").files


def _pass_over(error: DataError) -> None:
    pass


def inherit_mappings(spec: DataSpec) -> DataSpec:
    """`spec`, in which a validation source without a mapping has the first mapping of a training source that reads it.
    Rows in another format keep their detected one. Raises DataError if such a source cannot be opened."""
    if spec.eval is None or all(source.mapping is None for source in spec.train):
        return spec
    sources = tuple(_inherit_mapping(source, spec.train) for source in spec.eval.sources)
    return spec.model_copy(update={"eval": spec.eval.model_copy(update={"sources": sources})})


def _inherit_mapping(source: DataSource, train: Sequence[DataSource]) -> DataSource:
    if source.mapping is not None:
        return source
    opened = open_rows(source, "validation")
    if opened.mapping is not None:  # a LLaMA-Factory entry defines its own
        return source

    head = list(islice(opened.rows, HEAD_ROWS))
    mappings = [trained.mapping for trained in train if trained.mapping is not None]
    detected = _try_find_format(head)
    if detected and any(_is_in_format_of(trained, head) for trained in train if trained.mapping is None):
        return source

    inherited = next((mapping for mapping in mappings if _reads_any(mapping, head)), None)
    lacks_format = detected is None or (isinstance(detected, Text) and _reads_column_text(mappings[0]))
    if inherited is None and lacks_format:
        inherited = mappings[0]  # its errors say what the rows lack
    return source.model_copy(update={"mapping": inherited})


def _try_find_format(head: Sequence[DataRow]) -> Mapping | None:
    try:
        return find_format(head, require_completion=False).mapping if head else None
    except DataError:
        return None


def _is_in_format_of(trained: DataSource, head: Sequence[DataRow]) -> bool:
    """Whether the training source `trained`, which has no mapping, has the columns of `head`."""
    first = next(open_rows(trained, "train").rows, None)
    return first is not None and first.value.keys() == head[0].value.keys()


def _reads_column_text(mapping: Mapping) -> bool:
    """Beside such training data, rows with a column `text` are inputs whose answers are missing, not plain text."""
    return isinstance(mapping, Columns | Decision) and "text" in mapping.input_columns


def _reads_any(mapping: Mapping, rows: Sequence[DataRow]) -> bool:
    for row in rows:
        try:
            if mapping.accepts(row):
                mapping.to_example(row)
                return True
        except DataError:
            continue
    return False
