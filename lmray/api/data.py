"""`lmray.dataset`: writes rows from memory to a snapshot.

No library is imported to recognize its types. A program that holds such an object has imported the library already.
"""

from __future__ import annotations

import base64
import json
import math
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, cast
from uuid import UUID

from lmray.errors import DataError
from lmray.store.storage.snapshots import JSON_FILE, PARQUET_FILE, store_snapshot
from lmray.store.storage.store import open_store

if TYPE_CHECKING:
    import datasets
    import pandas
    import pyarrow as pa


class RayDataset(Protocol):
    """The members of `ray.data.Dataset` that this module uses."""

    @property
    def context(self) -> Any: ...

    def iter_rows(self) -> Iterable[dict[str, Any]]: ...


Rows: TypeAlias = "pandas.DataFrame | datasets.Dataset | RayDataset | Iterable[Mapping[str, Any]]"
ALLOWED = "a pandas DataFrame, a `datasets.Dataset`, a Ray Dataset, or a list of dicts"
BATCH_ROWS = 256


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
        return store_snapshot(open_store(os.fspath(store) if store else None), file)


def write_rows(rows: Rows, folder: Path) -> Path:
    """Writes `rows` to one file in `folder`, without holding all in memory. Raises DataError if there are no rows."""
    if _is_instance(rows, "datasets", "Dataset"):
        file = folder / PARQUET_FILE
        num_rows = _write_parquet(cast("datasets.Dataset", rows), file)
    else:
        file = folder / JSON_FILE
        num_rows = _write_json_lines(iterate_rows(rows), file)

    if not num_rows:
        raise DataError("the data", "has no rows", hint="check its filters; an iterator can be read only once")
    return file


def is_table(value: object) -> bool:
    types = (("pandas", "DataFrame"), ("datasets", "Dataset"), ("ray.data", "Dataset"))
    return any(_is_instance(value, module, name) for module, name in types)


def has_splits(value: object) -> bool:
    """Whether `value` is a `datasets.DatasetDict`, or a dict of tables like it."""
    return isinstance(value, Mapping) and bool(value) and all(map(is_table, value.values()))


def iterate_rows(rows: object) -> Iterator[object]:
    """Iterates over the rows of a pandas DataFrame, a `datasets.Dataset` or a Ray Dataset, or over a plain iterable.

    Raises:
        DataError: `rows` is a string, a dict, a set, a streaming dataset, another library's table, or not iterable.
    """
    if _is_instance(rows, "pandas", "DataFrame"):
        return _iterate_frame(cast("pandas.DataFrame", rows))
    if _is_instance(rows, "ray.data", "Dataset"):
        return _iterate_ray_dataset(cast(RayDataset, rows))
    if _is_instance(rows, "datasets", "Dataset"):
        return _iterate_dataset(cast("datasets.Dataset", rows))

    if _is_instance(rows, "datasets", "DatasetDict"):
        hint = 'choose a split, like `data["train"]`'
    elif _is_instance(rows, "datasets", "IterableDataset"):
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


def convert_row(row: object, where: str) -> dict[str, Any]:
    """`row` in JSON's types, with None for every kind of missing value. Raises DataError."""
    if not isinstance(row, Mapping):
        allowed = 'a dict, like {"prompt": ..., "completion": ...} or {"text": ...}'
        raise DataError(where, f"is of type `{type(row).__name__}`", allowed=allowed)
    return {str(column): _convert_cell(cell, f"{where}: column `{column}`") for column, cell in row.items()}


def _convert_cell(cell: Any, where: str) -> Any:
    if cell is None or isinstance(cell, str | int):
        return cell
    if isinstance(cell, float):
        return None if math.isnan(cell) else cell
    if isinstance(cell, Mapping):
        if isinstance(cell.get("bytes"), bytes):  # an image, as `datasets` stores it
            cell = {**cell, "bytes": base64.b64encode(cell["bytes"]).decode()}
        return {str(key): _convert_cell(inner, where) for key, inner in cell.items()}
    if isinstance(cell, list | tuple):
        return [_convert_cell(inner, where) for inner in cell]

    pandas = sys.modules.get("pandas")
    if pandas is not None and (cell is pandas.NA or cell is pandas.NaT):
        return None
    if isinstance(cell, Decimal) and cell.is_nan():
        return None
    if isinstance(cell, date | time | timedelta | Decimal | UUID):
        return str(cell)
    if pandas is not None and isinstance(cell, pandas.Interval | pandas.Period):
        return str(cell)
    if isinstance(cell, os.PathLike):  # an image, which does not lie beside the snapshot
        return os.path.abspath(cell)
    if _is_instance(cell, "numpy", "ndarray") or _is_instance(cell, "numpy", "generic"):
        cell = _cast_for_python(cell)
    if hasattr(cell, "tolist"):  # an array, a tensor, or one of their scalars
        return _convert_cell(cell.tolist(), where)

    allowed = "text, numbers, dates, paths, and lists and dicts of them"
    hint = "drop or convert the column; images in memory need a `datasets.Dataset` with the feature `Image`"
    raise DataError(where, f"holds a value of type `{type(cell).__name__}`", allowed=allowed, hint=hint)


def _cast_for_python(values: Any) -> Any:
    """A NumPy array or scalar in a dtype for which `tolist` gives the values that NumPy prints."""
    kind = values.dtype.kind
    if kind == "f" and values.dtype != float:  # a float32 of 4.2 would be trained as the text 4.199999809265137
        return values.astype(str).astype(float)
    if kind in ("M", "m"):  # a date or a duration in nanoseconds would become a number
        return values.astype(f"{kind}8[us]")
    return values


def _is_instance(value: object, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _iterate_frame(frame: pandas.DataFrame) -> Iterator[dict[str, Any]]:
    # A named index is a column that the user has moved there. An unnamed one only numbers the rows.
    if levels := [name for name in frame.index.names if name is not None and name not in frame.columns]:
        frame = frame.reset_index(level=levels)

    columns = [str(column) for column in frame.columns]
    for column, count in Counter(columns).items():
        if count > 1:
            raise DataError("the DataFrame", f"has {count} columns named `{column}`", hint="rename or drop all but one")
    # Unlike `itertuples`, the arrays yield a float32 as what it is.
    for cells in zip(*(series.array for _, series in frame.items()), strict=True):
        yield dict(zip(columns, cells, strict=True))


def _iterate_dataset(rows: datasets.Dataset) -> Iterator[dict[str, Any]]:
    """Yields the rows as a training would read them from their snapshot.

    Images stay encoded. Nested nulls are dropped, since Arrow gives each object the keys of all objects in its column.
    """
    from lmray.data.readers.files import drop_nested_nulls

    for batch in _iterate_batches(_select_shown_columns(rows)):
        yield from map(drop_nested_nulls, batch.to_pylist())


def _iterate_ray_dataset(rows: RayDataset) -> Iterator[dict[str, Any]]:
    from lmray.data.readers.files import drop_nested_nulls

    # By default, Ray yields blocks as they finish, and the same data would be another snapshot each time.
    options = rows.context.execution_options
    preserve_order = options.preserve_order
    options.preserve_order = True
    try:
        for number, row in enumerate(rows.iter_rows(), start=1):
            yield drop_nested_nulls(convert_row(row, f"row {number}"))
    finally:
        options.preserve_order = preserve_order


def _write_json_lines(rows: Iterable[object], path: Path) -> int:
    """Writes `rows` as JSON lines, and returns their number.

    Arrow would give each object of a column, such as a tool's arguments, the keys of all other objects.
    """
    number = 0
    with open(path, "w", encoding="utf-8", errors="backslashreplace", newline="\n") as file:
        for number, row in enumerate(rows, start=1):
            file.write(json.dumps(convert_row(row, f"row {number}"), ensure_ascii=False) + "\n")
    return number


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
