"""A typed cell gives one text, whether it comes from a file, a DataFrame, a Dataset or a list."""

import pickle
from datetime import datetime, timedelta
from decimal import Decimal

import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import lmray
from lmray.api.data import iterate_rows
from lmray.data.base import DataRow
from lmray.data.cells.column_types import convert_rows
from lmray.data.cells.text import format_cell
from lmray.data.readers.blocks import parse_pieces
from lmray.data.readers.sources import open_source
from lmray.errors import DataError

DAY = datetime(2025, 3, 1)
NOON = datetime(2025, 3, 2, 12)
IS_ARROW_17 = pa.__version__.startswith("17.")
COLUMNS = {
    "days": (pd.to_datetime([DAY, None]), ["2025-03-01", None]),
    "times": (pd.to_datetime([DAY, NOON]), ["2025-03-01 00:00:00", "2025-03-02 12:00:00"]),
    "zoned": (pd.to_datetime([DAY, None], utc=True), ["2025-03-01 00:00:00+00:00", None]),
    "waits": (pd.to_timedelta(["3 days", "-1 days"]).as_unit("us"), ["3 days", "-1 days"]),
    "spans": ([timedelta(days=1), timedelta(hours=-1)], ["1 days 00:00:00", "-1 days +23:00:00"]),
    "single": (np.float32([4.2, np.nan]), ["4.2", None]),
    "half": (np.float16([0.1, 2]), ["0.1", "2.0"]),
    "double": ([4.199999809265137, 1.0], ["4.199999809265137", "1.0"]),
    "vector": ([np.float32([0.1, np.nan]), np.float32([1e-7])], ["[0.1, null]", "[1e-07]"]),
    "amount": ([Decimal("0E-8"), None], ["0.00000000", None]),
    "text": (["2025-03-01 00:00:00", ""], ["2025-03-01 00:00:00", ""]),
    "record": (
        [{"due": [DAY], "sent": DAY, "kg": np.float32(4.2)}, {"due": [], "sent": NOON, "kg": np.float32(1)}],
        [
            '{"due": ["2025-03-01"], "sent": "2025-03-01 00:00:00", "kg": 4.2}',
            '{"due": [], "sent": "2025-03-02 12:00:00", "kg": 1.0}',
        ],
    ),
}


def read(source) -> list[dict]:
    return [row.value for row in open_source(str(source), None).rows]


@pytest.mark.parametrize("form", ["frame", "iterator", "Dataset", "parquet", "arrow", "hub", "prompts"])
def test_a_column_has_one_text_from_every_source(tmp_path, monkeypatch, form):
    frame = pd.DataFrame({name: cells for name, (cells, _) in COLUMNS.items()})
    dataset = datasets.Dataset(pa.Table.from_pandas(frame))
    if form == "frame":
        rows = read(lmray.dataset(frame))
    elif form == "iterator":
        rows = read(lmray.dataset(iterate_rows(frame)))  # type: ignore[arg-type]
    elif form == "Dataset":
        rows = read(lmray.dataset(dataset))
    elif form == "prompts":
        rows = convert_rows(list(iterate_rows(dataset)), "prompt")
    elif form == "hub":
        monkeypatch.setattr(datasets, "load_dataset", lambda *args, **options: dataset)
        rows = read("hf:owner/name")
    else:
        path = tmp_path / f"rows.{form}"
        frame.to_parquet(path) if form == "parquet" else frame.to_feather(path)
        rows = read(path)

    if IS_ARROW_17 and form not in ("frame", "iterator"):  # it sorted the record's keys when it made the table
        rows = [row | {"record": {key: row["record"][key] for key in ("due", "sent", "kg")}} for row in rows]
    texts = {name: [format_cell(row[name]) for row in rows] for name in COLUMNS}
    assert texts == {name: expected for name, (_, expected) in COLUMNS.items()}


def test_a_time_in_any_file_counts_for_the_whole_column_also_in_a_worker(tmp_path):
    pq.write_table(pa.table({"due": [DAY], "sent": [DAY]}), tmp_path / "part-0.parquet")
    pq.write_table(pa.table({"due": [DAY] * 1100, "sent": [DAY] * 1099 + [NOON]}), tmp_path / "part-1.parquet")
    expected = {"due": "2025-03-01", "sent": "2025-03-01 00:00:00"}
    assert read(tmp_path)[0] == expected

    block = next(open_source(str(tmp_path), None).pieces or iter(()))
    assert not isinstance(block, DataRow)
    (row,) = parse_pieces([pickle.loads(pickle.dumps(block.select(0)))], print)
    assert row.value == expected


def test_a_month_from_parquet_is_no_number(tmp_path):
    pd.DataFrame({"month": pd.PeriodIndex(["2025-03", None], freq="M")}).to_parquet(tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet") == [{"month": "2025-03"}, {"month": None}]


def test_a_text_among_dates_is_not_shortened():
    rows = read(lmray.dataset([{"due": DAY}, {"due": "at 00:00:00"}]))
    assert rows[1] == {"due": "at 00:00:00"}


def test_a_float32_has_no_noise_in_any_dtype_of_a_frame():
    numbers = np.float32([4.2, np.nan])
    record = pa.struct({"kg": pa.list_(pa.float32())})
    columns = {
        "arrow": pd.array([4.2, None], "float32[pyarrow]"),
        "category": pd.Categorical(numbers),
        "arrow category": pd.Series([4.2, None], dtype="float32[pyarrow]").astype("category"),
        "sparse": pd.arrays.SparseArray(numbers),
        "record": pd.array([{"kg": [4.2]}, None], pd.ArrowDtype(record)),
        "day": pd.array([DAY, None], "timestamp[ns][pyarrow]"),
    }
    filled, empty = read(lmray.dataset(pd.DataFrame(columns)))
    assert filled == dict.fromkeys(columns, 4.2) | {"record": {"kg": [4.2]}, "day": "2025-03-01"}
    assert empty == dict.fromkeys(columns)


def test_a_type_that_pandas_cannot_restore_is_a_data_error(tmp_path):
    pd.DataFrame({"size": pd.cut([1, 5], [0, 3, 6])}).to_feather(tmp_path / "a.arrow")
    # pyarrow 17 fails on the file before pandas is asked.
    with pytest.raises(DataError, match="not a readable Arrow file" if IS_ARROW_17 else "astype"):
        read(tmp_path / "a.arrow")
