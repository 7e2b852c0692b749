"""Prepares large data in shards: a pool of workers computes them, and each result is saved, so that a killed process
resumes. A launcher supplies the pool. Without one, and for small data, one process streams the rows.

A worker's result is only a shortcut. If it fails, or may differ from what one process would compute, the driver
computes that shard itself; so errors and results are always those of one process.
"""

from __future__ import annotations

import hashlib
import json
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import safetensors.numpy

from lmray.common.logs import get_logger
from lmray.errors import LmrayError

logger = get_logger(__name__)

SHARD_ROWS = 5000
SHARD_BYTES = 2 * 2**20
"""A shard ends at `SHARD_ROWS` rows or at this many bytes; either is about a second of work."""
IMAGE_SHARD_ROWS = 500
"""The rows of a shard for a model that takes images: fewer, because each image is decoded."""
MAX_SMALL_SHARDS = 16
"""Data of more shards is large: it repays the start of the workers."""
CHECKSUM_BYTES = 32

Arrays = dict[str, np.ndarray]
Pool = Callable[[Callable[[Any], bytes], Iterable[Any]], Iterator[bytes]]
"""Like `map`, which is the pool of one process: lazy, and in order. The function and its inputs can be pickled."""
OpenPool = Callable[[], AbstractContextManager[Pool]]
_OPEN_POOL: ContextVar[OpenPool | None] = ContextVar("opens the pool for large data", default=None)
_Shard = TypeVar("_Shard")


@contextmanager
def use_pool(open_pool: OpenPool | None) -> Iterator[None]:
    """Within the block, large data is prepared by the pool that `open_pool` starts. Small data never calls it."""
    token = _OPEN_POOL.set(open_pool)
    try:
        yield
    finally:
        _OPEN_POOL.reset(token)


def has_pool() -> bool:
    return _OPEN_POOL.get() is not None


@contextmanager
def share_pool() -> Iterator[None]:
    """Within the block, the pool starts at most once. It ends with the block."""
    open_pool = _OPEN_POOL.get()
    if open_pool is None:
        yield
        return
    with ExitStack() as stack:
        start = cache(lambda: stack.enter_context(open_pool()))
        with use_pool(lambda: nullcontext(start())):
            yield


def map_shards(
    function: Callable[[_Shard], Arrays], shards: Iterable[_Shard], locate: Callable[[_Shard], Path]
) -> Iterator[tuple[_Shard, Arrays]]:
    """Yields each of `shards` with the result of `function`, which is empty if that failed. Results are saved where
    `locate` says, and those of an interrupted call are used again."""
    remaining = iter(shards)
    for num_saved, shard in enumerate(remaining):
        if (saved := _load_result(locate(shard))) is None:
            if num_saved:
                logger.info(f"resumed the data's preparation after {num_saved} finished shard(s)")
            yield from _compute_shards(function, chain([shard], remaining), locate)
            return
        yield shard, _to_arrays(saved)


def _compute_shards(
    function: Callable[[_Shard], Arrays], shards: Iterable[_Shard], locate: Callable[[_Shard], Path]
) -> Iterator[tuple[_Shard, Arrays]]:
    open_pool = _OPEN_POOL.get()
    pending = deque[_Shard]()
    assert open_pool is not None

    def submit() -> Iterator[_Shard]:
        for shard in shards:
            pending.append(shard)
            yield shard

    with open_pool() as pool:
        for result in pool(partial(_compute_shard, function), submit()):
            shard = pending.popleft()
            path = locate(shard)
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(hashlib.sha256(result).digest() + result)
            yield shard, _to_arrays(result)
    assert not pending, f"the pool lost {len(pending)} shard(s)"


def _compute_shard(function: Callable[[_Shard], Arrays], shard: _Shard) -> bytes:
    try:
        arrays = function(shard)
    except (LmrayError, OSError):
        return b""
    return safetensors.numpy.save({name: np.ascontiguousarray(array) for name, array in arrays.items()})


def _load_result(path: Path) -> bytes | None:
    """The result stored at `path`; None if the file is missing, or was cut short by a kill."""
    with suppress(OSError):
        content = path.read_bytes()
        checksum = content[:CHECKSUM_BYTES]
        result = content[CHECKSUM_BYTES:]
        if hashlib.sha256(result).digest() == checksum:
            return result
    return None


def _to_arrays(result: bytes) -> Arrays:
    return safetensors.numpy.load(result) if result else {}


def encode_json(value: object) -> np.ndarray:
    """`value` as an array of a shard's result."""
    return np.frombuffer(json.dumps(value).encode(), dtype=np.uint8)


def decode_json(array: np.ndarray) -> Any:
    return json.loads(array.tobytes())
