"""Blocking calls from a thread whose event loop is running, as in every cell of a notebook."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def suspend_event_loop() -> Iterator[None]:
    """Lets the block run event loops of its own, as Ray's clients and asynchronous rewards do. The caller's loop gets
    no turn during a blocking call anyway. Another thread would not do, since only the main thread receives
    interrupts."""
    loop = asyncio._get_running_loop()  # these names are all in `asyncio.__all__`
    task = asyncio.current_task() if loop is not None else None
    if task is not None:  # a thread has one current task, whatever the loop
        asyncio._leave_task(task.get_loop(), task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        if loop is not None:
            asyncio.set_event_loop(loop)  # `asyncio.run` unsets it
            asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(task.get_loop(), task)
