"""Chooses the data files among those of a folder or a glob, by their names: alike on a disk and in a bucket."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

from lmray.config.paths import is_reserved
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.files import SUFFIXES, TABLES, TEXTS
from lmray.data.readers.folder_splits import Split, select_split
from lmray.data.readers.partitions import Partition
from lmray.errors import DataError

METADATA_FILES = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json")
OTHER_TABLES = (".orc", ".avro", ".feather", ".ipc", ".pq", ".parq", ".snappy", ".lz4", ".deflate", ".zstd")
"""Suffixes of the formats and codecs of data platforms that are not read from a folder."""
MAX_NAMED = 4
_BARE_PART = re.compile(r"\d{6}_\d+(_copy_\d+)?|\d{8}_\d{6}_\d{5}_[\w-]+|part-([mr]-)?\d{5}[\w-]*(\.c\d{3})?")
"""The data files of Hive, Trino and Hadoop, whose names have no suffix."""


@dataclass(frozen=True)
class Listing:
    """The files to read for a source."""

    files: tuple[Path, ...]
    notes: tuple[str, ...] = ()
    """Notes on what is left out."""
    partitions: Mapping[Path, tuple[Partition, ...]] = field(default_factory=dict)
    urls: Mapping[Path, str] = field(default_factory=dict)
    """The address of each downloaded file."""


def _is_data_file(file: Path) -> bool:
    return get_file_type(file) in SUFFIXES or _is_table(file)


def _is_table(file: Path) -> bool:
    return get_file_type(file) in TABLES or _BARE_PART.fullmatch(file.name) is not None


def select_in_folder(source: str, folder: Path, files: Sequence[Path], split: Split | None) -> Listing:
    """The data files of `split` among all `files` below `folder`. Text files count only if there are no tables, so
    that a README.txt is not read as data. Raises DataError if there are none."""
    visible, reserved = _remove_hidden(folder, sorted(files))
    visible = _remove_metadata(visible)
    tables = [file for file in visible if _is_table(file)]
    plain = [file for file in tables if get_file_type(file) != ".xlsx"]  # a workbook beside them is likely their origin
    found = plain or tables or [file for file in visible if get_file_type(file) in TEXTS]
    selected = found if split is None else select_split(folder, found, split)

    notes = _describe(f"read as `{split}` split, without", sorted(set(found).difference(selected)), folder)
    notes += _describe("workbooks next to other tables are not read:", sorted(set(tables).difference(found)), folder)
    notes += _describe_skipped(folder, reserved, visible)
    if not selected:
        hint = (
            "name a file or folder that starts with `_` itself" if reserved else "give a folder with such files in it"
        )
        problem = "; ".join(["holds no data files", *notes])
        raise DataError(f"data source `{source}`", problem, allowed=" ".join(SUFFIXES), hint=hint)
    return Listing(tuple(selected), tuple(f"{source}: {note}" for note in notes))


def select_matches(
    source: str, pattern: Path, files: Sequence[Path], folders: Sequence[Path], *, only_known_types: bool = False
) -> Listing:
    """The `files` that `pattern` matches, without hidden ones. The `folders` that it matches are named, if nothing in
    them is read. Raises DataError if no file is left."""
    root = find_glob_root(pattern)
    spelled = pattern.relative_to(root).parts
    visible, reserved = _remove_hidden(root, sorted(files), spelled)
    selected = [file for file in visible if _is_data_file(file) or not only_known_types]

    parents = {parent for folder in {file.parent for file in selected} for parent in (folder, *folder.parents)}
    unread, _ = _remove_hidden(root, sorted(set(folders) - parents - {root}), spelled)
    notes = _describe("matches folders, which are not read:", unread, root)
    notes += _describe_skipped(root, reserved, visible if only_known_types else [])
    if not selected:
        hint = f"for the files in them, write `{source.rstrip('/')}/**/*`" if unread else None
        problem = "; ".join(["names no data files", *notes])
        raise DataError(f"data source `{source}`", problem, allowed=" ".join(SUFFIXES), hint=hint)
    return Listing(tuple(selected), tuple(f"{source}: {note}" for note in notes))


def find_glob_root(pattern: Path) -> Path:
    """The folder before the first wildcard."""
    return next(folder for folder in pattern.parents if not re.search(r"[*?\[]", str(folder)))


def _remove_hidden(root: Path, paths: Sequence[Path], spelled: Sequence[str] = ()) -> tuple[list[Path], list[Path]]:
    """The visible `paths`, and the data files that a leading `_` hides. As in a shell, a name is not hidden from a
    part of a glob that has `spelled` its first character."""

    def is_spelled(name: str) -> bool:
        return any(part[0] == name[0] and (part == name or fnmatchcase(name, part)) for part in spelled)

    visible = []
    reserved = []
    for path in paths:
        names = [name for name in path.relative_to(root).parts if not is_spelled(name)]
        if any(name.startswith((".", "~$")) for name in names):
            continue
        if not any(map(is_reserved, names)):
            visible.append(path)
        elif _is_data_file(path):
            reserved.append(path)
    return visible, reserved


def _remove_metadata(files: Sequence[Path]) -> list[Path]:
    """`files` without what `save_to_disk` writes beside the rows: descriptions, its state, cached results of `map`."""
    with_arrow = {file.parent for file in files if file.suffix == ".arrow"}
    saved = {file.parent for file in files if file.name == "state.json"} & with_arrow
    return [
        file
        for file in files
        if file.name not in METADATA_FILES
        and (file.parent not in saved or (file.suffix == ".arrow" and not file.name.startswith("cache-")))
    ]


def _describe_skipped(root: Path, reserved: Sequence[Path], visible: Sequence[Path]) -> list[str]:
    unknown = [file for file in visible if get_file_type(file) in OTHER_TABLES]
    notes = _describe("paths that start with `_` are not read:", reserved, root)
    return notes + _describe("files of other formats are not read:", unknown, root)


def _describe(reason: str, paths: Sequence[Path], root: Path) -> list[str]:
    """A note that names the first of `paths`, if there are any."""
    if not paths:
        return []
    named = ", ".join(str(path.relative_to(root)) for path in paths[:MAX_NAMED])
    rest = f" and {len(paths) - MAX_NAMED} more" if len(paths) > MAX_NAMED else ""
    return [f"{reason} {named}{rest}"]
