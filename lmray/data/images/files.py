"""Image files of a dataset: checked once when it is read, and watched for changes while its cache entry is in use.

Embedded images are written to `embedded_images/` in the cache under their digest, so that examples hold only paths.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from lmray.common.folders import make_folder
from lmray.config.places import data_cache_root
from lmray.data.readers.downloads import is_url
from lmray.data.values import describe_type
from lmray.errors import DataError
from lmray.models.vision.image import Image, read_image
from lmray.models.vision.processor import ImageProcessor
from lmray.store.storage.cache_use import mark_in_use
from lmray.store.storage.files import make_temporary_path

STATS_FILE = "image_files.jsonl"
ALLOWED = "a path, a `data:` URL, or `{bytes, path}`"
_MAX_SHOWN_CHARS = 100
_MAX_PATH_CHARS = 4096
_MAX_KEPT_BYTES = 1024
_MIN_USUAL_SIDE = 64
_MAX_USUAL_ASPECT = 8
_FILE_URL = re.compile(r"file:(?:/{2}(?:localhost)?)?(?=/)", re.IGNORECASE)
Turns = Sequence[dict[str, Any]]


class ImageFiles:
    """Loads the images of one cache entry, and records the state of every file that it looks for."""

    def __init__(self, processor: ImageProcessor | None = None) -> None:
        self.processor = processor
        self._stats: dict[str, list[int] | None] = {}
        self._images: dict[Path, Image] = {}

    def load(self, reference: object, folders: Sequence[Path], where: str) -> Image:
        """The image that a cell or part refers to. A relative path is looked up in `folders`. Raises DataError if the
        image is remote, missing, too large or damaged, or if the processor rejects it."""
        image = self._read(reference, folders, where)
        short, long = sorted((image.width, image.height))
        # Processors reject only tiny or thin images, and asking about each would double the work of tokenizing.
        if self.processor is not None and short < max(_MIN_USUAL_SIDE, long / _MAX_USUAL_ASPECT):
            try:
                self.processor.expand_image(image)
            except DataError as error:
                raise DataError(where, f"{error.where} {error.found}", hint="pad or crop the image") from None
        return image

    def _read(self, reference: object, folders: Sequence[Path], where: str) -> Image:
        source = unwrap_reference(reference)
        if isinstance(source, str) and is_data_url(source):
            source = _decode_data_url(source, where)
        if isinstance(source, bytes):
            return self._store(read_image(source, where))
        _check_path(source, where)
        path = self._find(Path(os.path.expanduser(source)), folders, where)
        if path not in self._images:
            self._images[path] = read_image(path, where)
        return self._images[path]

    def save(self, folder: Path) -> None:
        """Writes the files' states into the cache entry, for `check_unchanged`."""
        if self._stats:
            with open(folder / STATS_FILE, "w", encoding="utf-8") as file:
                file.writelines(f"{json.dumps(item)}\n" for item in self._stats.items())

    def export(self) -> dict[str, list[int] | None]:
        return self._stats

    def merge(self, stats: Mapping[str, list[int] | None]) -> bool:
        """Adds what another process exported. False, and nothing is added, if it saw other files than this one does."""
        if not all(_is_unchanged(path, recorded) for path, recorded in stats.items()):
            return False
        for path, recorded in stats.items():
            self._stats.setdefault(path, recorded)
        return True

    def _find(self, path: Path, folders: Sequence[Path], where: str) -> Path:
        candidates = [path] if path.is_absolute() else [folder / path for folder in folders]
        if not candidates:
            hint = "download the images, and set `image_folder` beside `source`"
            raise DataError(where, f"image {path} is a relative path, but the data is not a local file", hint=hint)
        found = (item for item in candidates if self._stats.setdefault(str(item), _stat(item)) is not None)
        if (existing := next(found, None)) is None:
            hint = "paths are relative to the data file, or to `image_folder` beside `source`"
            raise DataError(where, f"image {candidates[0]} does not exist", hint=hint)
        return existing

    def _store(self, image: Image) -> Image:
        folder = data_cache_root() / "embedded_images"
        mark_in_use(folder)
        path = folder / image.digest[:2] / image.digest
        data = image.read_bytes()
        if str(path) not in self._stats and not (path.is_file() and path.read_bytes() == data):
            _write_file(path, data)
        self._stats[str(path)] = [len(data)]  # no times: another process may write the same file
        return replace(image, source=path)


def _write_file(path: Path, data: bytes) -> None:
    """Atomic, but without fsync, which would dominate the time. `check_unchanged` finds a file that a crash cut."""
    make_folder(path.parent)
    temporary = make_temporary_path(path)
    try:
        temporary.write_bytes(data)
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def check_unchanged(folder: Path) -> None:
    """Raises ValueError, so that the cache entry in `folder` is rebuilt, if an image file has changed, gone or come."""
    if not (folder / STATS_FILE).is_file():
        return
    with open(folder / STATS_FILE, encoding="utf-8") as file:
        for path, recorded in map(json.loads, file):
            if not _is_unchanged(path, recorded):
                raise ValueError(f"{path} has changed")


def _is_unchanged(path: str, recorded: list[int] | None) -> bool:
    current = _stat(path)
    return (current[: len(recorded)] if current and recorded else current) == recorded


def _stat(path: Path | str) -> list[int] | None:
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return None
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]


def unwrap_reference(reference: object) -> Any:
    """The bytes, else the path or URL, of an object such as `datasets`' `{bytes, path}`; the path of a `file:` URL;
    any other value as it is."""
    if isinstance(reference, dict):
        if data := reference.get("bytes"):
            return f"data:;base64,{data}" if isinstance(data, str) else data
        reference = reference.get("path") or reference.get("url") or reference
    if isinstance(reference, str) and (scheme := _FILE_URL.match(reference)):
        return unquote(reference[scheme.end() :])
    return reference


def is_data_url(text: str) -> bool:
    return text[:5].lower() == "data:"


def _decode_data_url(url: str, where: str) -> bytes:
    header, _, payload = url.partition(",")
    try:
        if header.lower().endswith(";base64"):
            return base64.b64decode("".join(payload.split()), validate=True)
    except ValueError:
        pass
    raise DataError(where, "the image's `data:` URL is not valid base64", allowed="data:image/png;base64,...")


def _check_path(source: object, where: str) -> None:
    if not isinstance(source, str) or not source:
        raise DataError(where, f"an image is {describe_type(source)}", allowed=ALLOWED)
    if is_url(source):
        found = f"image {source[:_MAX_SHOWN_CHARS]} is a URL, and lmray downloads no images"
        hint = "download it and give its path; `image: false` in the `mapping` ignores an image column"
        raise DataError(where, found, allowed=ALLOWED, hint=hint)
    if len(source) > _MAX_PATH_CHARS:
        hint = "write `data:image/png;base64,` before base64 text"
        raise DataError(where, f"an image is a text of {len(source)} characters", allowed=ALLOWED, hint=hint)


def dump_turns(messages: Turns) -> list[dict[str, Any]]:
    """`messages` as JSON, with each image as its digest, size and path. `load_turns` inverts it."""
    return _map_images(messages, lambda image: [image.digest, image.width, image.height, str(image.source)])


def load_turns(records: Turns) -> tuple[dict[str, Any], ...]:
    return tuple(_map_images(records, lambda fields: Image(fields[0], fields[1], fields[2], Path(fields[3]))))


def to_rows(messages: Turns) -> list[dict[str, Any]]:
    """`messages` as the `messages` mapping reads them, with each image as its absolute path."""
    return _map_images(messages, lambda image: str(image.source))


def _map_images(messages: Turns, convert: Callable[[Any], Any]) -> list[dict[str, Any]]:
    return [turn | {"images": tuple(map(convert, turn["images"]))} if "images" in turn else turn for turn in messages]


def drop_embedded(value: object) -> Any:
    """The JSON tree `value` with long bytes and `data:` URLs replaced by their digest."""
    if isinstance(value, dict):
        return {key: drop_embedded(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [drop_embedded(item) for item in value]
    data = value.encode("utf-8", "replace") if isinstance(value, str) and is_data_url(value) else value
    if isinstance(data, bytes) and len(data) > _MAX_KEPT_BYTES:
        return f"sha256:{hashlib.sha256(data).hexdigest()}"
    return value
