"""Fallback to the previous version when replicas reject a promoted version's weights."""

from __future__ import annotations

import asyncio

import pytest

from lmray.errors import ArtifactError
from lmray.inference.engines.base import Request, SamplingParams
from lmray.serve.models.catalog import REJECT_S
from lmray.store.artifacts.served import Canary
from tests.unit.serve.fleet.test_fleet import FakeReplicas, ask, make
from tests.unit.serve.stores import SmallStore


@pytest.fixture
def small(tmp_path) -> SmallStore:
    return SmallStore(tmp_path)


class Picky(FakeReplicas):
    """Rejects the weights of some versions."""

    def __init__(self, *refused: str):
        super().__init__()
        self.refused = refused

    async def stream(self, request: Request):
        if request.adapter in self.refused:
            self.requests.append(request)
            raise ArtifactError(f"adapter `{request.adapter}`", "uses DoRA")
        async for event in super().stream(request):
            yield event


@pytest.mark.parametrize("num_bad", [1, 2])
def test_rejected_version_falls_back_to_the_previous_one(small, num_bad):
    good = small.keep("helper", "good", stage="production")
    bad = [small.keep("helper", f"bad {number}", stage="production") for number in range(num_bad)]
    replicas = Picky(*(one.ref for one in bad))
    fleet = make(small, replicas)
    assert ask(fleet, "helper") == [0, 1] and ask(fleet, "helper") == [0, 1]
    tried = [request.adapter for request in replicas.requests]
    assert tried == [*(one.ref for one in reversed(bad)), good.ref, good.ref], "each is refused once"
    line = fleet.catalog.get_entry("helper")
    assert line is not None and line.current == good and "uses DoRA" in (line.error or "")
    replicas.refused = ()
    mended = small.keep("helper", "mended", stage="production")
    fleet.catalog.refresh()
    ask(fleet, "helper")
    assert replicas.requests[-1].adapter == mended.ref and not fleet.catalog.errors


def test_rejected_version_is_retried_later(small):
    good = small.keep("helper", "good", stage="production")
    bad = small.keep("helper", "bad", stage="production")
    replicas, now = Picky(bad.ref), [0.0]
    fleet = make(small, replicas)
    fleet.catalog._clock = lambda: now[0]
    ask(fleet, "helper")
    fleet.catalog.refresh()
    ask(fleet, "helper")
    replicas.refused, now[0] = (), REJECT_S
    fleet.catalog.refresh()
    ask(fleet, "helper")
    assert [request.adapter for request in replicas.requests] == [bad.ref, good.ref, good.ref, bad.ref]
    assert not fleet.catalog.errors


def test_canary_requested_by_stage_has_no_fallback(small):
    small.keep("helper", "good", stage="production")
    bad = small.keep("helper", "bad", stage="staging")
    replicas = Picky(bad.ref)
    fleet = make(small, replicas, Canary(share=0.0))
    with pytest.raises(ArtifactError, match="uses DoRA"):
        ask(fleet, "helper", stage="staging")
    assert ask(fleet, "helper") == [0, 1] and fleet.canaries.report()[0]["canary"]["requests"] == 0


def test_concurrent_requests_all_fall_back(small):
    good = small.keep("helper", "good", stage="production")
    bad = small.keep("helper", "bad", stage="production")
    fleet = make(small, Picky(bad.ref))

    async def main() -> list[int]:
        async def one(name: str) -> int:
            request = Request(name, (1,), SamplingParams(max_tokens=4), "helper")
            return len([event async for event in fleet.stream(request)])

        return await asyncio.gather(*map(one, "abc"))

    assert asyncio.run(main()) == [2, 2, 2]
    assert fleet.catalog.get_entry("helper").current == good


def test_rejected_first_version_raises(small):
    bad = small.keep("helper", "bad", stage="production")
    fleet = make(small, Picky(bad.ref))
    looked = []
    fleet.catalog._find_earlier = lambda *told: looked.append(told)  # type: ignore[method-assign]
    for _ in range(2):
        with pytest.raises(ArtifactError, match="uses DoRA"):
            ask(fleet, "helper")
    assert len(looked) == 1, "the store is not read again for every request"
    assert "uses DoRA" in fleet.catalog.errors["helper"]
