"""What a job calls a source, found: files, folders, globs, wheels, URLs, data sets of the Hub and of LLaMA-Factory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from difflib import get_close_matches
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import Any

from lmray.config import dump
from lmray.config.paths import BESIDE, files_matching, is_relative
from lmray.data.base import Mapping, Row
from lmray.data.readers.data_file import refuse
from lmray.data.readers.dataset_info import is_entry, read_entry
from lmray.data.readers.downloads import download, is_url
from lmray.data.readers.encodings import kind_of
from lmray.data.readers.files import SUFFIXES, TABLES, TEXTS, read_rows
from lmray.data.readers.folder_splits import Split, select_split
from lmray.data.readers.stdlib_source import PREFIX as MODULE_PREFIX
from lmray.data.readers.stdlib_source import module_file, module_texts
from lmray.errors import ArtifactError, DataError
from lmray.storage.files import sha256_file
from lmray.storage.wheels import wheel_folder

HUB = "hf:"
"""What an id of a data set on the Hub begins with."""
DESCRIPTIONS = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json")
"""Files in data folders that are not data."""


@dataclass(frozen=True)
class OpenSource:
    """The rows of a source, read as they are asked for."""

    rows: Iterator[Row]
    mapping: Mapping | None
    """How they become examples, where the job or the source says so."""
    inputs: tuple[Any, ...]
    """What decides the rows, as JSON types: names and digests of files, or the fingerprint of a data set."""
    notes: list[str] = field(default_factory=list)
    """Files and sheets that are not read; complete once all rows are."""
    commit: str | None = None
    """Of a dataset of the Hub."""


def open_source(
    source: str,
    mapping: Mapping | None,
    *,
    encoding: str | None = None,
    columns: tuple[str, ...] = (),
    bad_row: Callable[[DataError], None] = refuse,
    sheet: str | None = None,
    split: Split | None = None,
) -> OpenSource:
    """`source` ready to read with the job's `mapping`; `split`: what to read of a folder that has several; the
    others as for `read_rows`. Raises DataError where there is nothing."""
    if is_entry(source):
        entry = read_entry(source, mapping)
        reading = {"encoding": encoding, "columns": _columns(entry.mapping, entry.definition), "bad_row": bad_row}
        there = open_source(entry.source, None, **reading, sheet=sheet, split=split)
        inputs = (*there.inputs, entry.definition, dump(entry.mapping))
        return OpenSource(map(entry.adapt, there.rows), entry.mapping, inputs, there.notes, there.commit)
    if source.startswith(HUB):
        hub = import_module(
            "lmray.data.readers.hub"
        )  # on use: `datasets` takes long to import, and most jobs read files
        rows, fingerprint, commit = hub.open_dataset(source)
        return OpenSource(rows, mapping, (fingerprint, commit), commit=commit)
    if source.startswith(MODULE_PREFIX):
        path = module_file(source)
        return OpenSource(module_texts(source, path), mapping, (source, _digest(path, None)))
    shown = download(source) if is_url(source) else dict.fromkeys(find_files(source, mapping))
    files, notes, folder = tuple(shown), list[str](), Path(source).expanduser()
    if not is_url(source) and folder.is_dir():
        files = files if split is None else tuple(select_split(folder, files, split))
        if others := sorted(shown.keys() - files):
            notes.append(f"{source}: read as `{split}` split, without {_name_files(others, folder)}")
        if books := [one for one in _list_files(folder) if kind_of(one) == ".xlsx" and one not in shown]:
            notes.append(f"{source}: beside other tables, workbooks are not read: {_name_files(books, folder)}")
    known = mapping.reads(files) if mapping else files
    inputs = tuple((shown.get(path) or str(path), _digest(path, shown.get(path))) for path in known)

    reading = {"encoding": encoding, "columns": (*columns, *_columns(mapping)), "bad_row": bad_row}

    def read(path: Path) -> Iterator[Row]:
        assert path in known, f"`reads` of the mapping leaves out {path}"
        return read_rows(path, shown.get(path), **reading, sheet=sheet, note=notes.append)

    rows = mapping.rows(files, read) if mapping else chain.from_iterable(map(read, files))
    return OpenSource(iter(rows), mapping, (*inputs, *notes), notes)


def _name_files(files: list[Path], folder: Path) -> str:
    named = ", ".join(str(one.relative_to(folder)) for one in files[:4])
    return named + (f" and {len(files) - 4} more" if len(files) > 4 else "")


def _columns(mapping: Mapping | None, definition: dict[str, Any] | None = None) -> tuple[str, ...]:
    """What the columns are called that `mapping` reads, or an entry of LLaMA-Factory names."""
    named = (definition or {}).get("columns") or {}
    fields = [value for _, value in mapping or ()]
    return tuple(value for value in (*fields, *named.values()) if isinstance(value, str))


def _digest(path: Path, shown: str | None) -> str:
    try:
        return sha256_file(path)
    except OSError as error:
        raise DataError(shown or str(path), f"cannot be read: {error.strerror or error}") from None


def find_files(source: str, mapping: Mapping | None) -> tuple[Path, ...]:
    """The files of `source`, sorted: a path, a glob, a folder, or `pypi:PACKAGE[==VERSION][/PATH IN THE WHEEL]`.

    Of a folder all tables are taken; texts where it holds no tables, so that a README.txt is no data. Raises DataError
    where nothing is found.
    """
    if source.startswith("pypi:"):
        return _wheel_files(source, mapping)
    path = Path(source).expanduser()
    if path.is_dir():
        found = _in_folder(path)
    else:
        found = [path] if path.is_file() else files_matching(path)
    if not found:
        where, allowed = f"data source `{source}`", " ".join(SUFFIXES)
        if path.is_dir():
            raise DataError(where, "holds no data files", allowed=allowed, hint="give a folder with such files in it")
        hint = _neighbour(path) or "give a file, a folder, a glob, a URL, pypi:PACKAGE, hf:OWNER/NAME or python:MODULE"
        looked = f", looked in {Path.cwd()} and in {BESIDE}" if is_relative(source) else ""
        raise DataError(where, f"no such file{looked}", allowed=allowed, hint=hint)
    return tuple(found)


def _list_files(folder: Path) -> list[Path]:
    def shown(file: Path) -> bool:
        return file.is_file() and not any(part.startswith((".", "~$")) for part in file.relative_to(folder).parts)

    return sorted(file for file in folder.rglob("*") if shown(file) and file.name not in DESCRIPTIONS)


def _in_folder(folder: Path) -> list[Path]:
    files = _list_files(folder)
    saved = {file.parent for file in files if file.name == "state.json" and any(file.parent.glob("*.arrow"))}
    # Beside the rows of `save_to_disk` lie its state, and the cached results of `map`.
    files = [
        one
        for one in files
        if one.parent not in saved or (one.suffix == ".arrow" and not one.name.startswith("cache-"))
    ]
    tables = [file for file in files if kind_of(file) in TABLES]
    plain = [file for file in tables if kind_of(file) != ".xlsx"]  # beside them, a workbook is their source
    return plain or tables or [file for file in files if kind_of(file) in TEXTS]


def _neighbour(path: Path) -> str | None:
    """The data file beside a missing one whose name, without the suffix, is nearest."""
    if not path.parent.is_dir():
        return None
    names = {file.stem: file.name for file in sorted(path.parent.iterdir()) if kind_of(file) in SUFFIXES}
    near = get_close_matches(path.stem, names, n=1)
    return f"did you mean `{names[near[0]]}`?" if near else None


def _wheel_files(source: str, mapping: Mapping | None) -> tuple[Path, ...]:
    package, _, member = source.removeprefix("pypi:").partition("/")
    try:
        folder = wheel_folder(package)
    except ArtifactError as error:
        raise DataError(f"data source `{source}`", error.found, allowed=error.allowed, hint=error.hint) from None
    members = (member,) if member else mapping.members() if mapping else None
    if members is None:
        hint = f"write `pypi:{package}/FOLDER/FILE.jsonl`, or name a mapping that knows the package"
        raise DataError(f"data source `{source}`", "names no file in the wheel", hint=hint)
    found = tuple(folder / name for name in members)
    for file in found:
        if not file.resolve().is_relative_to(folder.resolve()) or not file.is_file():
            names = sorted(
                path.relative_to(folder).as_posix() for path in folder.rglob("*") if kind_of(path) in SUFFIXES
            )
            raise DataError(
                f"data source `{source}`", f"the wheel has no such file: {member}", allowed=", ".join(names[:8])
            )
    return found
