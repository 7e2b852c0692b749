"""Work on a thing in a thread of its own while the next thing is made."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

Item = TypeVar("Item")
Done = TypeVar("Done")


def beside(items: Iterable[Item], work: Callable[[Item], Done]) -> Iterator[Done]:
    """`work(item)` for each of `items`, in order; at most two items are in memory. It pays where `work` lets other
    threads run. What making an item raises comes after the results of the items before it."""
    made, waiting = iter(items), list[Future[Done]]()
    with ThreadPoolExecutor(1) as thread:
        while True:
            try:
                waiting.append(thread.submit(work, next(made)))
            except StopIteration:
                break
            except Exception:
                yield from (one.result() for one in waiting)
                raise
            if len(waiting) > 1:
                yield waiting.pop(0).result()
        yield from (one.result() for one in waiting)
