"""Routing from names to versions and replicas: retries, failover and canary statistics."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from contextlib import suppress

import pytest

from lmray.errors import AdapterCacheFullError, ArtifactError, CapacityError, DataError, LmrayError, RemoteError
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.protocol.failures import StarvedError
from lmray.serve.fleet import retry
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.fleet.retry import RequestGroup
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.shared import flush_documents
from lmray.store.artifacts.served import Canary, ServedAdapter
from tests.unit.serve.stores import FIT, SmallStore


class FakeReplicas:
    """Each attempt streams tokens, then raises its entry of `endings`, if any."""

    def __init__(self, *endings: Exception | None, num_tokens: tuple[int, ...] = ()):
        self.endings, self.num_tokens = list(endings), list(num_tokens)
        self.requests: list[Request] = []
        self.running: list[dict] = []

    async def stream(self, request: Request):
        self.requests.append(request)
        for token in range(self.num_tokens.pop(0) if self.num_tokens else 2):
            yield TokenEvent(request.id, token)
        if (ending := self.endings.pop(0) if self.endings else None) is not None:
            raise ending

    async def call_all(self, method, *arguments):
        return self.running


@pytest.fixture
def small(tmp_path) -> SmallStore:
    return SmallStore(tmp_path)


def make(small: SmallStore, replicas: FakeReplicas, canary: Canary | None = None, **told) -> Fleet:
    served = ServedAdapter(artifact="*", stage="production", canary=canary)
    catalogue = AdapterCatalog(small.store, [served], FIT)
    catalogue.refresh()
    now = itertools.count()
    return Fleet(replicas, catalogue, Canaries(small.store, "endpoint"), clock=lambda: float(next(now)), **told)


def ask(
    fleet: Fleet, adapter: str | None = None, *, name: str = "r", stage: str = "", key: str = ""
) -> list[int | None]:
    async def main():
        request = Request(name, (1,), SamplingParams(max_tokens=4), adapter)
        try:
            return [event.token_id async for event in fleet.stream(request, RequestGroup(stage, key))]
        finally:
            await flush_documents()

    return asyncio.run(main())


DEAD = RemoteError("endpoint", "no replica responded: ActorDiedError")


def test_request_for_a_starved_model_is_not_sent_again(small):
    replicas = FakeReplicas(StarvedError(), num_tokens=(0,))
    with pytest.raises(StarvedError):
        ask(make(small, replicas))
    assert len(replicas.requests) == 1


def test_request_is_sent_with_the_current_version(small):
    artifact = small.keep("helper", stage="production")
    replicas = FakeReplicas()
    fleet = make(small, replicas)
    assert ask(fleet, "helper") == [0, 1] and ask(fleet) == [0, 1]
    assert [request.adapter for request in replicas.requests] == [artifact.ref, None]
    assert asyncio.run(fleet.adapters()) == ("helper",)
    with pytest.raises(ArtifactError, match="`helpr`: is not served\n  hint: did you mean `helper`"):
        ask(fleet, "helpr")


def test_request_is_retried_if_its_replica_dies_before_the_first_token(small):
    small.keep("helper", stage="production")
    replicas = FakeReplicas(DEAD, num_tokens=(0, 3))
    assert ask(make(small, replicas), "helper") == [0, 1, 2]
    first, second = replicas.requests
    assert second == dataclasses.replace(first, id="r-2"), "the first may still run where its replica did not die"


@pytest.mark.parametrize(
    ("replicas", "num_requests"),
    [
        (FakeReplicas(DEAD, num_tokens=(1,)), 1),
        (FakeReplicas(DEAD, DEAD, num_tokens=(0, 0)), 2),
        (FakeReplicas(CapacityError("endpoint", "too many"), num_tokens=(0,)), 1),
    ],
)
def test_no_retry_after_a_token_and_attempts_are_bounded(small, replicas, num_requests):
    with pytest.raises((RemoteError, CapacityError)):
        ask(make(small, replicas))
    assert len(replicas.requests) == num_requests


def test_failover_waits_for_capacity(small, monkeypatch):
    monkeypatch.setattr(retry, "RETRY_INTERVAL_S", 0.0)
    full = CapacityError("endpoint", "too many requests are waiting")
    replicas = FakeReplicas(DEAD, full, full, num_tokens=(0, 0, 0, 2))
    assert ask(make(small, replicas)) == [0, 1]
    assert [request.id for request in replicas.requests] == ["r", "r-2", "r-2", "r-2"]
    for_ever = FakeReplicas(DEAD, *[full] * 99, num_tokens=(0,) * 99)
    with pytest.raises(CapacityError):
        ask(make(small, for_ever))
    assert 5 < len(for_ever.requests) < 20, "the clock of this test goes on by a second a look"


def test_retry_keeps_its_version_despite_a_promotion(small):
    first = small.keep("helper", "one", stage="production").ref

    class Promoting(FakeReplicas):
        async def stream(self, request: Request):
            if not self.requests:
                small.keep("helper", "two", stage="production")
                fleet.catalog.refresh()
            async for event in super().stream(request):
                yield event

    replicas = Promoting(DEAD, num_tokens=(0, 1))
    fleet = make(small, replicas)
    assert ask(fleet, "helper") == [0]
    assert [request.adapter for request in replicas.requests] == [first, first]
    ask(fleet, "helper")
    assert replicas.requests[-1].adapter != first


@pytest.mark.parametrize("promoted", [True, False])
def test_version_evicted_by_a_promotion_falls_back_to_the_new_one(small, promoted):
    old = small.keep("helper", "old", stage="production").ref
    replicas = FakeReplicas(AdapterCacheFullError("adapter", "does not fit"), num_tokens=(0, 2))
    fleet = make(small, replicas)
    if promoted:
        new = small.keep("helper", "new", stage="production").ref
        assert ask(fleet, "helper") == [0, 1]
        assert [request.adapter for request in replicas.requests] == [old, new]
    else:
        with pytest.raises(AdapterCacheFullError):
            ask(fleet, "helper")


@pytest.mark.parametrize("min_replicas", [0, 1])
def test_ready_needs_a_replica_unless_scaled_to_zero(small, min_replicas):
    replicas = FakeReplicas()
    fleet = make(small, replicas, min_replicas=min_replicas)
    replicas.running = [{"failure": None}]
    asyncio.run(fleet.ready())
    replicas.running = []
    if min_replicas == 0:
        asyncio.run(fleet.ready())
    else:
        with pytest.raises(RemoteError, match=r"no replica.*\n  hint: wait"):
            asyncio.run(fleet.ready())


def test_model_at_zero_is_not_ready_if_it_failed_to_start(small):
    class FailedReplicas(FakeReplicas):
        async def check_start(self) -> None:
            raise RemoteError("endpoint", "failed to start")

        def get_start_allowance_s(self, within_s: float) -> float:
            return 900.0

    fleet = make(small, FakeReplicas(), merged={"fast": FailedReplicas()}, min_replicas=0)
    with pytest.raises(RemoteError, match="failed to start"):
        asyncio.run(fleet.ready())
    assert fleet.get_start_allowance_s(600.0) == 900.0
    assert make(small, FakeReplicas()).get_start_allowance_s(600.0) == 0.0


def test_merged_model_has_its_own_replicas_without_adapters(small):
    small.keep("helper", stage="production")
    base, own = FakeReplicas(), FakeReplicas(DEAD, num_tokens=(0, 1))
    fleet = make(small, base, merged={"fast": own})
    assert asyncio.run(fleet.adapters()) == ("fast", "helper")
    assert ask(fleet, "fast") == [0] and ask(fleet, "helper") == [0, 1]
    assert [(request.id, request.adapter) for request in own.requests] == [("r", None), ("r-2", None)]
    base.running = [{"failure": None}]
    with pytest.raises(RemoteError, match="fast: no replica"):
        asyncio.run(fleet.ready())
    assert asyncio.run(fleet.get_merged_versions()) == {"fast": []}
    own.running = [{"version": "fast@2"}, {"version": "fast@1"}, {"version": "fast@2"}]
    assert asyncio.run(fleet.get_merged_versions()) == {"fast": ["fast@1", "fast@2"]}


def test_merged_model_named_endpoint_does_not_hide_the_base_model(small):
    base, own = FakeReplicas(), FakeReplicas()
    own.running = [{"version": "endpoint@1"}]
    fleet = make(small, base, merged={"endpoint": own})
    with pytest.raises(RemoteError, match="no replica"):
        asyncio.run(fleet.ready())


@pytest.fixture
def versions(small) -> tuple[str, str]:
    """The versions in production and staging."""
    current = small.keep("helper", "one", stage="production").ref
    return current, small.keep("helper", "two", stage="staging").ref


class Versioned(FakeReplicas):
    """Fails for the versions in `bad`, before or after `num_tokens` tokens."""

    def __init__(self, *bad: str, after: int = 0):
        super().__init__()
        self.bad, self.after = bad, after

    async def stream(self, request: Request):
        self.requests.append(request)
        for token in range(self.after or 1):
            if request.adapter in self.bad and not self.after:
                raise LmrayError("request", "answered with NaN")
            yield TokenEvent(request.id, token)
        if request.adapter in self.bad:
            raise LmrayError("request", "answered with NaN")


def test_canary_gets_its_share_of_requests(small, versions):
    replicas = FakeReplicas()
    fleet = make(small, replicas, Canary(share=0.25))
    for index in range(200):
        ask(fleet, "helper", name=f"r{index}")
    counts = [sum(request.adapter == version for request in replicas.requests) for version in versions]
    assert sum(counts) == 200 and 30 <= counts[1] <= 70
    (report,) = fleet.canaries.report()
    assert report["current"]["requests"] == counts[0] and report["canary"]["requests"] == counts[1]
    assert report["canary"]["first_token_s"] == pytest.approx(1.0) and report["taken_back"] is None


def test_completions_of_one_request_use_one_version(small, versions):
    replicas = FakeReplicas()
    fleet = make(small, replicas, Canary(share=0.5))
    for index in range(80):
        ask(fleet, "helper", name=f"chatcmpl-{index // 4}-{index % 4}")
    asked = [request.adapter for request in replicas.requests]
    assert set(asked) == set(versions)
    assert all(len(set(asked[start : start + 4])) == 1 for start in range(0, 80, 4))


def test_api_key_sticks_to_one_version(small, versions):
    replicas = FakeReplicas()
    fleet = make(small, replicas, Canary(share=0.5))
    seen = set()
    for key in range(20):
        replicas.requests.clear()
        for index in range(5):
            ask(fleet, "helper", name=f"r{index}", key=f"key {key}")
        (version,) = {request.adapter for request in replicas.requests}
        seen.add(version)
    assert seen == set(versions)


def test_bad_canary_is_rolled_back_for_good_without_failing_requests(small, versions):
    current, coming = versions
    replicas = Versioned(coming)
    fleet = make(small, replicas, Canary(share=0.5, min_requests=10))
    for index in range(100):
        assert ask(fleet, "helper", name=f"r{index}") == [0]
    (report,) = fleet.canaries.report()
    assert report["taken_back"].startswith("errors: ")
    tried = sum(request.adapter == coming for request in replicas.requests)
    assert tried == report["canary"]["errors"] < 30
    again = make(small, replicas, Canary(share=1.0))
    replicas.requests.clear()
    assert ask(again, "helper") == [0] and [request.adapter for request in replicas.requests] == [current]
    small.keep("helper", "three", stage="staging")
    again.catalog.refresh()
    ask(again, "helper")
    assert replicas.requests[-1].adapter not in versions, "another version gets its own chance"


def test_rollback_persists_when_production_changes(small, versions):
    replicas = Versioned(versions[1])
    fleet = make(small, replicas, Canary(share=0.5, min_requests=10))
    for index in range(100):
        ask(fleet, "helper", name=f"r{index}")
    moved = small.keep("helper", "three", stage="production").ref
    fleet.catalog.refresh()
    replicas.requests.clear()
    for index in range(20):
        ask(fleet, "helper", name=f"r{index}")
    assert {request.adapter for request in replicas.requests} == {moved}


def test_replica_death_does_not_count_against_a_version(small, versions):
    fleet = make(small, FakeReplicas(DEAD, DEAD, num_tokens=(0, 0, 2)), Canary(share=1.0))
    assert ask(fleet, "helper") == [0, 1]
    (report,) = fleet.canaries.report()
    assert report["canary"]["errors"] == 0


class Deadly(FakeReplicas):
    """Requests for the `bad` versions crash their replica after `num_tokens` tokens."""

    def __init__(self, *bad: str, num_tokens: int = 0):
        super().__init__()
        self.bad, self.before_end = bad, num_tokens

    async def stream(self, request: Request):
        self.requests.append(request)
        for token in range(self.before_end or 1):
            if request.adapter in self.bad and not self.before_end:
                raise DEAD
            yield TokenEvent(request.id, token)
        if request.adapter in self.bad:
            raise DEAD


@pytest.mark.parametrize("apart_s", [60.0, 1.0, 0.01])
def test_canary_that_crashes_replicas_is_rolled_back_early(small, versions, apart_s):
    fleet = make(small, replicas := Deadly(versions[1]), Canary(share=0.5))
    fleet._clock = lambda: apart_s * len(replicas.requests)
    for index in range(60):
        assert ask(fleet, "helper", name=f"r{index}") == [0]
    (report,) = fleet.canaries.report()
    tried = sum(request.adapter == versions[1] for request in replicas.requests)
    if apart_s < 1:
        assert report["taken_back"] is None and report["canary"]["lost"] == 1, "all of one moment are one"
    else:
        assert report["taken_back"].startswith("no response to 3 of 3 requests")
        assert tried == 6 if apart_s > 10 else 6 < tried <= 40, "each is sent twice"


@pytest.mark.parametrize("bad", [(0, 1), (0,)])
def test_crashes_of_the_current_version_do_not_count_against_the_canary(small, versions, bad):
    fleet = make(small, replicas := Deadly(*(versions[one] for one in bad)), Canary(share=0.5))
    fleet._clock = lambda: 60.0 * len(replicas.requests)
    for index in range(40):
        with suppress(RemoteError):
            ask(fleet, "helper", name=f"r{index}")
    (report,) = fleet.canaries.report()
    assert report["taken_back"] is None and report["canary"]["lost"] == 0


@pytest.mark.parametrize(("apart_s", "errors"), [(60.0, 20), (0.01, 1)])
def test_interrupted_responses_count_once_per_crash(small, versions, apart_s, errors):
    fleet = make(small, replicas := Deadly(versions[1], num_tokens=2), Canary(share=1.0, min_requests=50))
    fleet._clock = lambda: apart_s * len(replicas.requests)
    for index in range(20):
        with pytest.raises(RemoteError):
            ask(fleet, "helper", name=f"r{index}")
    (report,) = fleet.canaries.report()
    assert report["canary"]["errors"] == errors and report["canary"]["requests"] == 20


def test_interrupted_response_counts_once_and_is_not_retried(small, versions):
    fleet = make(small, Versioned(versions[1], after=2), Canary(share=1.0))
    with pytest.raises(LmrayError, match="NaN"):
        ask(fleet, "helper")
    (report,) = fleet.canaries.report()
    assert (report["canary"]["requests"], report["canary"]["errors"]) == (1, 1)


def test_a_promotion_ends_the_comparison(small, versions):
    fleet = make(small, FakeReplicas(), Canary(share=1.0))
    ask(fleet, "helper")
    small.artifacts.promote(versions[1], "production")
    fleet.catalog.refresh()
    line = fleet.catalog.get_entry("helper")
    assert line.current.ref == versions[1] and line.canary is None


def test_scores_are_matched_by_response_id(small, versions):
    fleet = make(small, FakeReplicas(), Canary(share=1.0))
    ask(fleet, "helper", name="chatcmpl-1-0")
    asyncio.run(fleet.canaries.submit_score("chatcmpl-1", 0.5, []))
    assert fleet.canaries.report()[0]["canary"]["score"] == 0.5
    with pytest.raises(DataError, match=r"`chatcmpl-2`: .*canary"):
        fleet.canaries.record_score("chatcmpl-2", 0.5)


def test_corrupt_canary_record_is_reported(small):
    small.store.put("endpoints/endpoint/canaries.json", b"[1]")
    with pytest.raises(ArtifactError, match=r"canaries\.json: is corrupt"):
        Canaries(small.store, "endpoint")


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_completions_of_one_response_have_one_version_despite_a_promotion(small, is_concurrent):
    first = small.keep("fn", stage="production")
    replicas, group = FakeReplicas(), RequestGroup()
    fleet = make(small, replicas)

    async def complete(name: str) -> list[int | None]:
        request = Request(name, (1,), SamplingParams(max_tokens=4), "fn")
        return [event.token_id async for event in fleet.stream(request, group)]

    async def answer_late(request: Request):
        """The other completion, which was sent before the promotion, has its first token meanwhile."""
        group.version = first.ref
        async for event in FakeReplicas.stream(replicas, request):
            yield event

    if is_concurrent:
        replicas.stream = answer_late
    else:
        asyncio.run(complete("early"))
    second = small.keep("fn", "2", stage="production")
    fleet.catalog.refresh()
    assert asyncio.run(complete("late")) == [0, 1] and group.version == first.ref
    assert [request.adapter for request in replicas.requests] == [second.ref if is_concurrent else first.ref, first.ref]
