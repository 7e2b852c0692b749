"""Token coalescing: nothing is lost, late or reordered, and closing cancels the source."""

from __future__ import annotations

import asyncio
import math
from contextlib import aclosing

import pytest

from lmray.inference.engines.base import TokenEvent, TokenLogprob
from lmray.serve.replica.coalesce import CoalescingBuffer, coalesce_events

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


@pytest.mark.parametrize("place", [0, 2])
def test_joined_events_keep_the_cached_tokens(place):
    async def main():
        async def generate():
            for index in range(3):
                yield TokenEvent("r", index, num_cached_tokens=32 * (index == place))

        return [message async for message in coalesce_events(generate(), FOREVER, first_hold_s=FOREVER)]

    ((event,),) = asyncio.run(main())
    assert (event.token_ids, event.num_cached_tokens) == ((0, 1, 2), 32)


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


def send(bursts: list[tuple[float, list[TokenEvent]]], interval_s: float, **options) -> list[list[TokenEvent]]:
    """The messages for an engine that sends each burst of events at its time, after the replica had its turn."""
    now_s = 0.0

    async def generate():
        nonlocal now_s
        for time_s, events in bursts:
            for _ in range(5):
                await asyncio.sleep(0)
            now_s = time_s
            for event in events:
                yield event

    async def main():
        messages = coalesce_events(generate(), interval_s, version="m@1", clock=lambda: now_s, **options)
        return [message async for message in messages]

    return asyncio.run(main())


BURSTS = [
    (10.0, [TokenEvent("r", 1, prefill_s=0.5)]),
    (13.0, [TokenEvent("r", 2), TokenEvent("r", 3), TokenEvent("r", 4)]),
    (15.0, [TokenEvent("r", 5), TokenEvent("r", None, "stop")]),
]


def test_tokens_after_the_first_are_one_event_with_their_mean_latency():
    [first], [rest] = send(BURSTS, FOREVER)
    assert (first.token_ids, first.version, first.prefill_s, first.held_s) == ((1,), "m@1", 0.5, 0.0)
    assert (rest.token_ids, rest.finish_reason, rest.num_tokens, rest.version) == ((2, 3, 4, 5), "stop", 5, None)
    assert rest.inter_token_s == 1.0


def test_completion_that_is_not_streamed_is_one_message_that_says_when_it_began():
    [[whole]] = send(BURSTS, math.inf, first_hold_s=FOREVER)
    assert (whole.token_ids, whole.finish_reason, whole.version) == ((1, 2, 3, 4, 5), "stop", "m@1")
    assert (whole.held_s, whole.prefill_s, whole.inter_token_s) == (5.0, 0.5, 1.0)


def test_first_token_is_held_no_longer_than_allowed():
    async def hang():
        yield TokenEvent("r", 1)
        await asyncio.Event().wait()

    async def main():
        async with aclosing(coalesce_events(hang(), math.inf, first_hold_s=1e-6)) as messages:
            return await anext(messages)

    assert asyncio.run(main()) == [TokenEvent("r", 1)]


def test_without_an_interval_tokens_stay_apart_and_share_the_gap_before_their_burst():
    events = [event for message in send(BURSTS, 0.0) for event in message]
    assert events == [event for _, burst in BURSTS for event in burst]
    assert [event.inter_token_s for event in events[1:]] == [1.0] * 5


def test_tokens_with_logprobs_stay_apart():
    events = [TokenEvent("r", token_id, logprob=TokenLogprob(token_id, -1.0)) for token_id in (1, 2, 3)]
    assert send([(0.0, events)], FOREVER) == [events]
