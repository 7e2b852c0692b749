"""The single-flight cache: number of calls, waiting, and stale results."""

from __future__ import annotations

import asyncio

import pytest

from lmray.errors import RemoteError
from lmray.serve.fleet import single_flight as module
from lmray.serve.fleet.single_flight import TTL_S, SingleFlightCache


class Replicas:
    """Returns its call count, raises `failure`, or blocks until released."""

    def __init__(self):
        self.calls, self.now_s = 0, 100.0
        self.failure: Exception | None = None
        self.answers = asyncio.Event()
        self.answers.set()

    async def ask(self) -> int:
        self.calls += 1
        told = self.calls
        await self.answers.wait()
        if self.failure is not None:
            raise self.failure
        return told


@pytest.fixture
def replicas(monkeypatch) -> Replicas:
    monkeypatch.setattr(module, "MAX_WAIT_S", 0.01)
    return Replicas()


@pytest.fixture
def look(replicas) -> SingleFlightCache[int]:
    return SingleFlightCache(replicas.ask, clock=lambda: replicas.now_s)


def test_concurrent_callers_share_one_call(replicas, look):
    async def main():
        assert await asyncio.gather(*(look.get() for _ in range(20))) == [1] * 20
        replicas.now_s += TTL_S
        assert [await look.get() for _ in range(20)] == [2] * 20

    asyncio.run(main())


def test_slow_call_is_neither_awaited_nor_repeated(replicas, look):
    async def main():
        assert await look.get() == 1
        replicas.answers.clear()
        for _ in range(3):
            replicas.now_s += TTL_S
            assert await look.get() == 1, "what they told before holds"
        assert replicas.calls == 2
        replicas.answers.set()
        assert await look.get() == 2

    asyncio.run(main())


def test_call_continues_when_its_caller_is_canceled(replicas, look):
    async def main():
        replicas.answers.clear()
        asking = asyncio.create_task(look.get())
        await asyncio.sleep(0)
        asking.cancel()
        await asyncio.wait({asking})
        replicas.answers.set()
        assert await look.get() == 1

    asyncio.run(main())


def test_raises_before_the_first_result_and_after_a_failure(replicas, look):
    async def main():
        replicas.answers.clear()
        with pytest.raises(RemoteError, match=r"endpoint: no replica.*\n  hint: retry"):
            await look.get()
        replicas.failure = RemoteError("endpoint", "no replica answered: TimeoutError")
        replicas.answers.set()
        for _ in range(2):
            with pytest.raises(RemoteError, match="TimeoutError"):
                await look.get()
        replicas.now_s, replicas.failure = replicas.now_s + TTL_S, ValueError("a bug")
        with pytest.raises(ValueError, match="a bug"):
            await look.get()
        assert replicas.calls == 2

    asyncio.run(main())
