"""Hugging Face Hub datasets, loaded with `datasets`: `hf:OWNER/NAME[@REVISION][[:CONFIG]:SPLIT]`."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import datasets

from lmray.data.base import DataRow
from lmray.data.cells.class_labels import list_class_names
from lmray.data.readers.arrow_types import ArrowConverter, collect_day_fields, list_time_columns
from lmray.data.readers.files import BATCH_ROWS, drop_nested_nulls, replace_nans
from lmray.errors import DataError, did_you_mean

_ID = re.compile(
    r"hf:(?P<id>[\w.-]+(/[\w.-]+)?)(@(?P<revision>[\w./-]+))?(:(?P<config>[\w.-]+)(?=:))?(:(?P<split>[\w.-]+(\[[\w:%.-]*\])?))?"
)
LOCAL_DATA_HINT = "check the id and the network, or use local data: a file, a folder, or a glob of downloaded files"


def open_dataset(source: str, named: tuple[str, ...] = ()) -> tuple[Iterator[DataRow], str, str | None]:
    """Returns the rows of one split (default: `train`) located as `SOURCE:row`, the dataset's fingerprint and its
    commit. Rows are streamed from the library's memory-mapped files. `named` are the fields that the job reads.

    Raises DataError for an invalid id, or if the dataset, configuration or split cannot be loaded.
    """
    match = _ID.fullmatch(source)
    where = f"data source `{source}`"
    if match is None:
        allowed = "hf:OWNER/NAME, hf:OWNER/NAME:SPLIT or hf:OWNER/NAME:CONFIG:SPLIT; `@REVISION` after the name"
        raise DataError(where, "is not a valid dataset id", allowed=allowed)
    split = match["split"] or "train"
    dataset = _load(match["id"], match["config"], split, where, match["revision"])
    name = f"hf:{match['id']}:" + (f"{match['config']}:" if match["config"] else "") + split
    return _iter_rows(dataset, name, named), dataset._fingerprint, _find_commit(dataset)


def read_features(source: str) -> dict[str, Any]:
    """The types of the columns of a `source` that `open_dataset` accepts, as the library writes them into files."""
    match = _ID.fullmatch(source)
    assert match is not None
    where = f"data source `{source}`"
    return _load(match["id"], match["config"], match["split"] or "train", where, match["revision"]).features.to_dict()


def _find_commit(dataset: datasets.Dataset) -> str | None:
    """The commit is part of the library's download URLs and cache paths."""
    paths = [*(dataset.info.download_checksums or ()), *(file["filename"] for file in dataset.cache_files)]
    return next((match[1] for path in paths if (match := re.search(r"[@/]([0-9a-f]{40})/", str(path)))), None)


def _load(name: str, config: str | None, split: str, where: str, revision: str | None) -> Any:
    try:
        with _progress_bars_on_tty():
            return datasets.load_dataset(name, config, split=split, **({"revision": revision} if revision else {}))  # type: ignore[arg-type]
    except Exception as error:  # the library and the network raise many types
        message = next((line for line in str(error).splitlines() if line.strip()), type(error).__name__)
        raise DataError(where, f"cannot be loaded: {message}", hint=_make_hint(str(error), split)) from None


@contextmanager
def _progress_bars_on_tty() -> Iterator[None]:
    """Hides the library's progress bars unless stderr is a terminal."""
    hidden = datasets.are_progress_bars_disabled()
    if not sys.stderr.isatty():
        datasets.disable_progress_bars()
    try:
        yield
    finally:
        if not hidden:
            datasets.enable_progress_bars()


def _make_hint(message: str, split: str) -> str:
    """Suggests a valid split or configuration, or else local data."""
    known = re.findall(r"'([\w.-]+)'", message.partition("[")[2])
    if "split" in message.lower() and known:
        return did_you_mean(split, known) or f"write one of its splits after the id: {', '.join(known)}"
    if "config" in message.lower() and known:
        return f"write a configuration and a split after the id: `:{known[0]}:train`"
    return LOCAL_DATA_HINT


def _disable_image_decoding(feature: Any) -> None:
    """Images then come as `{bytes, path}`. The library would decode them without limits, and fetch those at URLs."""
    if isinstance(feature, datasets.Image):
        feature.decode = False
    elif isinstance(feature, dict):
        for inner in feature.values():
            _disable_image_decoding(inner)
    elif hasattr(feature, "feature"):
        _disable_image_decoding(feature.feature)


def _iter_rows(dataset: datasets.Dataset, name: str, named: tuple[str, ...]) -> Iterator[DataRow]:
    _disable_image_decoding(dataset.info.features)
    class_names = list_class_names(dataset.features.to_dict())
    schema = dataset.features.arrow_schema
    columns = list_time_columns(schema)
    batches = dataset.select_columns(columns).with_format("arrow").iter(BATCH_ROWS) if columns else ()
    converter = ArrowConverter(schema, collect_day_fields(batches))
    for number, value in enumerate(dataset, start=1):
        yield DataRow(f"{name}:{number}", drop_nested_nulls(converter.convert(replace_nans(value)), named), class_names)
