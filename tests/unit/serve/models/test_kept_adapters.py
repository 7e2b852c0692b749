"""A gateway that starts after a refused promotion serves and reports the same as one that ran before it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.errors import CapacityError
from lmray.serve.last_served import read_last_adapters, write_last_served
from lmray.serve.models.rollbacks import Rollbacks
from lmray.serve.plan import UnmergedModel
from lmray.store.artifacts.served import Canary, ServedAdapter
from tests.unit.serve.gateways import OTHER_BASE, Gateway
from tests.unit.serve.stores import SmallStore, plan_of


@pytest.fixture
def small(tmp_path) -> SmallStore:
    return SmallStore(tmp_path)


@pytest.mark.parametrize("selector", ["faq", "*"])
@pytest.mark.parametrize("is_corrupt", [False, True])
def test_new_gateway_keeps_the_recorded_version(small, selector, is_corrupt):
    served = small.keep("faq", stage="production")
    plan = plan_of(small, selector)
    old = Gateway(plan)
    old.poll()

    small.keep("faq", "never seen", stage="production")
    refused = small.keep("faq", stage="production", base=OTHER_BASE)
    if is_corrupt:
        small.store.put(f"artifacts/faq/versions/{refused.id}.json", b"{")
    report = Gateway(plan).poll()
    assert report == old.poll()
    assert report["faq"]["version"] == served.id[:12] and refused.id[:12] in report["faq"]["message"]


def test_gateways_that_stopped_at_different_versions_take_the_later(small):
    small.keep("faq", stage="production")
    idle, busy = (Gateway(plan_of(small, "faq")) for _ in range(2))
    idle.poll()
    later = small.keep("faq", "2", stage="production")
    busy.poll()
    small.keep("faq", stage="production", base=OTHER_BASE)
    assert idle.poll()["faq"]["version"] == busy.poll()["faq"]["version"] == later.id[:12]


@pytest.mark.parametrize(
    ("selector", "is_resumed", "is_kept"), [("faq", False, True), ("*", True, True), ("*", False, False)]
)
def test_history_stands_in_for_a_record_except_for_a_new_endpoints_pattern(small, selector, is_resumed, is_kept):
    served = small.keep("faq", stage="production")
    small.keep("faq", "never promoted")
    small.keep("faq", stage="production", base=OTHER_BASE)
    report = Gateway(replace(plan_of(small, selector), is_resumed=is_resumed)).poll()
    assert [adapter["version"] for adapter in report.values()] == [served.id[:12]] * is_kept


def test_record_that_a_lagging_gateway_wrote_last_is_corrected(small):
    small.keep("faq", stage="production")
    lagging, running = (Gateway(plan_of(small, "faq")) for _ in range(2))
    lagging.catalog.refresh()
    later = small.keep("faq", "2", stage="production")
    running.poll()
    lagging.versions.poll()

    small.keep("faq", stage="production", base=OTHER_BASE)
    running.poll()
    stamp = small.store.stamp("endpoints/endpoint/last-served-adapters.json")
    assert Gateway(plan_of(small, "faq")).poll()["faq"]["version"] == later.id[:12]
    assert small.store.stamp("endpoints/endpoint/last-served-adapters.json") == stamp


def test_store_that_refuses_writes_stops_neither_the_driver_nor_the_status(small, monkeypatch):
    served = small.keep("faq", stage="production")

    def refuse(store, *_):
        raise CapacityError(store.location, "access denied: 403 Forbidden")

    monkeypatch.setattr(type(small.store), "put", refuse)
    assert Gateway(plan_of(small, "faq")).poll()["faq"]["version"] == served.id[:12]
    write_last_served(small.store, "endpoint", [])


def test_job_that_follows_full_models_is_not_told_to_change_its_source(small):
    served = small.keep("faq", stage="production")
    small.keep("faq", stage="production", base=OTHER_BASE)
    plan = plan_of(small, "faq")
    assert "model.source" in Gateway(plan).poll()["faq"]["message"]

    plan = replace(plan, unmerged=UnmergedModel("faq", "production", f"artifact:{served.ref}"))
    report = Gateway(plan).poll()["faq"]
    assert report["version"] == served.id[:12]
    assert report["message"] and "model.source" not in report["message"]


def test_corrupt_record_is_reported_and_written_anew(small, caplog):
    served = small.keep("faq", stage="production")
    small.keep("faq", stage="production", base=OTHER_BASE)
    small.store.put("endpoints/endpoint/last-served-adapters.json", b"[")
    Gateway(plan_of(small, "*")).poll()
    assert "last-served-adapters.json" in caplog.text
    assert [adapter.version for adapter in read_last_adapters(small.store, "endpoint")] == [served.ref]


def test_withdrawn_version_does_not_come_back_and_its_name_is_reported(small):
    small.keep("faq", stage="production")
    Gateway(plan_of(small, "faq")).poll()
    small.artifacts.withdraw("faq", "production")
    refused = small.keep("faq", stage="production", base=OTHER_BASE)
    report = Gateway(plan_of(small, "faq")).poll()
    assert not report["faq"]["version"] and refused.ref in report["faq"]["message"]


def test_every_gateway_reports_a_canary_that_was_rolled_back(small):
    small.keep("faq", stage="production")
    canary = small.keep("faq", "2", stage="staging")
    plan = replace(plan_of(small), served=(ServedAdapter(artifact="faq", stage="production", canary=Canary()),))
    old = Gateway(plan)
    assert not old.poll()["faq"]["message"]

    Rollbacks(small.store, "endpoint").sync(canary.ref, "low scores")
    for gateway in (old, Gateway(plan)):
        assert all(part in gateway.poll()["faq"]["message"] for part in (canary.ref, "low scores"))
    small.artifacts.withdraw("faq", "staging")
    assert not old.poll()["faq"]["message"]
