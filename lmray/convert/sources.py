"""The arguments of `datasets.load_dataset` as lmray's data sources, and a look at their columns."""

from __future__ import annotations

import os
import re
from typing import Any

from lmray.convert.conversion import Conversion
from lmray.data.readers.sources import open_source
from lmray.errors import DataError

BUILDERS = ("json", "csv", "parquet", "arrow", "text")
HUB = "https://huggingface.co/datasets"
_PATH = re.compile(r"^[./~]|://|\.(jsonl?|csv|parquet|arrow|txt)$")


def locate_datasets(c: Conversion, path: str, name: str, split: str, data_files: str = "") -> list[str]:
    """The sources for the keys that hold these arguments."""
    location, part, files = str(c.require(path)), str(c.get(split, "train")), c.get(data_files, [])
    files = files.get(part.partition("[")[0], []) if isinstance(files, dict) else files
    files = [str(file) for file in (files if isinstance(files, list) else [files])]
    local = None if location in BUILDERS else c.config.find_path(location)
    is_on_hub = not (local or location in BUILDERS or _PATH.search(location))
    revision = c.get(f"{path.rpartition('.')[0]}.revision")
    if is_on_hub and not files:
        if "+" in part:
            c.refuse(split, "a source for each split")
        config = f":{c.get(name)}" if c.has(name) else ""
        return [f"hf:{location}{f'@{revision}' if revision else ''}{config}:{part}"]
    if part != "train" and not ("test" in split and part.isalpha()):
        c.refuse(split, "that split's files as the `source`, with `max_rows` for its first rows")
    if location in BUILDERS and files:
        return [c.config.find_path(file) or file for file in files]
    folder = f"{HUB}/{location}/resolve/{revision or 'main'}" if is_on_hub else local or location
    return [file if os.path.isabs(file) else f"{folder}/{file}" for file in files] or [folder]


def count_rows(source: str) -> int | None:
    """None if `source` cannot be read here."""
    try:
        return sum(1 for _ in open_source(source, None, split="train").rows)
    except DataError:
        return None


def read_first_row(c: Conversion, source: str) -> dict[str, Any] | None:
    """The first row of `source`; None, with a note, if it cannot be read here."""
    try:
        row = next(open_source(source, None, split="train").rows, None)
    except DataError as error:
        c.note(f"{source} could not be read ({error.found[:80]}); convert again once it can")
        return None
    return None if row is None else {column: value for column, value in row.value.items() if value is not None}
