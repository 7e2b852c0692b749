"""Resolves a job's `source`: files, folders, globs, wheels, URLs, Hub datasets and LLaMA-Factory entries."""

from __future__ import annotations

import ast
import os
import re
import sys
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from functools import cache, partial
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import Any

from lmray.common.redaction import shorten_url
from lmray.config import dump
from lmray.config.paths import JOB_FOLDER, glob_paths, is_relative
from lmray.data.base import DataRow, Mapping
from lmray.data.fields import list_parents
from lmray.data.readers import digits
from lmray.data.readers.blocks import RowBlock, parse_pieces
from lmray.data.readers.data_file import KNOWN_COLUMNS, DataFile, Quoting, raise_error
from lmray.data.readers.dataset_info import is_entry, read_entry
from lmray.data.readers.downloads import download, is_url
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.files import SUFFIXES, read_pieces, scan_day_fields
from lmray.data.readers.folder_splits import Split
from lmray.data.readers.folders import Listing, find_glob_root, select_in_folder, select_matches
from lmray.data.readers.partitions import find_partitions
from lmray.data.readers.table_formats import check_local_files
from lmray.errors import ArtifactError, DataError, did_you_mean
from lmray.store.storage.files import sha256_file
from lmray.store.storage.wheels import fetch_wheel

HUB_PREFIX = "hf:"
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
    files: tuple[Path, ...] = ()
    """The files that are read; for a URL, their local copies."""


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
    quoting: Quoting | None = None,
    keeps_bad_cells: bool = False,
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
            quoting=quoting,
        )
        inputs = (*inner.inputs, entry.definition, dump(entry.mapping))
        rows = map(entry.adapt, inner.rows)
        return OpenedSource(rows, entry.mapping, inputs, inner.notes, inner.commit, entry.folder)
    if source.startswith(HUB_PREFIX):
        hub = import_module("lmray.data.readers.hub")  # lazy: `datasets` is slow to import, and most jobs read files
        rows, fingerprint, commit = hub.open_dataset(source, _list_columns(mapping))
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
        quoting=quoting,
        keeps_bad_cells=keeps_bad_cells,
    )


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
    quoting: Quoting | None,
    keeps_bad_cells: bool,
) -> OpenedSource:
    """Opens a `source` that consists of files, local or downloaded; the arguments are those of `open_source`."""
    listing = download(source, split) if is_url(source) else _list_local_files(source, mapping, split)
    files = listing.files
    urls = {path: shorten_url(url) for path, url in listing.urls.items()}  # every row's place is named by its file
    notes = list(listing.notes)
    input_files = mapping.list_input_files(files) if mapping else files
    inputs = tuple((listing.urls.get(path) or str(path), _hash_file(path, urls.get(path))) for path in input_files)
    # A relative path does not show the partition folders that it starts in.
    partitions = sorted({repr(found) for found in listing.partitions.values() if found})

    wants_plain_text = set(_list_columns(mapping) or columns) == {"text"}  # `text`, or a LLaMA-Factory corpus
    columns = (*columns, *_list_columns(mapping))
    text_files = dict[bool, str]()
    hashed = set(input_files)
    find_day_fields = cache(partial(scan_day_fields, files))

    def read(path: Path) -> Iterator[DataRow]:
        assert path in hashed, f"the mapping's input files omit {path}"
        return parse_pieces(split_file(path), bad_row)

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
            partitions=listing.partitions.get(path, ()),
            find_day_fields=find_day_fields,
            quoting=quoting,
            wants_plain_text=wants_plain_text,
            keeps_bad_cells=keeps_bad_cells,
        )
        if mapping is None and file.kind in (".txt", ".text"):
            return _check_same_shape(read_pieces(file), file.name, text_files)
        return read_pieces(file)

    rows = mapping.read_rows(files, read) if mapping else chain.from_iterable(map(read, files))
    joins_files = mapping is not None and type(mapping).read_rows is not Mapping.read_rows
    pieces = None if joins_files else chain.from_iterable(map(split_file, files))
    return OpenedSource(iter(rows), mapping, (*inputs, *partitions, *notes), notes, pieces=pieces, files=files)


def _check_same_shape(
    pieces: Iterator[DataRow | RowBlock], name: str, earlier: dict[bool, str]
) -> Iterator[DataRow | RowBlock]:
    """Yields the `pieces` of the text file `name`. `earlier` has a file of its source with running text, under True,
    and one with rows, under False. Raises DataError once it has both."""
    for first in pieces:
        earlier.setdefault(isinstance(first, DataRow) and "text" in first.value, name)
        if len(earlier) > 1:
            found = f"has the lines of a table or labeled lines, but {earlier[True]} is running text"
            hint = "if all files are running text, set `mapping: {name: text}`; else name only those of one kind"
            raise DataError(earlier[False], found, hint=hint)
        yield first
        yield from pieces


def _list_columns(mapping: Mapping | None, definition: dict[str, Any] | None = None) -> tuple[str, ...]:
    """The column names that `mapping` reads or a LLaMA-Factory entry lists."""
    named = (definition or {}).get("columns") or {}
    fields = [item for _, value in mapping or () for item in (value if isinstance(value, tuple) else [value])]
    names = [value for value in (*fields, *named.values()) if isinstance(value, str)]
    return (*names, *filter(None, chain.from_iterable(map(list_parents, names))))


def _hash_file(path: Path, url: str | None) -> str:
    try:
        return sha256_file(path)
    except OSError as error:
        raise DataError(url or str(path), f"cannot be read: {error.strerror or error}") from None


def find_files(source: str, mapping: Mapping | None) -> tuple[Path, ...]:
    """The sorted files of `source`: a path, a glob, a folder, or `pypi:PACKAGE[==VERSION][/PATH IN THE WHEEL]`.
    Raises DataError if nothing is found, and for the files of a table such as Delta Lake's."""
    return _list_local_files(source, mapping, None).files


def _list_local_files(source: str, mapping: Mapping | None, split: Split | None) -> Listing:
    if source.startswith("pypi:"):
        return Listing(_find_in_wheel(source, mapping))

    path = Path(source).expanduser()
    if path.is_dir():
        root = path
        listing = select_in_folder(source, root, [file for file in path.rglob("*") if file.is_file()], split)
    elif path.is_file():
        root = path.parent
        listing = Listing((path,))
    elif matches := glob_paths(path):
        root = find_glob_root(path)
        files = [match for match in matches if match.is_file()]
        listing = select_matches(source, path, files, [match for match in matches if match.is_dir()])
    else:
        hint = _suggest_file(path) or "use a file, folder, glob, URL, pypi:PACKAGE, hf:OWNER/NAME or python:MODULE"
        searched = f", looked in {Path.cwd()} and in {JOB_FOLDER}" if is_relative(source) else ""
        raise DataError(f"data source `{source}`", f"no such file{searched}", allowed=" ".join(SUFFIXES), hint=hint)
    check_local_files(source, root, listing.files)
    return replace(listing, partitions=find_partitions(root, listing.files, full_root=Path(os.path.abspath(root))))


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
