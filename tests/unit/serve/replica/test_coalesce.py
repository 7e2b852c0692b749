"""Token coalescing: nothing is lost, late or reordered, and closing cancels the source."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

from lmray.serve.replica.coalesce import CoalescingBuffer

FOREVER = 1000.0


def test_first_item_is_immediate_and_later_ones_are_batched():
    async def main():
        released = asyncio.Event()

        async def count():
            yield 0
            await released.wait()
            for number in range(1, 4):
                yield number

        lists = []
        async with aclosing(CoalescingBuffer(count(), FOREVER)) as buffer:
            while batch := await buffer.drain():
                lists.append(batch)
                released.set()
        return lists

    assert asyncio.run(main()) == [[0], [1, 2, 3]]


def test_without_an_interval_nothing_waits():
    async def main():
        gate = asyncio.Semaphore(0)

        async def count():
            for number in range(3):
                yield number
                await gate.acquire()

        lists, buffer = [], CoalescingBuffer(count(), 0.0)
        while batch := await buffer.drain():
            lists.append(batch)
            gate.release()
        return lists

    assert asyncio.run(main()) == [[0], [1], [2]]


def test_error_is_raised_after_the_buffered_items():
    async def main():
        async def fail():
            yield 0
            await asyncio.sleep(0)
            yield 1
            raise ZeroDivisionError

        lists, buffer = [], CoalescingBuffer(fail(), FOREVER)
        with pytest.raises(ZeroDivisionError):
            while batch := await buffer.drain():
                lists.append(batch)
        return lists

    assert asyncio.run(main()) == [[0], [1]]


def test_closing_early_closes_the_source():
    async def main():
        closed = asyncio.Event()

        async def hang():
            try:
                yield 0
                await asyncio.Event().wait()
            finally:
                closed.set()

        async with aclosing(CoalescingBuffer(hang(), FOREVER)) as buffer:
            assert await buffer.drain() == [0]
        return closed.is_set()

    assert asyncio.run(main())


def test_empty_source_gives_no_batch():
    async def main():
        async def none():
            return
            yield

        return await CoalescingBuffer(none(), 1.0).drain()

    assert asyncio.run(main()) == []
