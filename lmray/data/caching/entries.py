"""Cache entries: folders that are built once, sealed with a manifest, and reused by later runs.

An entry appears atomically: it is filled under a temporary name, its manifest is written last, and then it is renamed.
An entry that does not match its manifest is rebuilt. All processes of a node share it: the first builds, others wait.

Importing this module imports no torch, so that a job's data can be checked while the job waits on a small head node.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from filelock import FileLock
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save_file

from lmray.common.folders import make_folder
from lmray.config.places import data_cache_root
from lmray.errors import ArtifactError, CapacityError, DataError
from lmray.store.storage.cache_use import mark_in_use
from lmray.store.storage.files import fsync, make_temporary_path, verify_manifest, write_manifest

_T = TypeVar("_T")
_DTYPES = {
    "BOOL": np.bool_,
    "U8": np.uint8,
    "U16": np.uint16,
    "U32": np.uint32,
    "U64": np.uint64,
    "I8": np.int8,
    "I16": np.int16,
    "I32": np.int32,
    "I64": np.int64,
    "F16": np.float16,
    "F32": np.float32,
    "F64": np.float64,
}
"""By their names in a safetensors header."""


def load_or_build(
    kind: str, key: str, *, make: Callable[[Path], Mapping[str, Any]], read: Callable[[Path, Mapping[str, Any]], _T]
) -> _T:
    """Reads the cache entry `kind/key` with `read`, building it first if needed. `key` must cover all of its inputs.

    `make` fills an empty folder and returns the metadata for the manifest; `read` receives the folder and the metadata.
    Raises CapacityError if the cache cannot be written.
    """
    folder = data_cache_root() / kind / key
    mark_in_use(folder)
    try:
        make_folder(folder.parent)
        with FileLock(folder.with_name(f".{key}.lock")):
            result = _read(folder, read)
            if result is None:
                _write(folder, make)
                result = _read(folder, read)
    except (OSError, SafetensorError) as error:
        hint = "free some space, or set LMRAY_CACHE to a writable folder"
        raise CapacityError(str(folder), f"cannot write the data cache: {error}", hint=hint) from None
    if result is None:
        raise DataError("data", "an image file changed while the data was read", hint="run the job again")
    return result


def get_shard_folder(kind: str, key: str) -> Path:
    """Where `make` may keep finished work. It outlives a kill, and is removed once the entry is built."""
    return data_cache_root() / kind / f".{key}.shards"


def _write(folder: Path, make: Callable[[Path], Mapping[str, Any]]) -> None:
    for stale in folder.parent.glob(f".{folder.name}.*.tmp"):  # left by a killed process; we hold the lock
        shutil.rmtree(stale, ignore_errors=True)
    temporary = make_temporary_path(folder)
    shards = get_shard_folder(folder.parent.name, folder.name)
    temporary.mkdir()
    try:
        write_manifest(temporary, **make(temporary))
        shutil.rmtree(folder, ignore_errors=True)
        os.replace(temporary, folder)
        fsync(folder.parent)
        shutil.rmtree(shards, ignore_errors=True)
    except DataError:  # the data will be changed, and with it the key
        shutil.rmtree(shards, ignore_errors=True)
        raise
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _read(folder: Path, read: Callable[[Path, Mapping[str, Any]], _T]) -> _T | None:
    """The result of `read` for the entry in `folder`; None if the entry is missing or corrupt."""
    try:
        return read(folder, verify_manifest(folder))
    except (ArtifactError, SafetensorError, AttributeError, KeyError, TypeError, ValueError):
        return None


def save_arrays(arrays: Mapping[str, np.ndarray], path: Path) -> None:
    """Writes `arrays` to `path` by temporary name, fsync and rename."""
    temporary = make_temporary_path(path)
    try:
        save_file({name: np.require(array, requirements="C") for name, array in arrays.items()}, temporary)
        fsync(temporary)
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def map_arrays(path: Path) -> dict[str, np.ndarray]:
    """Memory-maps the arrays in `path`, so that only the pages in use are resident.

    The arrays keep a file descriptor open. `map_shard_arrays` is for an entry that has many files.
    """
    return _view_arrays(path, np.asarray(np.memmap(path, dtype=np.uint8, mode="c")))


def map_shard_arrays(path: Path) -> dict[str, np.ndarray]:
    """Like `map_arrays`, but through torch, which closes the file: a large dataset has thousands of shards."""
    import torch

    content = torch.from_file(str(path), shared=False, size=path.stat().st_size, dtype=torch.uint8)
    return _view_arrays(path, content.numpy())


def _view_arrays(path: Path, content: np.ndarray) -> dict[str, np.ndarray]:
    """The arrays in `path`, as views of its mapped `content`."""
    arrays = {}
    with safe_open(path, framework="numpy") as file:  # which validates the header
        for name, offset in read_offsets(path).items():
            stored = file.get_slice(name)
            dtype = _DTYPES[stored.get_dtype()]
            arrays[name] = np.ndarray(stored.get_shape(), dtype, buffer=content, offset=offset)
    return arrays


def read_offsets(path: Path) -> dict[str, int]:
    """The position in `path` of each array's first byte."""
    with open(path, "rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        return {
            name: file.tell() + entry["data_offsets"][0] for name, entry in header.items() if name != "__metadata__"
        }
