"""`lmray.dataset`: writes rows from memory to a snapshot, and finds them in their DataFrame again."""

from __future__ import annotations

import json
import os
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TextIO, TypeAlias, cast

from lmray.config.paths import list_paths
from lmray.data.cells.column_types import DayFields, convert_row, format_scalar, format_times, is_instance
from lmray.errors import DataError
from lmray.store.storage.snapshots import JSON_FILE, PARQUET_FILE, store_snapshot
from lmray.store.storage.store import open_store

if TYPE_CHECKING:
    import datasets
    import pandas
    import pyarrow as pa

    from lmray.evaluate.row_places import PlacedRow
    from lmray.job import Job


class RayDataset(Protocol):
    """The members of `ray.data.Dataset` that this module uses."""

    @property
    def context(self) -> Any: ...

    def iter_rows(self) -> Iterable[dict[str, Any]]: ...

    def schema(self) -> Any: ...


Rows: TypeAlias = "pandas.DataFrame | datasets.Dataset | RayDataset | Iterable[Mapping[str, Any]]"
ALLOWED = "a pandas DataFrame, a `datasets.Dataset`, a Ray Dataset, or a list of dicts"
BATCH_ROWS = 256
Indexes: TypeAlias = "Mapping[str, pandas.Index | None]"
_FRAME_INDEXES: dict[str, pandas.Index] = {}
"""By source, the index of the DataFrame that this process last took the snapshot of. A snapshot cannot hold the index,
since the same rows must give the same source, and a run on them must resume, under any index."""


def dataset(rows: Rows, *, store: str | os.PathLike[str] | None = None) -> str:
    """Writes rows from memory to a snapshot, a file in the store that jobs can read.

    Args:
        rows: A pandas DataFrame, a `datasets.Dataset`, a Ray Dataset, or a list of dicts.
        store: The folder or bucket that holds the snapshot. The default is this machine's store.

    Returns:
        The `source` by which a job reads the snapshot. The same rows in the same order give the same source, so a run
        on them resumes.

    Raises:
        DataError: There are no rows, or a row or a value has an unsupported type.
    """
    with tempfile.TemporaryDirectory(prefix="lmray-") as folder:
        file = write_rows(rows, Path(folder))
        source = store_snapshot(open_store(os.fspath(store) if store else None), file)

    if is_instance(rows, "pandas", "DataFrame"):
        _FRAME_INDEXES[source] = cast("pandas.DataFrame", rows).index
    else:
        _FRAME_INDEXES.pop(source, None)
    return source


@dataclass(frozen=True)
class SourceIndexes:
    """For each source of a job's data, the index of the DataFrame that it was made from, or None."""

    train: Indexes = field(default_factory=dict)
    validation: Indexes = field(default_factory=dict)

    @classmethod
    def from_job(cls, job: Job) -> SourceIndexes:
        train = {}
        validation = {}
        for key, source, _ in list_paths(job):
            if key.startswith("data.eval."):
                validation[source] = _FRAME_INDEXES.get(source)
            elif key.startswith("data."):
                train[source] = _FRAME_INDEXES.get(source)
        return cls(train, validation or train)  # without sources of its own, the validation set is a split

    @classmethod
    def from_scored(cls, sources: Sequence[str]) -> SourceIndexes:
        """The indexes of an evaluation that scores all rows of `sources`."""
        return cls(validation={source: _FRAME_INDEXES.get(source) for source in sources})


def find_index(rows: Sequence[PlacedRow], indexes: Indexes) -> pandas.Index | None:
    """The label of each of `rows` in its DataFrame, or None for a row of another source. None if no row has a label."""
    import pandas

    found = {file: _find_source_index(file, indexes) for file in {row.file for row in rows}}
    if all(index is None for index in found.values()):
        return None

    # With a label that occurs twice, `frame.loc` would also select other rows. It refuses these labels instead.
    for file, index in found.items():
        if index is not None and not index.is_unique:
            found[file] = pandas.Index([f"iloc[{position}]" for position in range(len(index))])

    positions = [(row.row or 1) - 1 for row in rows]  # every row of a snapshot has a number
    first, *others = found.values()
    if first is not None and not others:
        return first.take(positions)  # this keeps the index's type, name and levels

    labels = []
    for row, position in zip(rows, positions, strict=True):
        index = found[row.file]
        labels.append(None if index is None else index[position])
    return pandas.Index(labels, dtype=object, tupleize_cols=False)


def _find_source_index(file: str, indexes: Indexes) -> pandas.Index | None:
    if file in indexes:
        return indexes[file]

    # A cluster knows an uploaded snapshot only by its file's name. Of two such sources, the row may be in either.
    uploaded = [index for source, index in indexes.items() if source.endswith(f"/{file}")]
    return uploaded[0] if len(uploaded) == 1 else None


def write_rows(rows: Rows, folder: Path) -> Path:
    """Writes `rows` to one file in `folder`, without holding all in memory. Raises DataError if there are no rows."""
    if is_instance(rows, "datasets", "Dataset"):
        file = folder / PARQUET_FILE
        num_rows = _write_parquet(cast("datasets.Dataset", rows), file)
    else:
        file = folder / JSON_FILE
        num_rows = _write_json_lines(rows, file)

    if not num_rows:
        raise DataError("the data", "has no rows", hint="check its filters; an iterator can be read only once")
    return file


def name_table(rows: object, argument: str = "data") -> str:
    """What messages call the `rows` that a function took as `argument`."""
    name = "the DataFrame" if is_instance(rows, "pandas", "DataFrame") else "the data"
    return name if argument == "data" else f"{name} in `{argument}`"


def name_row(rows: object, position: int, argument: str = "data") -> str:
    """What messages call the row of `rows` at `position`, counted from 0. A DataFrame's row is called by its index."""
    table = name_table(rows, argument)
    if not is_instance(rows, "pandas", "DataFrame"):
        return f"row {position + 1} of {table} (index {position})"
    label = cast("pandas.DataFrame", rows).index[position : position + 1].tolist()[0]
    return f"row {label} of {table}" + ("" if str(label) == str(position) else f" (iloc {position})")


def is_table(value: object) -> bool:
    types = (("pandas", "DataFrame"), ("datasets", "Dataset"), ("ray.data", "Dataset"))
    return any(is_instance(value, module, name) for module, name in types)


def has_splits(value: object) -> bool:
    """Whether `value` is a `datasets.DatasetDict`, or a dict of tables like it."""
    return isinstance(value, Mapping) and bool(value) and all(map(is_table, value.values()))


def iterate_rows(rows: object) -> Iterator[object]:
    """Iterates over the rows of a pandas DataFrame, a `datasets.Dataset` or a Ray Dataset, or over a plain iterable.

    Raises:
        DataError: `rows` is a string, a dict, a set, a streaming dataset, another library's table, or not iterable.
    """
    if is_instance(rows, "pandas", "DataFrame"):
        return _iterate_frame(cast("pandas.DataFrame", rows))
    if is_instance(rows, "ray.data", "Dataset"):
        return _iterate_ray_dataset(cast(RayDataset, rows))
    if is_instance(rows, "datasets", "Dataset"):
        return _iterate_dataset(cast("datasets.Dataset", rows))

    if is_instance(rows, "datasets", "DatasetDict"):
        hint = 'choose a split, like `data["train"]`'
    elif is_instance(rows, "datasets", "IterableDataset"):
        hint = "a stream may never end: pass `datasets.Dataset.from_list(list(data.take(10_000)), data.features)`"
    elif isinstance(rows, set | frozenset):
        hint = "a set has no order: pass `sorted(data)`"
    elif isinstance(rows, Mapping):
        hint = "pass a dict of columns as `pandas.DataFrame(data)`, and one row as `[row]`"
    elif hasattr(rows, "to_pandas"):
        hint = "pass `data.to_pandas()`"
    elif isinstance(rows, Iterable) and not isinstance(rows, str | bytes):
        return iter(rows)
    else:
        hint = None
    raise DataError("the data", f"is of type `{type(rows).__name__}`", allowed=ALLOWED, hint=hint)


def _iterate_frame(frame: pandas.DataFrame) -> Iterator[dict[str, Any]]:
    # A named index is a column that the user has moved there. An unnamed one only numbers the rows.
    if levels := [name for name in frame.index.names if name is not None and name not in frame.columns]:
        frame = frame.reset_index(level=levels)

    columns = [str(column) for column in frame.columns]
    for column, count in Counter(columns).items():
        if count > 1:
            raise DataError("the DataFrame", f"has {count} columns named `{column}`", hint="rename or drop all but one")
    for cells in zip(*(_iterate_cells(series) for _, series in frame.items()), strict=True):
        yield dict(zip(columns, cells, strict=True))


def _iterate_cells(column: pandas.Series | pandas.Index) -> Iterator[object]:
    """Yields a float32 without the noise that it gets when pandas turns it into Python's float."""
    import pandas

    if isinstance(column.dtype, pandas.CategoricalDtype):
        categories = [*_iterate_cells(column.dtype.categories), None]  # a missing value has the code -1
        return (categories[code] for code in cast("pandas.Categorical", column.array).codes)
    if isinstance(column.dtype, pandas.ArrowDtype):
        import pyarrow as pa

        from lmray.data.readers.arrow_types import ArrowConverter
        from lmray.data.readers.files import replace_nans

        converter = ArrowConverter(pa.schema({"cell": column.dtype.pyarrow_dtype}), day_fields=None)
        return (converter.convert({"cell": replace_nans(cell)})["cell"] for cell in column.array)
    return iter(column.array)


def _iterate_dataset(rows: datasets.Dataset) -> Iterator[dict[str, Any]]:
    """Yields the rows as a training would read them from their snapshot.

    Images stay encoded. Nested nulls are dropped, since Arrow gives each object the keys of all objects in its column.
    """
    from lmray.data.readers.arrow_types import ArrowConverter
    from lmray.data.readers.files import drop_nested_nulls, replace_nans

    for batch in _iterate_batches(_select_shown_columns(rows)):
        converter = ArrowConverter(batch.schema, day_fields=None)
        for row in batch.to_pylist():
            yield drop_nested_nulls(converter.convert(replace_nans(row)))


def _iterate_ray_dataset(rows: RayDataset) -> Iterator[dict[str, Any]]:
    import pyarrow as pa

    from lmray.data.readers.arrow_types import ArrowConverter
    from lmray.data.readers.files import drop_nested_nulls

    # By default, Ray yields blocks as they finish, and the same data would be another snapshot each time.
    options = rows.context.execution_options
    preserve_order = options.preserve_order
    options.preserve_order = True
    try:
        converter = None
        for position, row in enumerate(rows.iter_rows()):
            if converter is None:  # before its first row, Ray would compute a part of the data for the schema
                schema = getattr(rows.schema(), "base_schema", None)
                converter = ArrowConverter(schema if isinstance(schema, pa.Schema) else pa.schema([]), day_fields=None)
            yield drop_nested_nulls(converter.convert(convert_row(row, name_row(rows, position))))
    finally:
        options.preserve_order = preserve_order


def _write_json_lines(rows: Rows, path: Path) -> int:
    """Writes `rows` as JSON lines, and returns their number.

    Arrow would give each object of a column, such as a tool's arguments, the keys of all other objects.
    """
    num_rows = 0
    day_fields = DayFields()
    with _open_for_writing(path) as file:
        for row in iterate_rows(rows):
            try:
                converted = convert_row(row, "")
            except DataError as error:  # naming every row in advance would be slow
                where = name_row(rows, num_rows) + error.where
                raise DataError(where, error.found, allowed=error.allowed, hint=error.hint) from None
            day_fields.add(converted)
            file.write(json.dumps(converted, ensure_ascii=False, default=format_scalar) + "\n")
            num_rows += 1

    # Only the last row tells whether a column has only whole days, and an iterator cannot be read again.
    if paths := day_fields.paths:
        draft = path.rename(path.with_suffix(".draft"))
        with open(draft, "rb") as lines, _open_for_writing(path) as file:
            for line in lines:
                file.write(json.dumps(format_times(json.loads(line), paths), ensure_ascii=False) + "\n")
    return num_rows


def _open_for_writing(path: Path) -> TextIO:
    return open(path, "w", encoding="utf-8", errors="backslashreplace", newline="\n")


def _write_parquet(rows: datasets.Dataset, path: Path) -> int:
    """Writes `rows` as Parquet, which keeps images and the names of a `ClassLabel`. Returns the number of rows."""
    import pyarrow.parquet as pq

    rows = _select_shown_columns(rows)
    with pq.ParquetWriter(path, rows.features.arrow_schema) as writer:
        for batch in _iterate_batches(rows):
            writer.write_table(batch)
    return len(rows)


def _select_shown_columns(rows: datasets.Dataset) -> datasets.Dataset:
    if rows.format["type"] == "custom":
        found = "has a transform, which is no part of its stored rows"
        raise DataError("the Dataset", found, hint="apply it with `map` instead of `with_transform`")

    shown = rows.column_names if rows.format["output_all_columns"] else rows.format["columns"]
    return rows.select_columns([column for column in rows.column_names if column in shown])


def _iterate_batches(rows: datasets.Dataset) -> Iterator[pa.Table]:
    from datasets.table import embed_table_storage

    for batch in rows.with_format("arrow").iter(BATCH_ROWS):
        yield embed_table_storage(cast("pa.Table", batch).combine_chunks())
