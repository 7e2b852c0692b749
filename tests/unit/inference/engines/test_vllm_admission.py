"""The order in which requests for more adapters than `max_loras` reach vLLM."""

from __future__ import annotations

import asyncio
import random

from lmray.inference.engines._vllm.engine import LoraAdmission


class Traffic:
    """Requests that run until they are canceled. A name begins with its adapter, or with `_` for the base model."""

    def __init__(self, max_batch_size: int, max_loras: int):
        self.admission = LoraAdmission(max_batch_size, max_loras)
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.running: set[str] = set()

    async def run(self, name: str) -> None:
        async with self.admission.acquire(None if name[0] == "_" else name[0]):
            self.running.add(name)
            try:
                await asyncio.Event().wait()
            finally:
                self.running.remove(name)

    async def step(self, *, start: str = "", end: str = "") -> str:
        """Returns the requests that run afterwards."""
        for name in end.split():
            self.tasks.pop(name).cancel()
        for name in start.split():
            self.tasks[name] = asyncio.create_task(self.run(name))
        for _ in range(3):
            await asyncio.sleep(0)
        return " ".join(sorted(self.running))


def test_a_further_adapter_gets_the_next_slot_with_all_its_requests():
    async def main():
        traffic = Traffic(8, max_loras=2)
        assert await traffic.step(start="a1 b1 a2 c1 a3 b2 c2 _1") == "_1 a1 a2 b1"
        assert await traffic.step(end="a1 _1") == "a2 b1"
        assert await traffic.step(end="a2", start="c3") == "b1 c1 c2"
        assert await traffic.step(end="a3") == "b1 b2 c1 c2 c3", "a canceled request holds nobody back"

    asyncio.run(main())


def test_a_full_batch_is_refilled_in_order_of_arrival():
    async def main():
        traffic = Traffic(2, max_loras=4)
        assert await traffic.step(start="_1 _2 a1 b1 a2 _3") == "_1 _2"
        assert await traffic.step(end="_1 _2") == "a1 b1"
        assert await traffic.step(end="b1") == "a1 a2"

    asyncio.run(main())


def test_random_cancellations_keep_the_limits_and_leak_nothing():
    async def main():
        generator = random.Random(0)
        traffic = Traffic(4, max_loras=2)
        for step in range(200):
            ended = generator.sample(list(traffic.tasks), len(traffic.tasks) // 3)
            started = [f"{generator.choice('_abcd')}{step}.{index}" for index in range(3)]
            await traffic.step(start=" ".join(started), end=" ".join(ended))
            assert 1 <= len(traffic.running) <= 4
            assert len({name[0] for name in traffic.running} - {"_"}) <= 2

        await traffic.step(end=" ".join(traffic.tasks))
        assert await traffic.step(start="x1 x2 y1 y2") == "x1 x2 y1 y2"

    asyncio.run(main())
