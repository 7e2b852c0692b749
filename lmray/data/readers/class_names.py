"""The names of a `ClassLabel` column of the library `datasets`, whose cells hold only their indices."""

from __future__ import annotations

import json
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from lmray.data.fields import get_field
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.sources import HUB_PREFIX
from lmray.errors import DataError


def read_class_names(source: str, files: Sequence[Path], column: str) -> set[tuple[str, ...]]:
    """Each list of names that `source`, or one of its `files`, declares for `column`. Raises DataError."""
    if source.startswith(HUB_PREFIX):
        declared = [import_module("lmray.data.readers.hub").read_features(source)]  # `datasets` is slow to import
    else:
        declared = [_read_features(file) for file in files if get_file_type(file) in (".parquet", ".arrow")]
    return {_get_names(get_field(features, column)) for features in declared} - {()}


def _read_features(file: Path) -> dict[str, Any]:
    try:
        metadata = _read_schema(file).metadata or {}
        return get_field(json.loads(metadata.get(b"huggingface", b"{}")), "info.features") or {}
    except (pa.ArrowException, OSError, ValueError) as error:
        raise DataError(str(file), f"has an unreadable schema: {error}", hint="write the file again") from None


def _read_schema(file: Path) -> pa.Schema:
    if get_file_type(file) == ".parquet":
        return pq.read_schema(file)
    with pa.memory_map(str(file)) as content:
        is_stream = content.read_at(min(6, content.size()), 0) != b"ARROW1"
        return (pa.ipc.open_stream(content) if is_stream else pa.ipc.open_file(content)).schema


def _get_names(feature: object) -> tuple[str, ...]:
    """The names of a `ClassLabel`, or of a list of them."""
    if isinstance(feature, list) and feature:
        return _get_names(feature[0])
    if not isinstance(feature, dict):
        return ()
    if feature.get("_type") == "ClassLabel":
        return tuple(str(name).strip() for name in feature.get("names") or ())
    return _get_names(feature.get("feature"))
