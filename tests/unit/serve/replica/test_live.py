"""A real engine whose adapters come from a store while it runs: promotion, rollback, pins, bad versions."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from lmray.errors import AdapterCacheFullError, ArtifactError
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.loading.load import load_model
from lmray.models.loading.source import find_model
from lmray.serve.models import catalog
from lmray.serve.models.pins import Pins
from lmray.serve.plan import ServePlan
from lmray.serve.replica.live import LiveEngine
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.served import AdapterCache, ServedAdapter
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder

PROMPT, MAX_TOKENS = (10, 20, 30), 12


class Place:
    """A store, the adapters in it, and an engine to serve them with."""

    def __init__(self, root: Path, model: Path):
        self.root, self.model, self.digest = root, model, find_model(str(model)).digest
        self.store = open_store(str(root / "store"))
        self.artifacts = Artifacts(self.store)

    def keep(self, name: str, seed: int, stage: str = "production", **told) -> Artifact:
        folder = self.root / f"adapter-{seed}"
        if not folder.exists():
            tiny_adapter_folder(self.model, folder, seed=seed)
        artifact = self.artifacts.register(name, folder, base={"source": "tiny", "digest": self.digest, **told})
        return self.artifacts.promote(artifact.ref, stage)

    def plan(self, *served: str, adapters: dict[str, str] | None = None) -> ServePlan:
        return ServePlan(
            model_name="tiny",
            source=str(self.model),
            revision=None,
            digest=self.digest,
            store=str(self.store.root),
            endpoint="endpoint",
            served=tuple(ServedAdapter(artifact=name, stage="production") for name in served),
            cache=AdapterCache(),
            adapters=adapters or {},
            keys=(),
        )

    def start(self, *served: str, max_adapters: int = 4, adapters: dict[str, str] | None = None) -> LiveEngine:
        config = Native(max_batch_size=4, max_adapters=max_adapters, max_length=64)
        engine = config.start(load_model(self.model, "float32"), stop_token_ids=(), threads=1)
        return LiveEngine(engine, self.plan(*served, adapters=adapters), store=self.store)


@pytest.fixture
def place(tmp_path, tiny_model, monkeypatch) -> Iterator[Place]:
    monkeypatch.setattr(catalog, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(catalog, "MAX_WAIT_S", 10.0)
    before = set(threading.enumerate())
    yield Place(tmp_path, tiny_model)
    left = [one.name for one in threading.enumerate() if one not in before and one.name == "lmray-engine"]
    assert not left, "an engine was not closed"


def request(adapter: str | None, name: str = "r") -> Request:
    return Request(name, PROMPT, SamplingParams(max_tokens=MAX_TOKENS), adapter)


async def text(live: LiveEngine, adapter: str | None, name: str = "r") -> list[int | None]:
    return [event.token_id async for event in live.stream(request(adapter, name))]


def test_version_is_loaded_on_its_first_request(place):
    artifact = place.keep("helper", seed=1)

    async def main():
        live = place.start("*")
        await live.start()
        assert live.stats()["adapters"] == []
        assert live.is_adapter_ready(None) and not live.is_adapter_ready(artifact.ref)
        adapted = await text(live, artifact.ref)
        assert live.is_adapter_ready(artifact.ref)
        assert adapted != await text(live, None)
        assert live.stats()["adapters"] == [artifact.ref]
        assert live.stats()["cache"]["held"][0]["num_bytes"] == artifact.num_bytes
        await live.engine.close()

    asyncio.run(main())


def test_promotion_is_preloaded_and_running_requests_keep_the_old_version(place):
    first = place.keep("helper", seed=1)

    async def main():
        live = place.start("helper")
        await live.start()
        assert live.stats()["adapters"] == [first.ref]
        old = await text(live, first.ref)
        running = live.stream(request(first.ref, "running"))
        began = [(await anext(running)).token_id]
        second = place.keep("helper", seed=2)
        await live.sync_adapters()
        await live.cache.prewarm(second.ref)
        assert [call["pinned"] for call in live.cache.stats() if call["handle"] == second.ref] == [True]
        assert await text(live, second.ref, "new") != old
        assert began + [event.token_id async for event in running] == old
        place.artifacts.rollback("helper", "production")
        await live.sync_adapters()
        pinned = {one["handle"]: one["pinned"] for one in live.cache.stats()}
        assert pinned == {first.ref: True, second.ref: False}
        assert await text(live, first.ref) == old
        await live.engine.close()

    asyncio.run(main())


def test_version_promoted_since_the_last_poll_evicts_its_predecessor(place, monkeypatch):
    first = place.keep("helper", seed=1)

    async def main():
        live = place.start("helper", max_adapters=1)
        await live.start()
        old = await text(live, first.ref)
        monkeypatch.setattr(catalog, "POLL_INTERVAL_S", 1000.0)
        second = place.keep("helper", seed=2)
        assert await text(live, second.ref) != old
        with pytest.raises(AdapterCacheFullError, match="1 pinned adapter"):
            await text(live, first.ref)
        await live.engine.close()

    asyncio.run(main())


def test_operator_pins_are_followed_and_persist(place):
    artifact = place.keep("helper", seed=1)
    Pins(place.store, "endpoint").change("helper", pinned=True)

    async def main():
        live = place.start("*")
        await live.start()
        assert live.stats()["adapters"] == [artifact.ref]
        Pins(place.store, "endpoint").change("helper", pinned=False)
        await live.sync_adapters()
        assert not live.cache.stats()[0]["pinned"]
        place.store.put("endpoints/endpoint/pins.json", b"{")
        await live.sync_adapters()
        await live.engine.close()

    asyncio.run(main())


def test_adapter_with_wrong_shapes_is_rejected_and_others_are_served(place, tmp_path):
    good = place.keep("good", seed=1)
    folder = place.root / "adapter-1" / "adapter_config.json"
    folder.write_text(folder.read_text().replace('"r": 4', '"r": 8'))
    bad = place.keep("bad", seed=1)

    async def main():
        live = place.start("*")
        await live.start()
        with pytest.raises(ArtifactError, match="match its config"):
            await text(live, bad.ref)
        assert await text(live, good.ref)
        with pytest.raises(ArtifactError, match="match its config"):
            await text(live, bad.ref)
        assert live.cache.counts["failures"] == 1, "it was read again at once"
        await live.engine.close()

    asyncio.run(main())


def test_only_a_bad_planned_version_fails_the_start(place):
    good = place.keep("good", seed=1)
    folder = place.root / "adapter-2"
    tiny_adapter_folder(place.model, folder, seed=2)
    (folder / "adapter_model.safetensors").write_bytes(b"none")
    bad = place.keep("bad", seed=2)

    async def main():
        live = place.start("good", "bad")
        await live.start()
        assert live.stats()["adapters"] == [good.ref]
        await live.engine.close()
        prepared = place.start("good", "bad", adapters={"bad": bad.id})
        with pytest.raises(ArtifactError, match="safetensors file"):
            await prepared.start()
        await prepared.engine.close()

    asyncio.run(main())


def test_pins_yield_to_planned_adapters_and_do_not_fail_the_start(place, monkeypatch):
    pinned = place.keep("a-pinned", seed=1)
    named = place.keep("named", seed=2)
    Pins(place.store, "endpoint").change("a-pinned", pinned=True)

    async def main():
        live = place.start("named", "*", max_adapters=1, adapters={"named": named.id})
        await live.start()
        assert live.stats()["adapters"] == [named.ref]
        await live.engine.close()
        roomy = place.start("named", "*", adapters={"named": named.id})
        load = roomy.cache._loader.load

        async def fail(handle, found):
            if handle == pinned.ref:
                raise OSError(5, "Input/output error")
            await load(handle, found)

        monkeypatch.setattr(roomy.cache._loader, "load", fail)
        await roomy.start()
        assert roomy.stats()["adapters"] == [named.ref]
        await roomy.engine.close()

    asyncio.run(main())


def test_more_adapters_than_the_engine_holds_take_turns(place):
    handles = [place.keep(f"a{seed}", seed=seed).ref for seed in (1, 2, 3)]

    async def main():
        live = place.start("*", max_adapters=1)
        await live.start()
        alone = [await text(live, handle) for handle in handles]
        together = await asyncio.gather(*(text(live, handle, handle) for handle in handles))
        assert together == alone
        assert len(live.stats()["adapters"]) == 1
        await live.engine.close()

    asyncio.run(main())


def test_adapter_above_the_engines_rank_is_not_listed(place):
    place.keep("helper", seed=1)
    plan = place.plan("*")
    for limit, names in ((4, ("helper",)), (2, ())):
        listing = catalog.AdapterCatalog(
            place.store, plan.served, replace(plan, max_lora_rank=limit).adapter_requirements
        )
        listing.refresh()
        assert listing.names == names
    assert "has rank 4" in listing.errors["helper"]


def test_error_of_an_adapter_that_does_not_load_has_no_path(place, wide_model):
    tiny_adapter_folder(wide_model, place.root / "adapter-1", seed=1)
    artifact = place.keep("helper", seed=1)

    async def main():
        live = place.start("*")
        try:
            await text(live, artifact.ref)
        finally:
            await live.engine.close()

    with pytest.raises(ArtifactError, match=f"adapter `{artifact.ref}`.*has shape") as caught:
        asyncio.run(main())
    assert "/" not in str(caught.value)
