"""The digest of a data source's content. Where the files lie, their names and their times are no part of it."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

from lmray.config.paths import glob_files, is_partition
from lmray.config.places import data_cache_root
from lmray.data.base import DataRow
from lmray.data.images.columns import get_data_folders, is_image_like
from lmray.data.images.files import is_data_url, unwrap_reference
from lmray.data.readers.sources import OpenedSource, open_source
from lmray.data.spec import READER_FIELDS, DataSource, PromptSource
from lmray.errors import DataError
from lmray.store.storage.files import sha256_file, sha256_json, write_atomic

NUM_PROBED_ROWS = 1000
"""A source is searched for the paths of images only if one of this many first rows has such a path."""


def open_for_hashing(source: DataSource | PromptSource) -> OpenedSource:
    """Opens all splits of `source`. Bad rows are left to the job that reads them."""
    options = source.model_dump(include=READER_FIELDS)
    return open_source(source.source, source.mapping, **options, bad_row=lambda error: None)


def hash_source(source: DataSource | PromptSource) -> str:
    """Digest of the files of `source`, or of its rows if it has no files, and of the images that its rows name.

    Raises DataError if the source cannot be found or downloaded.
    """
    opened = open_for_hashing(source)
    files = [part for part in opened.inputs if isinstance(part, tuple)]
    definitions = [part for part in opened.inputs if isinstance(part, dict)]  # of an entry in a `dataset_info.json`
    if not files:
        # The commit of a Hub dataset also moves when only its card is edited.
        rows_digest = _compute_once(opened.inputs, lambda: _hash_rows(opened.rows))
        return sha256_json([rows_digest, definitions, _hash_images(source, open_for_hashing(source))])

    folders = _name_folders([Path(name).parent for name, _ in files])
    digests = [digest for _, digest in files]
    return sha256_json([folders, digests, definitions, _hash_images(source, opened)])


def hash_local_files(text: str) -> str:
    """Digest of a file, or of the visible files of a folder or a glob with their names. Raises DataError for a file
    that cannot be read."""
    path = Path(text).expanduser()
    if path.is_file():
        return _hash_files([path])

    if path.is_dir():
        inside = sorted(file.relative_to(path) for file in path.rglob("*") if file.is_file())
        names = [name for name in inside if not any(part.startswith((".", "__pycache__")) for part in name.parts)]
        files = [path / name for name in names]
    else:
        files = glob_files(path)
        names = [Path(file.name) for file in files]
    return sha256_json([[name.as_posix() for name in names], _hash_files(files)])


def _name_folders(folders: Sequence[Path]) -> list[list[str]]:
    """What the folders of files say about their rows: a partition is a column, and a subfolder may be a split."""
    depth = len(Path(os.path.commonpath(folders)).parts)
    return [[*filter(is_partition, folder.parts[:depth]), *folder.parts[depth:]] for folder in folders]


def _hash_rows(rows: Iterable[DataRow]) -> str:
    digest = hashlib.sha256()
    for row in rows:
        digest.update(json.dumps(row.value, default=_describe_cell).encode())
    return digest.hexdigest()


def _describe_cell(cell: object) -> str:
    return hashlib.sha256(cell).hexdigest() if isinstance(cell, bytes) else str(cell)


def _hash_images(source: DataSource | PromptSource, opened: OpenedSource) -> str:
    """Digest of the image files that the rows of `opened` name."""
    files = dict[Path, None]()
    if isinstance(source, DataSource) and not source.image_files:  # rows from others must not lead to any file
        return _hash_files([])

    with suppress(DataError):  # the job says what is wrong with the rows, and the digest of their file covers them
        head = list(islice(opened.rows, NUM_PROBED_ROWS))
        if source.image_folder or any(any(_find_image_paths(row.value)) for row in head):
            for row in chain(head, opened.rows):
                files |= dict.fromkeys(_locate_images(row, source, opened))
    return _hash_files(list(files))


def _locate_images(row: DataRow, source: DataSource | PromptSource, opened: OpenedSource) -> Iterator[Path]:
    """The existing image files that `row` names, searched as `ImageReader` searches them."""
    if source.image_folder:
        folders = [Path(source.image_folder).expanduser()]
    elif opened.folder:
        folders = [opened.folder, *get_data_folders(row), Path()]
    else:
        folders = get_data_folders(row)

    for text in _find_image_paths(row.value):
        path = os.path.expanduser(text)
        candidates = [Path(path)] if os.path.isabs(path) else [folder / path for folder in folders]
        yield from islice(filter(os.path.isfile, candidates), 1)


def _find_image_paths(cell: object) -> Iterator[str]:
    if isinstance(cell, dict):
        cell = [] if cell.get("bytes") else list(cell.values())  # the path of an embedded image is only its name
    if isinstance(cell, list):
        for part in cell:
            yield from _find_image_paths(part)
    elif isinstance(cell, str) and not is_data_url(cell) and is_image_like(cell):
        yield unwrap_reference(cell)


def _hash_files(files: Sequence[Path]) -> str:
    """Digest of the content of `files`. Files that have not been touched since the last call are not read again."""
    if not files:
        return ""
    try:
        stamps = []
        for file in files:
            status = file.stat()
            stamps.append([ascii(file.absolute()), status.st_size, status.st_mtime_ns, status.st_ctime_ns])
        return _compute_once(stamps, lambda: sha256_json([sha256_file(file) for file in files]))
    except OSError as error:
        raise DataError(str(error.filename), f"cannot be read: {error.strerror or error}") from None


def _compute_once(stamp: object, compute: Callable[[], str]) -> str:
    """The digest that this machine has computed for `stamp`. A stamp only spares reading: a new stamp of the same
    content leads to the same digest."""
    path = data_cache_root() / "data" / f"{sha256_json(stamp)[:32]}.digest"
    with suppress(FileNotFoundError):
        return path.read_text(encoding="utf-8")

    digest = compute()
    write_atomic(path, digest)
    return digest
