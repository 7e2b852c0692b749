"""An endpoint follows a store in a bucket, and uses its cached index during an outage."""

from __future__ import annotations

import asyncio

import pytest

from lmray.artifacts.artifact import Artifacts
from lmray.artifacts.served import ServedAdapter
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.compatibility import StoredAdapters
from lmray.storage.store import open_store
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
