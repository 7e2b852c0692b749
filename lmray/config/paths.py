"""Where a relative path in a job leads: from the folder in which the command is given; where there is nothing, from
that of the job file in which it is written."""

from __future__ import annotations

import glob
import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from lmray.config.annotations import HoldsPath, marked
from lmray.config.base import Config
from lmray.config.reader import Document

FETCHED = ("pypi:", "hf:", "python:", "artifact:", "${")
"""What sources begin with that are no paths; the last, in a pipeline, refers to what another step gives."""
ENTRY = re.compile(r"(?P<path>.*dataset_info\.json)(:(?P<name>.+))?")
"""A data set in a folder of LLaMA-Factory."""
BESIDE = "the folder of the job file"
"""Where one is looked for after the current folder, for messages."""


_HERE = ContextVar("folder of the file that is decoded", default=Path())


@contextmanager
def decoding_file_in(folder: Path) -> Iterator[None]:
    """Within the block `found` looks into `folder`, too."""
    before = _HERE.set(folder)
    try:
        yield
    finally:
        _HERE.reset(before)


def found(text: str) -> Path:
    """The path `text`, for fields whose file is read as they are decoded."""
    path = Path(text).expanduser()
    return path if path.exists() or not (beside := _HERE.get() / path).exists() else beside


def entry_file(source: str) -> str | None:
    """The `dataset_info.json` that `source` names an entry of; None for a source of another kind."""
    match = ENTRY.fullmatch(source)
    return match["path"] if match else None


def is_relative(text: str) -> bool:
    """Whether `text` can be a relative path; it may be the name of a model, or of an artifact, all the same."""
    return not (text.startswith((*FETCHED, "~")) or "://" in text or Path(text).is_absolute())


def leads_from(folder: Path, text: str) -> bool:
    """Whether the relative path or pattern `text` leads to something in `folder`."""
    path = folder / (entry_file(text) or text)
    return path.exists() or bool(files_matching(path))


def files_matching(pattern: Path) -> list[Path]:
    """The files that `pattern` names, sorted; where it names none, those in a folder whose own name holds brackets."""
    if not glob.has_magic(str(pattern)):
        return []
    there = next((parent for parent in pattern.parents if parent.exists()), Path())
    inside = str(pattern.relative_to(there))
    for one in (str(pattern), str(Path(glob.escape(str(there)), inside))):
        found = sorted(Path(file) for file in glob.glob(one, recursive=True) if Path(file).is_file())
        if found:
            return found
    return []


def paths(config: Config) -> Iterator[tuple[str, str, HoldsPath]]:
    """Dotted key, text and mark of every path in `config`."""
    for place, text, mark in marked(config, HoldsPath):
        if text:
            yield ".".join(map(str, place)), text, mark


def found_beside(config: Config, document: Document) -> dict[str, str]:
    """Relative paths in `config`, decoded from `document`, that lead to nothing from here and to something from the
    file in which they stand: by dotted key, how they are written from here."""
    found = {}
    for place, text, mark in marked(config, HoldsPath):
        folder = document.folder(place)
        if not text or mark.is_made or folder is None or not is_relative(text) or leads_from(Path(), text):
            continue
        if mark.or_name and ("/" not in text if mark.names is None else text in mark.names):
            continue
        if leads_from(folder, text):
            found[".".join(map(str, place))] = str(folder / text)
    return found
