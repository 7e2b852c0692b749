"""Rate limits of several gateways over one store, on a fake clock."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import ExitStack
from itertools import pairwise

import pytest

from lmray.inference.protocol.failures import HttpError
from lmray.scheduling.rate_limits import compute_slack
from lmray.serve import shared
from lmray.serve.http import quotas
from lmray.serve.http.quotas import DAY_S, RateLimiters
from lmray.serve.keys import ApiKey
from lmray.serve.shared import flush_documents
from lmray.store.storage.retry import StoreThrottledError
from tests.unit.serve.flaky import FlakyStore
from tests.unit.serve.http.test_quotas import Clock, key

pytestmark = pytest.mark.integration

DOCUMENT = "endpoints/endpoint/rate-limits/key-a.json"


class Gateway:
    """The rate limiters of one gateway, with its own connection to the store."""

    def __init__(self, root, api_key: ApiKey, clock: Clock):
        self.store, self.key = FlakyStore(root), api_key
        self.limiters = RateLimiters((api_key,), clock, store=self.store, endpoint="endpoint")

    async def start(self, *, prompt: int = 0, completion: int = 0) -> ExitStack | None:
        """A running request, which closing ends; None after a 429."""
        with ExitStack() as stack:
            try:
                await self.limiters.prepare_admit(self.key)
                charge = stack.enter_context(self.limiters.admit(self.key, lambda: completion))
                await self.limiters.prepare_charge(self.key)
                charge(prompt)
            except HttpError as error:
                assert error.status == 429
                return None
            return stack.pop_all()

    async def ask(self, **tokens: int) -> bool:
        if (request := await self.start(**tokens)) is not None:
            request.close()
        return request is not None


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def make(tmp_path, clock, monkeypatch):
    """Makes a gateway. Periodic syncs do not come in time to help a test, unless it shortens their interval."""
    monkeypatch.setattr(shared, "SYNC_INTERVAL_S", 600.0)
    monkeypatch.setattr(shared, "SYNC_TIMEOUT_S", 600.0)
    monkeypatch.setattr(quotas, "LEASE_POLL_S", 0.001)
    return lambda **limits: Gateway(tmp_path, key(**limits), clock)


@pytest.mark.parametrize("num_gateways", [1, 2, 5])
@pytest.mark.parametrize("burst", [1, 7, 200])
def test_requests_per_minute_are_overshot_by_at_most_the_others_slack(make, clock, num_gateways, burst):
    gateways, rng = [make(requests_per_minute=60) for _ in range(num_gateways)], random.Random(burst)

    async def count_admitted() -> int:
        bursts = [[rng.choice(gateways) for _ in range(burst)] for _ in range(200 // burst)]
        return sum([sum(await asyncio.gather(*(each.ask() for each in targets))) for targets in bursts])

    async def main():
        for _ in range(2):
            assert 60 <= await count_admitted() <= 60 + (num_gateways - 1) * 6
            clock.now_s += 61

    asyncio.run(main())


def test_gateway_with_an_old_view_stops_after_its_slack(make):
    stale, busy = make(requests_per_minute=60), make(requests_per_minute=60)

    async def main():
        await stale.limiters.prepare_admit(stale.key)
        assert sum([await busy.ask() for _ in range(70)]) == 60
        await flush_documents()
        assert sum([await stale.ask() for _ in range(70)]) == 6

    asyncio.run(main())


def test_tokens_are_overshot_by_at_most_the_slack_and_one_request(make):
    gateways = [make(tokens_per_minute=10_000) for _ in range(2)]

    async def main():
        return sum(await asyncio.gather(*(gateways[number % 2].ask(prompt=300) for number in range(100))))

    assert 10_000 - 300 < 300 * asyncio.run(main()) <= 10_000 + 1000 + 300


@pytest.mark.parametrize(("stops", "num_left"), [(True, 41), (False, 50)])
def test_daily_quota_survives_a_restart_and_a_kill_loses_at_most_the_slack(make, clock, stops, num_left):
    async def before():
        gateway = make(tokens_per_day=1000)
        await gateway.ask(prompt=400, completion=100)
        await flush_documents()
        await gateway.ask(prompt=40, completion=50)
        if stops:
            await flush_documents()
        gateway.store.is_down = True

    async def after():
        gateway = make(tokens_per_day=1000)
        assert sum([await gateway.ask(prompt=10) for _ in range(60)]) == num_left
        await flush_documents()
        assert not await make(tokens_per_day=1000).ask(), "not even the first request"
        clock.now_s += DAY_S * 61 / 60
        assert await gateway.ask(prompt=1000)

    asyncio.run(before())
    clock.now_s += 3600
    asyncio.run(after())


@pytest.mark.parametrize("limits", [{}, {"max_concurrent_requests": 1}, {"max_concurrent_requests": 50}])
def test_key_without_limits_or_within_its_concurrency_slack_does_not_use_the_store(make, limits):
    gateway = make(**limits)

    async def main():
        assert all([await gateway.ask(prompt=5, completion=5) for _ in range(20)])
        await flush_documents()

    asyncio.run(main())
    assert (gateway.store.num_reads, gateway.store.num_writes) == (0, 0)


def test_requests_within_the_slack_do_not_wait_for_the_store(make):
    gateway = make(requests_per_minute=1000, tokens_per_day=10**6)

    async def main():
        await gateway.ask()
        gateway.store.responds.clear()
        assert all([await asyncio.wait_for(gateway.ask(prompt=9, completion=9), 60) for _ in range(99)])
        gateway.store.responds.set()
        await flush_documents()

    asyncio.run(main())
    assert gateway.store.num_writes <= 2


@pytest.mark.parametrize("hangs", [False, True])
def test_gateway_counts_by_itself_during_an_outage_and_reports_afterwards(make, monkeypatch, caplog, hangs):
    gateway = make(requests_per_minute=60, max_concurrent_requests=4)

    async def main():
        with monkeypatch.context() as patch:
            patch.setattr(shared, "SYNC_TIMEOUT_S", 0.01 if hangs else 600.0)
            gateway.store.responds.clear() if hangs else setattr(gateway.store, "is_down", True)
            running = [await gateway.start() for _ in range(5)]
            assert [request is not None for request in running] == [True] * 4 + [False]
            running[0].close()
            assert sum([await gateway.ask() for _ in range(100)]) == 56
        gateway.store.is_down = False
        gateway.store.responds.set()
        await flush_documents()
        assert not await make(requests_per_minute=60).ask()
        assert await make(requests_per_minute=61).ask(), "nothing was counted twice"
        for request in running[1:4]:
            request.close()

    asyncio.run(main())
    assert caplog.text.count("counts by itself") == 1 == caplog.text.count("with the other gateways again")


@pytest.mark.parametrize("limit", [1, 4, 30])
def test_concurrency_is_overshot_by_at_most_the_others_slack(make, monkeypatch, limit):
    monkeypatch.setattr(quotas, "LEASE_WAIT_S", 0.05)
    gateways = [make(max_concurrent_requests=limit) for _ in range(3)]

    async def main():
        requests = await asyncio.gather(*(gateways[number % 3].start() for number in range(120)))
        running = [request for request in requests if request is not None]
        assert limit <= len(running) <= limit + 2 * compute_slack(limit)
        for request in running:
            request.close()

    asyncio.run(main())


def test_client_at_its_concurrency_limit_is_never_refused(make, monkeypatch):
    monkeypatch.setattr(shared, "SYNC_INTERVAL_S", 0.01)
    monkeypatch.setattr(quotas, "LEASE_WAIT_S", 60.0)
    gateways, rng = [make(max_concurrent_requests=4) for _ in range(2)], random.Random(0)

    async def main():
        running = [await gateways[0].start() for _ in range(4)]
        for _ in range(30):
            running.pop(rng.randrange(4)).close()
            running.append(await rng.choice(gateways).start())
            assert running[-1] is not None
        for request in running:
            request.close()

    asyncio.run(main())


def test_lease_of_a_killed_gateway_expires(make, clock, monkeypatch):
    monkeypatch.setattr(quotas, "LEASE_WAIT_S", 0.0)
    killed, survivor = make(max_concurrent_requests=4), make(max_concurrent_requests=4)

    async def main():
        running = [await killed.start() for _ in range(4)]
        killed.store.is_down = True
        running += [await survivor.start() for _ in range(2)]
        clock.now_s += 15
        running += [await survivor.start() for _ in range(4)]
        assert [request is not None for request in running[4:]] == [True, False, True, True, True, False]
        for request in filter(None, running):
            request.close()

    asyncio.run(main())


def test_corrupt_or_removed_usage_starts_at_zero(make, caplog):
    gateway = make(requests_per_minute=1)
    gateway.store.put(DOCUMENT, b'{"windows": 3}')

    async def main():
        assert [await gateway.ask(), await gateway.ask()] == [True, False]
        await flush_documents()
        gateway.store.remove(DOCUMENT)
        assert not await gateway.ask()
        await flush_documents()
        assert await gateway.ask()

    asyncio.run(main())
    assert "key-a.json is corrupt" in caplog.text


@pytest.fixture
def writes(monkeypatch) -> list[dict]:
    """Makes every store a bucket with short turns, which answers the second write with 429. Collects what it stores."""
    monkeypatch.setattr(shared, "PACED_SCHEME", "")
    monkeypatch.setattr(shared, "BUCKET_WRITE_INTERVAL_S", 0.02)
    swap = FlakyStore.compare_and_swap
    documents = []
    throttles = iter([False, True])

    def record(store, key, expected, content):
        if next(throttles, False):
            raise StoreThrottledError("429")
        if is_swapped := swap(store, key, expected, content):
            documents.append(json.loads(content))
        return is_swapped

    monkeypatch.setattr(FlakyStore, "compare_and_swap", record)
    return documents


def test_gateways_take_turns_in_a_bucket_and_a_429_keeps_the_bound(make, writes):
    gateways = [make(requests_per_minute=60) for _ in range(3)]

    async def main() -> int:
        admitted = await asyncio.gather(*(gateway.ask() for gateway in gateways * 60))
        await flush_documents()
        return sum(admitted)

    num_admitted = asyncio.run(main())
    assert 60 <= num_admitted <= 60 + 2 * compute_slack(60)
    writes.sort(key=lambda document: document["written_s"])
    assert sum(writes[-1]["windows"]["requests_per_minute"].values()) == num_admitted
    gaps = [later["written_s"] - earlier["written_s"] for earlier, later in pairwise(writes)]
    assert min(gaps) >= shared.BUCKET_WRITE_INTERVAL_S, "a busy machine only widens them"


def test_other_stores_are_paced_only_for_a_while_after_a_throttled_write(make, writes, monkeypatch):
    monkeypatch.setattr(shared, "PACED_SCHEME", "gs://")
    first, second = (make(requests_per_minute=600) for _ in range(2))

    async def is_paced(gateway: Gateway) -> bool:
        assert await gateway.ask()
        await flush_documents()
        return "throttled_s" in writes[-1]

    async def main():
        assert not await is_paced(first)
        assert await is_paced(first), "this write was throttled"
        assert await is_paced(second), "the document tells it"
        monkeypatch.setattr(shared, "PACED_AFTER_THROTTLE_S", 0.0)
        assert not await is_paced(second)

    asyncio.run(main())


def test_a_request_that_waits_for_a_turn_takes_the_place_of_one_that_ends(make, monkeypatch):
    monkeypatch.setattr(shared, "PACED_SCHEME", "")
    monkeypatch.setattr(shared, "BUCKET_WRITE_INTERVAL_S", 600.0)
    gateway = make(max_concurrent_requests=2)
    gateway.store.put(DOCUMENT, json.dumps({"written_s": 1e12}).encode())

    async def main():
        running = await gateway.start()
        waiting = asyncio.create_task(gateway.ask())
        await asyncio.sleep(0)
        assert not waiting.done()
        running.close()
        assert await asyncio.wait_for(waiting, 60)

    asyncio.run(main())
