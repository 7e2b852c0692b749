"""Several base models behind one gateway: routing, isolation, admin routes and monitoring."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from lmray.errors import ArtifactError, RemoteError
from lmray.job import EndpointMonitor
from lmray.serve.fleet import single_flight
from lmray.serve.models import catalog
from lmray.store.artifacts.served import Canary, ServedAdapter
from tests.unit.serve.http.test_middleware import api_key, metrics
from tests.unit.serve.several import TwoModels, bearer, chat, list_ids, save_models

SMALL, LARGE = "small", "org/large"
ADMIN = bearer("operator")
DOWN = RemoteError("endpoint", "no replica responded")


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return save_models(tmp_path_factory.mktemp("models"))


@pytest.fixture
def two(tmp_path, folders, monkeypatch) -> TwoModels:
    monkeypatch.setattr(catalog, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(catalog, "MAX_WAIT_S", 60.0)
    monkeypatch.setattr(single_flight, "TTL_S", 0.0)
    monkeypatch.setattr(single_flight, "MAX_WAIT_S", 3600.0)
    return TwoModels(tmp_path, folders)


def test_each_name_reaches_its_model_with_that_models_template_and_limit(two, tokenizer):
    one, other = two.register("one", SMALL), two.register("other", LARGE)
    expected = {SMALL: (SMALL, None), "one": (SMALL, one.ref), "small:one@production": (SMALL, one.ref)}
    expected |= {LARGE: (LARGE, None), "other@production": (LARGE, other.ref), "org/large:other": (LARGE, other.ref)}

    async def main():
        client = two.start()
        for name, (base, version) in expected.items():
            assert (await chat(client, name)).json()["model"] == name
            assert tokenizer.decode(two.replicas[base].requests[0].prompt_ids) == f"{base}>hi"
            assert two.take_requests() == [(base, version)]
        assert [(await chat(client, name, text="x" * 40)).status_code for name in ("one", "other")] == [400, 200]
        assert (await chat(client, "small:other")).status_code == 404
        assert await list_ids(client) == [SMALL, "one", "small:one", LARGE, "other", "org/large:other"]
        assert (await client.get("/v1/models/other")).json()["parent"] == LARGE

    asyncio.run(main())


def test_key_sees_its_models_and_has_one_rate_limit_for_all(two):
    two.register("one", SMALL), two.register("other", LARGE)

    async def main():
        client = two.start(keys=(api_key("few", models=(SMALL, "other"), requests_per_minute=3),))
        assert await list_ids(client, "few") == [SMALL, "other", "org/large:other"]
        statuses = [(await chat(client, name, "few")).status_code for name in (SMALL, "other", LARGE, SMALL)]
        assert statuses == [200, 200, 403, 429]

    asyncio.run(main())


def test_adapter_moves_with_the_base_of_its_promoted_version(two):
    old = two.register("faq", SMALL)

    async def main():
        client = two.start()
        await chat(client, "faq")
        assert two.take_requests() == [(SMALL, old.ref)]
        new = two.register("faq", LARGE)
        await chat(client, "faq")
        assert two.take_requests() == [(LARGE, new.ref)]
        assert (await client.get("/v1/models/faq")).json()["parent"] == LARGE
        two.small.artifacts.rollback("faq", "production")
        await chat(client, "faq")
        assert two.take_requests() == [(SMALL, old.ref)]

    asyncio.run(main())


def test_names_in_the_job_take_precedence_over_patterns(two):
    two.folders[LARGE], two.digests[LARGE] = two.folders[SMALL], two.digests[SMALL]
    listed, matched, shadowed = (two.register(name, SMALL) for name in ("listed", "matched", SMALL))
    served = [ServedAdapter(artifact=name, stage="production") for name in ("listed", "*")]
    expected = {"listed": (LARGE, listed.ref), "small:listed": (SMALL, listed.ref), "matched": (SMALL, matched.ref)}
    expected |= {SMALL: (SMALL, None), "org/large:small": (LARGE, shadowed.ref)}

    async def main():
        client = two.start({LARGE: served})
        cards = {card["id"]: card["parent"] for card in (await client.get("/v1/models")).json()["data"]}
        for name, (base, version) in expected.items():
            await chat(client, name)
            assert two.take_requests() == [(base, version)], name
            assert cards[name] == (base if version else None), name

    asyncio.run(main())


@pytest.mark.parametrize("state", ["hung", "zero", DOWN], ids=str)
def test_model_without_replicas_neither_delays_another_nor_makes_it_unready(two, state):
    two.register("other", LARGE)
    two.replicas[SMALL].state = state

    async def main():
        client = two.start()
        waiting = [asyncio.create_task(chat(client, SMALL)) for _ in range(8)]
        assert (await chat(client, "other")).status_code == 200
        assert (await client.get("/ready")).status_code == 200
        assert SMALL in await list_ids(client)
        assert state != "hung" or not any(task.done() for task in waiting)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_monitoring_covers_the_models_that_respond(two):
    two.replicas[SMALL].state = DOWN

    async def main():
        client = two.start()
        found = metrics((await client.get("/metrics")).text)
        counts = {name: value for name, value in found.items() if name.startswith("lmray_serve_model_replicas")}
        assert [value for name in (SMALL, LARGE) for key, value in counts.items() if f'"{name}"' in key] == [0, 1]
        assert (await client.get("/load")).json()["replicas"] == 1
        listing = (await client.get("/admin/adapters", headers=ADMIN)).json()
        assert list(listing["errors"]) == [SMALL] and [one["model"] for one in listing["replicas"]] == [LARGE]
        two.replicas[LARGE].state = DOWN
        for path in ("/ready", "/load", "/admin/adapters"):
            assert (await client.get(path, headers=ADMIN)).status_code == 503, path

    asyncio.run(main())


def test_model_whose_tokenizer_is_missing_is_unavailable_until_it_is_back(two, tmp_path, caplog):
    source, two.folders[SMALL] = two.folders[SMALL], tmp_path / "unmounted"

    async def main():
        client = two.start()
        failed = await chat(client, SMALL)
        assert failed.status_code == 503 and "unmounted" not in failed.text
        assert caplog.text.count("model `small` is unavailable") == 1
        assert (await chat(client, LARGE)).status_code == (await client.get("/ready")).status_code == 200
        shutil.copytree(source, two.folders[SMALL])
        assert (await chat(client, SMALL)).status_code == 200

    asyncio.run(main())
    two.folders = dict.fromkeys(two.folders, tmp_path / "gone")
    with pytest.raises(ArtifactError, match="gone"):
        two.start()


def test_admin_actions_go_to_the_adapters_model(two):
    two.register("one", SMALL)
    other = two.register("other", LARGE)

    async def main():
        client = two.start()
        assert (await client.post("/admin/adapters/other/load", headers=ADMIN)).json()["version"] == other.ref
        assert (two.replicas[SMALL].calls, two.replicas[LARGE].calls) == ([], [("manage", "load", other.ref)])
        assert (await client.post("/admin/adapters/other/load?model=small", headers=ADMIN)).status_code == 404
        unknown = await client.get("/admin/adapters?model=smal", headers=ADMIN)
        assert unknown.status_code == 404 and "did you mean `small`" in unknown.text
        for query, served in (("", [(SMALL, "one"), (LARGE, "other")]), (f"?model={LARGE}", [(LARGE, "other")])):
            entries = (await client.get(f"/admin/adapters{query}", headers=ADMIN)).json()["adapters"]
            assert [(entry["model"], entry["name"]) for entry in entries if entry["version"]] == served

    asyncio.run(main())


def test_canaries_and_drift_cover_every_model(two):
    for name, base in (("one", SMALL), ("other", LARGE)):
        two.register(name, base), two.register(name, base, "2", stage="staging")
    served = [ServedAdapter(artifact="*", stage="production", canary=Canary(share=1.0))]

    async def main():
        client = two.start({SMALL: served, LARGE: served}, monitor=EndpointMonitor(sample_fraction=1, perplexity=False))
        responses = [await chat(client, name) for name in (SMALL, LARGE, "one", "other")]
        score = {"id": responses[-1].json()["id"], "score": 0.5}
        report = (await client.post("/admin/canaries/scores", json=score, headers=ADMIN)).json()["canaries"]
        assert [entry["name"] for entry in report] == ["one", "other"]
        while len(versions := (await client.get("/admin/drift", headers=ADMIN)).json()["versions"]) < 4:
            await asyncio.sleep(0)
        assert {entry["version"].partition("@")[0] for entry in versions} == {SMALL, LARGE, "one", "other"}

    asyncio.run(asyncio.wait_for(main(), 60))
