"""Tokens sent on together: nothing is lost, late, or out of order, and leaving early ends the work."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

from lmray.serve.replica.coalesce import CoalescingBuffer

FOR_EVER = 1000.0


def test_the_first_comes_at_once_and_what_follows_together():
    async def main():
        may_go_on = asyncio.Event()

        async def count():
            yield 0
            await may_go_on.wait()
            for number in range(1, 4):
                yield number

        lists = []
        async with aclosing(CoalescingBuffer(count(), FOR_EVER)) as buffer:
            while batch := await buffer.drain():
                lists.append(batch)
                may_go_on.set()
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


def test_a_failure_comes_behind_what_came_before_it():
    async def main():
        async def fail():
            yield 0
            await asyncio.sleep(0)
            yield 1
            raise ZeroDivisionError

        lists, buffer = [], CoalescingBuffer(fail(), FOR_EVER)
        with pytest.raises(ZeroDivisionError):
            while batch := await buffer.drain():
                lists.append(batch)
        return lists

    assert asyncio.run(main()) == [[0], [1]]


def test_leaving_early_ends_what_is_gathered():
    async def main():
        closed = asyncio.Event()

        async def hang():
            try:
                yield 0
                await asyncio.Event().wait()
            finally:
                closed.set()

        async with aclosing(CoalescingBuffer(hang(), FOR_EVER)) as buffer:
            assert await buffer.drain() == [0]
        return closed.is_set()

    assert asyncio.run(main())


def test_nothing_at_all_is_no_list():
    async def main():
        async def none():
            return
            yield

        return await CoalescingBuffer(none(), 1.0).drain()

    assert asyncio.run(main()) == []
