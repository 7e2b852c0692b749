"""Resolving relative paths in a job: against the working directory first, then against the job file's folder."""

from __future__ import annotations

import glob
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lmray.config.annotations import HoldsPath, find_annotated
from lmray.config.base import Config
from lmray.config.places import JOB_FILE_FOLDER
from lmray.config.plugins import allow_plugins
from lmray.config.reader import Document

SOURCE_PREFIXES = ("pypi:", "hf:", "python:", "sklearn:", "artifact:", "${")
"""Prefixes of sources that are not paths; the last refers to the output of a pipeline step."""
ENTRY = re.compile(r"(?P<path>.*dataset_info\.json)(:(?P<name>.+))?")
"""A dataset in a LLaMA-Factory data folder."""
JOB_FOLDER = "the folder of the job file"
"""The fallback location, for messages."""


@contextmanager
def decoding_file_in(folder: Path) -> Iterator[None]:
    """Allows plug-ins to be imported within the block, so it is for the user's own job files only. Plug-ins, and the
    files of `resolve_path`, are also looked up in `folder`."""
    before = JOB_FILE_FOLDER.set(folder)
    try:
        with allow_plugins():
            yield
    finally:
        JOB_FILE_FOLDER.reset(before)


def resolve_path(text: str) -> Path:
    """Resolves `text`, for fields whose file is read while they are decoded."""
    path = Path(text).expanduser()
    return path if path.exists() or not (beside := JOB_FILE_FOLDER.get() / path).exists() else beside


def entry_file(source: str) -> str | None:
    """The `dataset_info.json` that `source` names an entry of; None for other sources."""
    match = ENTRY.fullmatch(source)
    return match["path"] if match else None


def is_relative(text: str) -> bool:
    """Whether `text` can be a relative path. It may still be the name of a model or an artifact."""
    return not (text.startswith((*SOURCE_PREFIXES, "~")) or "://" in text or Path(text).is_absolute())


def exists_in(folder: Path, text: str) -> bool:
    """Whether the relative path or pattern `text` matches something in `folder`."""
    path = folder / (entry_file(text) or text)
    return path.exists() or bool(glob_files(path))


def glob_files(pattern: Path) -> list[Path]:
    """The files among `glob_paths`."""
    return [path for path in glob_paths(pattern) if path.is_file()]


def glob_paths(pattern: Path) -> list[Path]:
    """The sorted files and folders that match `pattern`, and all that is in a partition folder among them. If no file
    matches, brackets in the names of existing folders are taken literally."""
    if not glob.has_magic(str(pattern)):
        return []
    root = next((parent for parent in pattern.parents if parent.exists()), Path())
    inside = str(pattern.relative_to(root))
    paths = set[Path]()
    for candidate in (str(pattern), str(Path(glob.escape(str(root)), inside))):
        matches = [Path(path) for path in glob.glob(candidate, recursive=True)]
        paths.update(matches)
        for folder in matches:
            if is_partition(folder.name):
                paths.update(map(Path, glob.glob(f"{glob.escape(str(folder))}/**/*", recursive=True)))
        if any(path.is_file() for path in paths):
            break
    return sorted(paths)


def is_partition(name: str) -> bool:
    """Whether a folder of this name, `COLUMN=VALUE`, holds a column of the rows below it."""
    return "=" in name[1:]


def leave_partitions(folder: Path) -> Path:
    """`folder` without the partition folders that its path ends with."""
    while is_partition(folder.name):
        folder = folder.parent
    return folder


def is_reserved(name: str) -> bool:
    """Whether a file or folder is a data platform's own, like `_SUCCESS` and `_temporary`, and holds no data."""
    return name.startswith("_") and not is_partition(name)


def list_paths(config: Config) -> Iterator[tuple[str, str, HoldsPath]]:
    """Dotted key, value and annotation of every path in `config`."""
    for place, text, mark in find_annotated(config, HoldsPath):
        if text:
            yield ".".join(map(str, place)), text, mark


def resolve_beside_job(config: Config, document: Document) -> dict[str, str]:
    """Relative paths of `config` that exist only beside the file of `document` that names them: dotted key -> path from
    the working directory."""
    resolved = {}
    for place, text, mark in find_annotated(config, HoldsPath):
        folder = document.folder(place)
        if not text or mark.is_output or folder is None or not is_relative(text) or exists_in(Path(), text):
            continue
        if mark.or_name and ("/" not in text if mark.names is None else text in mark.names):
            continue
        if exists_in(folder, text):
            resolved[".".join(map(str, place))] = str(folder / text)
    return resolved
