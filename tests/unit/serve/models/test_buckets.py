"""An endpoint follows a store in a bucket, and uses its cached index during an outage."""

from __future__ import annotations

import asyncio

import pytest

from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.compatibility import StoredAdapters
from lmray.store.artifacts import changes
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.served import ServedAdapter
from lmray.store.storage.store import open_store
from lmray.teams.fine_tuned import FineTunedModel
from lmray.teams.fine_tuned_catalog import FineTunedCatalog
from tests.unit.serve.stores import FIT, SmallStore


@pytest.fixture
def small(bucket, tmp_path) -> SmallStore:
    small = SmallStore(tmp_path)
    small.store = open_store(bucket, retry=None)
    small.artifacts = Artifacts(small.store)
    return small


def test_promotion_is_seen_and_a_poll_is_one_request(small, bucket_server):
    before = [small.keep(name, stage="production") for name in ("one", "two", "three")]
    catalogue = AdapterCatalog(small.store, [ServedAdapter(artifact="*", stage="production")], FIT)
    catalogue.refresh()
    assert [catalogue.get_entry(one.name).current for one in before] == before
    asked = len(bucket_server.requests)
    catalogue.refresh()
    assert len(bucket_server.requests) == asked + 1
    following = small.keep("two", "2", stage="production")
    catalogue.refresh()
    assert catalogue.get_entry("two").current == following
    found = StoredAdapters(small.store, FIT).find(following.ref)
    assert (found.folder / "adapter_config.json").read_text() == '{"content": "2"}'
    small.artifacts.withdraw("two", "production")
    catalogue.refresh()
    assert catalogue.names == ("one", "three")


def test_outage_keeps_the_cached_index(small, bucket_server):
    kept = small.keep("one", stage="production")
    catalogue = AdapterCatalog(small.store, [ServedAdapter(artifact="one", stage="production")], FIT)
    catalogue.refresh()
    bucket_server.down = 503
    asyncio.run(catalogue.poll(now=True))
    assert catalogue.get_entry("one").current == kept
    assert asyncio.run(catalogue.read_current("one")) == kept


def test_a_poll_lists_only_what_has_changed_and_reads_one_version(small, bucket_server):
    small.keep("other", stage="production")
    versions = [small.keep("one", content) for content in "123"]
    catalog = AdapterCatalog(small.store, [ServedAdapter(artifact="*", stage="production")], FIT, clock=lambda: 0.0)
    catalog.refresh()
    small.artifacts.promote(versions[1].ref, "production")

    bucket_server.requests.clear()
    catalog.refresh()
    assert catalog.get_entry("one").current == versions[1]
    assert all("artifacts%2Fone%2F" in request for request in bucket_server.requests if "list-type" in request)
    assert sum("/versions/" in request for request in bucket_server.requests) == 1


def test_changes_that_the_log_lacks_are_found_by_a_full_listing(small, monkeypatch):
    monkeypatch.setattr(changes, "MAX_CHANGES", 2)
    now_s = 0.0
    catalog = AdapterCatalog(small.store, [ServedAdapter(artifact="*", stage="production")], FIT, clock=lambda: now_s)
    catalog.refresh()
    small.keep("one", stage="production")
    small.keep("two", stage="production")  # its two changes displace the others
    catalog.refresh()
    assert catalog.names == ("one", "two")

    small.store.remove("artifacts/one/")  # as by hand
    now_s += changes.PAGE_INTERVAL_S
    catalog.refresh()
    assert catalog.names == ("two",)


def test_a_poll_of_a_fine_tuned_model_asks_only_for_its_own_keys(small, bucket_server):
    own = FineTunedModel("base", "team", endpoint="endpoint")
    own.save(small.store)
    version = small.keep(own.artifact, stage="production")
    small.keep("other", stage="production")
    now_s = 0.0
    catalog = FineTunedCatalog(small.store, {"base": FIT}, "endpoint", clock=lambda: now_s)
    model = FineTunedModel("base", "team")
    asyncio.run(catalog.find(model, "production"))

    bucket_server.requests.clear()
    now_s += 1.0
    assert asyncio.run(catalog.find(model, "production")) == version
    assert [own.artifact in request for request in bucket_server.requests] == [True] * 3
