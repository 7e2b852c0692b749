"""The column of a source that holds its images."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from lmray.data.base import DataRow
from lmray.data.images.files import is_data_url, unwrap_reference
from lmray.data.readers.downloads import is_url
from lmray.data.readers.sources import HUB_PREFIX

IMAGE_COLUMNS = ("images", "image", "image_paths", "image_path")
"""Names that are read without a mapping, in any letter case."""
PATH_TAG = re.compile(r"<img>([^<>\n]+)</img>")
"""Qwen-VL's way to put an image into a text."""
_PICTURE_LINK = re.compile(r"<img>([^<>\n]+)</img>|<img\s[^<>]*?src=[\"']([^\"']+)|!\[[^\]\n]*\]\(([^)\s]+)")
_NUMBERED = re.compile(r"(?:image|img)(?:_path)?[ _-]?(\d+)(?:_path|_file_name)?", re.IGNORECASE)
_SUFFIXES = (".png", ".jpg", ".jpeg", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".heic", ".avif", ".svg")
_SIGNATURES = (b"\x89PNG", b"\xff\xd8\xff", b"GIF8", b"BM")


def list_references(cell: object) -> list[Any]:
    """The images in a cell: none, one, a list, or a list as JSON text."""
    if isinstance(cell, str) and cell.lstrip().startswith("["):
        with suppress(ValueError, RecursionError):  # a file name may start with a bracket
            cell = json.loads(cell)
    if isinstance(cell, list | tuple):
        return list(cell)
    cell = cell.strip() if isinstance(cell, str) else cell
    return [] if cell in (None, "", {}) else [cell]


def find_named_columns(row: DataRow) -> list[str]:
    """The columns of `row` that have one of the usual names."""
    named = [column for column in row.value if column.casefold() in IMAGE_COLUMNS]
    return sorted(named, key=lambda column: IMAGE_COLUMNS.index(column.casefold()))


def get_data_folders(row: DataRow) -> list[Path]:
    """The folder of the file that `row` is from; none if it is remote."""
    file = row.where.rpartition(":")[0]
    return [] if is_url(file) or file.startswith(HUB_PREFIX) else [Path(file).absolute().parent]


def is_image_like(reference: object) -> bool:
    """True for an embedded image, and for a path with the suffix of an image."""
    source = unwrap_reference(reference)
    if isinstance(source, bytes):
        return source.startswith(_SIGNATURES) or source[8:12] == b"WEBP"
    if not isinstance(source, str) or is_url(source):
        return False
    return source.startswith(("data:image/", "data:;")) or source.lower().endswith(_SUFFIXES)


def is_description(reference: object, row: DataRow) -> bool:
    """True for a value that cannot stand for an image, such as a caption or a number."""
    source = unwrap_reference(reference)
    if not isinstance(source, str):
        return not isinstance(source, bytes)
    return not (is_image_like(source) or is_url(source) or is_data_url(source) or _exists(source, row))


def guess_image_column(head: Sequence[DataRow], *, exclude: Collection[Any] = ()) -> str | None:
    """The only column, whatever its name, that holds embedded images or paths of image files that exist."""
    found = find_image_columns(head, exclude=exclude)
    return found[0] if len(found) == 1 else None


def find_image_columns(head: Sequence[DataRow], *, exclude: Collection[Any] = ()) -> list[str]:
    columns = [column for column in dict.fromkeys(name for row in head for name in row.value) if column not in exclude]
    return [column for column in columns if _holds_images(head, column)]


def find_numbered_columns(row: DataRow) -> list[str]:
    """Columns such as `image_1` and `image_2`, in the order of their numbers."""
    numbers = {column: int(match[1]) for column in row.value if (match := _NUMBERED.fullmatch(column))}
    return sorted(numbers, key=numbers.__getitem__)


def links_to_image(text: str, row: DataRow) -> bool:
    """Whether `text` has an `<img>` tag or a Markdown picture whose image is embedded or beside the data."""
    if "<img" not in text and "![" not in text:
        return False
    sources = (unwrap_reference("".join(groups)) for groups in _PICTURE_LINK.findall(text))
    return any(is_image_like(source) and (is_data_url(source) or _exists(source, row)) for source in sources)


def _holds_images(head: Sequence[DataRow], column: str) -> bool:
    sources = [(unwrap_reference(item), row) for row in head for item in list_references(row.value.get(column))]
    is_there = (not isinstance(source, str) or is_data_url(source) or _exists(source, row) for source, row in sources)
    return all(is_image_like(source) for source, _ in sources) and any(is_there)


def _exists(path: str, row: DataRow) -> bool:
    return any(os.path.isfile(folder / path) for folder in get_data_folders(row))
