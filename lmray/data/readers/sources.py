"""Resolves a job's `source`: files, folders, globs, wheels, URLs, Hub datasets and LLaMA-Factory entries."""

from __future__ import annotations

import ast
import re
import sys
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from difflib import get_close_matches
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import Any

from lmray.config import dump
from lmray.config.paths import JOB_FOLDER, glob_files, is_relative
from lmray.data.base import DataRow, Mapping
from lmray.data.readers import digits
from lmray.data.readers.blocks import RowBlock
from lmray.data.readers.data_file import KNOWN_COLUMNS, DataFile, raise_error
from lmray.data.readers.dataset_info import is_entry, read_entry
from lmray.data.readers.downloads import download, is_url
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.files import SUFFIXES, TABLES, TEXTS, read_pieces, read_rows
from lmray.data.readers.folder_splits import Split, select_split
from lmray.errors import ArtifactError, DataError, did_you_mean
from lmray.storage.files import sha256_file
from lmray.storage.wheels import fetch_wheel

HUB_PREFIX = "hf:"
METADATA_FILES = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json")
MODULE_PREFIX = "python:"
_MODULE = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")


@dataclass(frozen=True)
class OpenedSource:
    """The lazily read rows of a source."""

    rows: Iterator[DataRow]
    mapping: Mapping | None
    """The mapping that the job or the source specifies, if any."""
    inputs: tuple[Any, ...]
    """The source's part of the cache key, as JSON: file names and digests, or a dataset's fingerprint."""
    notes: list[str] = field(default_factory=list)
    """Notes on files and sheets that are not read; complete once `rows` is exhausted."""
    commit: str | None = None
    """The commit of a Hub dataset."""
    folder: Path | None = None
    """The data folder of a LLaMA-Factory entry, which its image paths start from."""
    pieces: Iterator[DataRow | RowBlock] | None = None
    """An alternative to `rows`: the same rows, but unparsed where the format allows it."""


def open_source(
    source: str,
    mapping: Mapping | None,
    *,
    encoding: str | None = None,
    columns: tuple[str, ...] = (),
    bad_row: Callable[[DataError], None] = raise_error,
    sheet: str | None = None,
    split: Split | None = None,
    header_row: int | None = None,
) -> OpenedSource:
    """Opens `source` with the job's `mapping`. `split` selects files in a folder that has several splits; the other
    options are those of `read_rows`. Raises DataError if nothing is found."""
    if is_entry(source):
        entry = read_entry(source, mapping)
        inner = open_source(
            entry.source,
            None,
            encoding=encoding,
            columns=_list_columns(entry.mapping, entry.definition),
            bad_row=bad_row,
            sheet=sheet,
            split=split,
            header_row=header_row,
        )
        inputs = (*inner.inputs, entry.definition, dump(entry.mapping))
        rows = map(entry.adapt, inner.rows)
        return OpenedSource(rows, entry.mapping, inputs, inner.notes, inner.commit, entry.folder)
    if source.startswith(HUB_PREFIX):
        hub = import_module("lmray.data.readers.hub")  # lazy: `datasets` is slow to import, and most jobs read files
        rows, fingerprint, commit = hub.open_dataset(source)
        return OpenedSource(rows, mapping, (fingerprint, commit), commit=commit)
    if source == digits.SOURCE:
        return OpenedSource(digits.read_digits(), mapping, (source, digits.find_version()))
    if source.startswith(MODULE_PREFIX):
        path = find_module_file(source)
        return OpenedSource(read_module_texts(source, path), mapping, (source, _hash_file(path, None)))
    return _open_files(
        source,
        mapping,
        encoding=encoding,
        columns=columns,
        bad_row=bad_row,
        sheet=sheet,
        split=split,
        header_row=header_row,
    )


def _select_files(source: str, found: tuple[Path, ...], split: Split | None) -> tuple[tuple[Path, ...], list[str]]:
    """The files to read among those `found` for `source`, and notes on the files of a folder that are left out."""
    folder = Path(source).expanduser()
    if is_url(source) or not folder.is_dir():
        return found, []

    files = found if split is None else tuple(select_split(folder, found, split))
    notes = []
    all_found = set(found)
    others = sorted(all_found.difference(files))
    if others:
        notes.append(f"{source}: read as `{split}` split, without {_format_files(others, folder)}")
    workbooks = [file for file in _list_files(folder) if get_file_type(file) == ".xlsx" and file not in all_found]
    if workbooks:
        notes.append(f"{source}: workbooks next to other tables are not read: {_format_files(workbooks, folder)}")
    return files, notes


def _open_files(
    source: str,
    mapping: Mapping | None,
    *,
    encoding: str | None,
    columns: tuple[str, ...],
    bad_row: Callable[[DataError], None],
    sheet: str | None,
    split: Split | None,
    header_row: int | None,
) -> OpenedSource:
    """Opens a `source` that consists of files, local or downloaded; the arguments are those of `open_source`."""
    urls = download(source) if is_url(source) else dict.fromkeys(find_files(source, mapping))
    files, notes = _select_files(source, tuple(urls), split)
    input_files = mapping.list_input_files(files) if mapping else files
    inputs = tuple((urls.get(path) or str(path), _hash_file(path, urls.get(path))) for path in input_files)

    columns = (*columns, *_list_columns(mapping))

    def read(path: Path) -> Iterator[DataRow]:
        assert path in input_files, f"the mapping's input files omit {path}"
        return read_rows(
            path,
            urls.get(path),
            columns=columns,
            encoding=encoding,
            bad_row=bad_row,
            sheet=sheet,
            header_row=header_row,
            note=notes.append,
        )

    def split_file(path: Path) -> Iterator[DataRow | RowBlock]:
        file = DataFile(
            path,
            urls.get(path) or str(path),
            columns=(*KNOWN_COLUMNS, *columns),
            encoding=encoding,
            bad_row=bad_row,
            sheet=sheet,
            header_row=header_row,
            note=notes.append,
        )
        return read_pieces(file)

    rows = mapping.read_rows(files, read) if mapping else chain.from_iterable(map(read, files))
    joins_files = mapping is not None and type(mapping).read_rows is not Mapping.read_rows
    pieces = None if joins_files else chain.from_iterable(map(split_file, files))
    return OpenedSource(iter(rows), mapping, (*inputs, *notes), notes, pieces=pieces)


def _format_files(files: list[Path], folder: Path) -> str:
    named = ", ".join(str(file.relative_to(folder)) for file in files[:4])
    return named + (f" and {len(files) - 4} more" if len(files) > 4 else "")


def _list_columns(mapping: Mapping | None, definition: dict[str, Any] | None = None) -> tuple[str, ...]:
    """The column names that `mapping` reads or a LLaMA-Factory entry lists."""
    named = (definition or {}).get("columns") or {}
    fields = [value for _, value in mapping or ()]
    return tuple(value for value in (*fields, *named.values()) if isinstance(value, str))


def _hash_file(path: Path, url: str | None) -> str:
    try:
        return sha256_file(path)
    except OSError as error:
        raise DataError(url or str(path), f"cannot be read: {error.strerror or error}") from None


def find_files(source: str, mapping: Mapping | None) -> tuple[Path, ...]:
    """The sorted files of `source`: a path, a glob, a folder, or `pypi:PACKAGE[==VERSION][/PATH IN THE WHEEL]`.

    In a folder, text files count only if there are no tables, so that a README.txt is not read as data. Raises
    DataError if nothing is found.
    """
    if source.startswith("pypi:"):
        return _find_in_wheel(source, mapping)
    path = Path(source).expanduser()
    if path.is_dir():
        files = _find_in_folder(path)
    else:
        files = [path] if path.is_file() else glob_files(path)
    if not files:
        where = f"data source `{source}`"
        allowed = " ".join(SUFFIXES)
        if path.is_dir():
            raise DataError(where, "holds no data files", allowed=allowed, hint="give a folder with such files in it")
        hint = _suggest_file(path) or "use a file, folder, glob, URL, pypi:PACKAGE, hf:OWNER/NAME or python:MODULE"
        searched = f", looked in {Path.cwd()} and in {JOB_FOLDER}" if is_relative(source) else ""
        raise DataError(where, f"no such file{searched}", allowed=allowed, hint=hint)
    return tuple(files)


def _list_files(folder: Path) -> list[Path]:
    def is_visible(file: Path) -> bool:
        return file.is_file() and not any(part.startswith((".", "~$")) for part in file.relative_to(folder).parts)

    return sorted(file for file in folder.rglob("*") if is_visible(file) and file.name not in METADATA_FILES)


def _find_in_folder(folder: Path) -> list[Path]:
    files = _list_files(folder)
    saved = {file.parent for file in files if file.name == "state.json" and any(file.parent.glob("*.arrow"))}
    # `save_to_disk` also writes its state and the cached results of `map`.
    files = [
        file
        for file in files
        if file.parent not in saved or (file.suffix == ".arrow" and not file.name.startswith("cache-"))
    ]
    tables = [file for file in files if get_file_type(file) in TABLES]
    plain = [file for file in tables if get_file_type(file) != ".xlsx"]  # a workbook beside them is likely their origin
    return plain or tables or [file for file in files if get_file_type(file) in TEXTS]


def _suggest_file(path: Path) -> str | None:
    """Suggests the data file in the same folder with the most similar stem."""
    if not path.parent.is_dir():
        return None
    names = {file.stem: file.name for file in sorted(path.parent.iterdir()) if get_file_type(file) in SUFFIXES}
    near = get_close_matches(path.stem, names, n=1)
    return f"did you mean `{names[near[0]]}`?" if near else None


def _find_in_wheel(source: str, mapping: Mapping | None) -> tuple[Path, ...]:
    where = f"data source `{source}`"
    package, _, member = source.removeprefix("pypi:").partition("/")
    try:
        folder = fetch_wheel(package)
    except ArtifactError as error:
        raise DataError(where, error.found, allowed=error.allowed, hint=error.hint) from None
    members = None
    if member:
        members = (member,)
    elif mapping:
        members = mapping.list_archive_members()
    if members is None:
        hint = f"write `pypi:{package}/FOLDER/FILE.jsonl`, or name a mapping that knows the package"
        raise DataError(where, "names no file in the wheel", hint=hint)
    files = tuple(folder / name for name in members)
    for file in files:
        if not file.resolve().is_relative_to(folder.resolve()) or not file.is_file():
            paths = (path for path in folder.rglob("*") if get_file_type(path) in SUFFIXES)
            names = sorted(path.relative_to(folder).as_posix() for path in paths)
            raise DataError(where, f"the wheel has no such file: {member}", allowed=", ".join(names[:8]))
    return files


def find_module_file(source: str) -> Path:
    """The source file of the module. Raises DataError if it is not in the standard library."""
    where = f"data source `{source}`"
    name = source.removeprefix(MODULE_PREFIX)
    allowed = "modules of the standard library, like `python:pydoc_data.topics`"
    if not _MODULE.fullmatch(name) or name.partition(".")[0] not in sys.stdlib_module_names:
        hint = did_you_mean(name.partition(".")[0], sys.stdlib_module_names)
        raise DataError(where, f"`{name}` is not a module of the standard library", allowed=allowed, hint=hint)
    base = Path(sysconfig.get_path("stdlib"), *name.split("."))
    for path in (base.with_suffix(".py"), base / "__init__.py"):
        if path.is_file():
            return path
    raise DataError(where, f"`{name}` has no source in this Python's library", allowed=allowed)


def read_module_texts(source: str, path: Path) -> Iterator[DataRow]:
    """A row with `name` and `text` for each entry of the module's top-level dicts of texts, as in `pydoc_data.topics`.
    The module is parsed, never imported. Raises DataError if there is none."""
    texts = _find_texts(ast.parse(path.read_bytes()))
    if not texts:
        where = f"data source `{source}`"
        raise DataError(where, "assigns no mapping of names to texts", hint="only dict literals are read")
    for number, (name, text) in enumerate(texts.items(), 1):
        yield DataRow(f"{source}:{number}", {"name": name, "text": text})


def _find_texts(tree: ast.Module) -> dict[str, str]:
    """Merges all top-level `{"name": "text"}` literals."""
    texts: dict[str, str] = {}
    for node in tree.body:
        value = _eval_dict(node.value) if isinstance(node, (ast.Assign, ast.AnnAssign)) else None
        if isinstance(value, dict) and all(isinstance(item, str) for pair in value.items() for item in pair):
            texts |= value
    return texts


def _eval_dict(node: ast.expr | None) -> Any:
    try:
        return ast.literal_eval(node) if isinstance(node, ast.Dict) else None
    except (ValueError, TypeError):  # not a pure literal, or an unhashable key
        return None
