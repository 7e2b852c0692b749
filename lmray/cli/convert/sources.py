"""The arguments of `datasets.load_dataset` as lmray's data sources, and a look at their columns."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from lmray.cli.convert.conversion import Conversion
from lmray.config.other_tools import AXOLOTL
from lmray.data.readers.folder_splits import Split, find_split, select_split
from lmray.data.readers.sources import find_files, open_source
from lmray.errors import DataError

BUILDERS = ("json", "csv", "parquet", "arrow", "text")
HUB = "https://huggingface.co/datasets"
_PATH = re.compile(r"^[./~]|://|\.(jsonl?|csv|parquet|arrow|txt)$")


def locate_datasets(
    c: Conversion, path: str, name: str, split: str, data_files: str = "", *, role: Split = "train"
) -> list[str]:
    """The sources for the keys that hold these arguments. `role`: what the job uses them for."""
    location = str(c.require(path))
    part = str(c.get(split, "train"))
    files = c.get(data_files, [])
    is_by_split = isinstance(files, dict)
    files = files.get(part.partition("[")[0], []) if isinstance(files, dict) else files
    files = [str(file) for file in (files if isinstance(files, list) else [files])]
    local = None if location in BUILDERS else c.config.find_path(location)
    is_on_hub = not (local or location in BUILDERS or _PATH.search(location))
    revision = c.get(f"{path.rpartition('.')[0]}.revision")
    if is_on_hub and not files:
        if "+" in part:
            c.refuse(split, "a source for each split")
        configs = [f":{config}" for config in c.get_names(name)] or [""]
        return [f"hf:{location}{f'@{revision}' if revision else ''}{config}:{part}" for config in configs]
    if local and not files and (selected := _select_files(local, part, role)):
        return selected
    if part != "train" and not (part.isalpha() and ((is_by_split and files) or ("test" in split and not local))):
        c.refuse(split, "that split's files as the `source`, with `max_rows` for its first rows")
    is_axolotl_local = c.config.tool == AXOLOTL and not is_on_hub and "://" not in location
    if (
        is_axolotl_local
        and (os.path.isfile(local or "") or os.path.splitext(location)[1])
        and not os.path.isdir(local or "")
    ):
        return [local or location]  # it ignores `data_files`
    if files and (location in BUILDERS or is_axolotl_local):
        return [c.config.find_path(file) or file for file in files]
    folder = f"{HUB}/{location}/resolve/{revision or 'main'}" if is_on_hub else local or location
    return [file if os.path.isabs(file) else f"{folder}/{file}" for file in files] or [folder]


def _select_files(source: str, part: str, role: Split) -> list[str]:
    """The files that `datasets` reads as the split `part` of a folder; the folder, if a job would read just those."""
    folder = Path(source).expanduser()
    try:
        files = find_files(source, None) if folder.is_dir() and part.isalpha() else ()
    except DataError:
        return []
    wanted = [file for file in files if find_split(file.relative_to(folder)) == (find_split(Path(part)) or part)]
    return [source] if wanted and wanted == select_split(folder, files, role) else list(map(str, wanted))


def count_rows(source: str) -> int | None:
    """The number of rows of `source`; None if it cannot be read here."""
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
