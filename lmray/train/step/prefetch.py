"""Prefetching: loads the next step's batches in a thread while the current step computes. Runs on every rank.

Loading uses no global random state, so batches and their order are the same as without prefetching.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Generic, TypeVar

import torch

S = TypeVar("S")
T = TypeVar("T")


class Prefetcher(Generic[S, T]):
    """Yields `load(key)` for each of `keys`, in order, loading one item ahead in a thread that ends with the `with`
    block. An error from `load` is raised when its item is due. `device`: the device for which memory is pinned."""

    def __init__(self, load: Callable[[S], T], keys: Iterable[S], *, device: str):
        self._load = load
        self._keys = iter(keys)
        # A new thread defaults to GPU 0, where pinning would allocate memory.
        set_device = partial(torch.cuda.set_device, device) if device.startswith("cuda") else None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="lmray-feed", initializer=set_device)
        self._next: Future[T] | None = None

    def __enter__(self) -> Prefetcher[S, T]:
        self._submit_next()
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.shutdown(cancel_futures=True)

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        if self._next is None:
            raise StopIteration
        item = self._next.result()
        self._submit_next()
        return item

    def _submit_next(self) -> None:
        self._next = next((self._thread.submit(self._load, key) for key in self._keys), None)
