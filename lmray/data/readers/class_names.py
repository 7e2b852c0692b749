"""The names of a `ClassLabel` column of the library `datasets`, whose cells hold only their indices."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from lmray.data.cells.class_labels import list_class_names, parse_class_names
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.sources import HUB_PREFIX
from lmray.errors import DataError


def read_class_names(source: str, files: Sequence[Path], column: str) -> set[tuple[str, ...]]:
    """Each list of names that `source`, or one of its `files`, declares for `column`. Raises DataError."""
    if source.startswith(HUB_PREFIX):
        hub = import_module("lmray.data.readers.hub")  # `datasets` is slow to import
        declared = [list_class_names(hub.read_features(source))]
    else:
        declared = [_read_names(file) for file in files if get_file_type(file) in (".parquet", ".arrow")]
    return {names[column] for names in declared if column in names}


def _read_names(file: Path) -> dict[str, tuple[str, ...]]:
    try:
        return parse_class_names(_read_schema(file).metadata)
    except (pa.ArrowException, OSError, ValueError) as error:
        raise DataError(str(file), f"has an unreadable schema: {error}", hint="write the file again") from None


def _read_schema(file: Path) -> pa.Schema:
    if get_file_type(file) == ".parquet":
        return pq.read_schema(file)
    with pa.memory_map(str(file)) as content:
        is_stream = content.read_at(min(6, content.size()), 0) != b"ARROW1"
        return (pa.ipc.open_stream(content) if is_stream else pa.ipc.open_file(content)).schema
