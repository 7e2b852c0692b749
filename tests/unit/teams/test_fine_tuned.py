"""Teams' fine-tuned models: names, ownership, and how gateways follow the registry."""

from __future__ import annotations

import asyncio
import threading

import pytest

from lmray.errors import ArtifactError, DataError, RemoteError
from lmray.serve.models import catalog
from lmray.serve.models.compatibility import StoredAdapters
from lmray.serve.models.team_models import is_team_artifact
from lmray.store.artifacts.served import ServedAdapter
from lmray.teams import fine_tuned_catalog
from lmray.teams.fine_tuned import FineTunedModel, list_fine_tuned
from lmray.teams.fine_tuned_catalog import FineTunedCatalog
from tests.unit.serve.http.test_middleware import api_key
from tests.unit.serve.several import TwoModels, bearer, chat, list_ids, save_models
from tests.unit.serve.stores import FIT, SmallStore

LARGE = "org/large"
MODEL, TINY = FineTunedModel(LARGE, "support", "secret"), FineTunedModel("tiny", "support")
KEYS = (
    api_key("ana", team="support"),
    api_key("helpdesk", team="support", models=(LARGE,)),
    api_key("narrow", team="support", models=("small",)),
    api_key("bo", metrics=True),
    api_key("few", models=(LARGE,)),
)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return save_models(tmp_path_factory.mktemp("models"))


@pytest.fixture
def two(tmp_path, folders, monkeypatch) -> TwoModels:
    monkeypatch.setattr(catalog, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(catalog, "MAX_WAIT_S", 60.0)
    monkeypatch.setattr(fine_tuned_catalog, "POLL_INTERVAL_S", 3600.0)
    two = TwoModels(tmp_path, folders)
    MODEL.save(two.small.store)
    return two


def test_names_round_trip_and_each_model_has_its_own_artifact():
    parts = [("a/b", "t", ""), ("pypi:x==1", "t", "s"), ("a", "b.c", "d"), ("a", "b", "c.d"), ("a", "..", "日本")]
    models = [FineTunedModel(*one) for one in parts]
    for model in models:
        assert FineTunedModel.parse(model.format_name("0123456789ab" + "f" * 52)) == (model, "0123456789ab")
        assert FineTunedModel.parse(model.format_name("production")) == (model, "production")
    assert len({model.artifact for model in models if is_team_artifact(model.artifact)}) == len(models)
    assert MODEL.format_name("staging") == "ft:org/large:support:secret:staging"
    assert not any(map(FineTunedModel.parse, ("ft:a", "ft:a:t:s:latest", "ft:a:t:s:0123", "ft:a:t:../x:staging")))
    with pytest.raises(DataError, match=r"suffix: is 'a:b'\n  allowed: up to 64"):
        FineTunedModel("a", "t", "a:b")


def test_team_lists_its_own_records_and_skips_corrupt_ones(tmp_path, caplog):
    store = SmallStore(tmp_path).store
    for model in (MODEL, MODEL, FineTunedModel("a", "..")):
        model.save(store)
    [key] = [key for key in store.list("fine-tuned") if MODEL.artifact in key]
    for number, content in enumerate((b"{", b"[]", b'{"base": "a", "team": ".."}')):
        store.put(key.replace(MODEL.artifact, str(number)), content)
    assert list_fine_tuned(store, "support") == [MODEL] and caplog.text.count("is corrupt") == 3
    assert list_fine_tuned(store, "..") == [FineTunedModel("a", "..")]


def test_new_version_answers_at_once_on_every_gateway(two):
    async def main():
        clients, names = [two.start(keys=KEYS) for _ in range(2)], []
        for content in ("1", "2"):
            version = two.register(MODEL.artifact, LARGE, content, stage=None)
            names.append(MODEL.format_name(version.id))
            for client, key in zip(clients, ("ana", "helpdesk"), strict=True):
                assert (await chat(client, names[-1], key)).json()["model"] == names[-1]
                assert two.take_requests() == [(LARGE, version.ref)]
        listed = await list_ids(two.start(keys=KEYS), "helpdesk")
        assert listed[0] == LARGE and sorted(listed[1:]) == sorted(names)
        card = (await clients[0].get(f"/v1/models/{names[0]}", headers=bearer("ana"))).json()
        assert (card["owned_by"], card["parent"]) == ("support", LARGE)

    asyncio.run(main())


def test_stage_follows_promotion_and_rollback_and_a_version_stays(two, monkeypatch):
    old, new = (two.register(MODEL.artifact, LARGE, content, stage=None) for content in "12")
    registry, stable = two.small.artifacts, MODEL.format_name("production")

    async def main():
        client = two.start(keys=KEYS)

        async def ask(name: str) -> str | None:
            await chat(client, name, "ana")
            return next((version for _, version in two.take_requests()), None)

        assert await ask(stable) is None
        registry.promote(old.ref, "production")
        assert await ask(stable) == old.ref
        registry.promote(new.ref, "production")
        assert await ask(stable) == old.ref, "no store read for each request"
        two.app.state.router.expire_fine_tuned()
        assert (await ask(stable), await ask(MODEL.format_name(old.id))) == (new.ref, old.ref)
        monkeypatch.setattr(fine_tuned_catalog, "POLL_INTERVAL_S", 0.0)
        monkeypatch.setattr(fine_tuned_catalog, "MAX_WAIT_S", 60.0)
        registry.rollback(MODEL.artifact, "production")
        assert await ask(stable) == old.ref
        two.small.store.remove(f"artifacts/{MODEL.artifact}/")
        assert (await ask(stable), await ask(MODEL.format_name(old.id))) == (None, None)

    asyncio.run(main())


@pytest.mark.parametrize("key", ["bo", "few", "narrow", ""])
def test_other_keys_get_the_same_responses_as_before_the_model_existed(two, tmp_path, folders, key):
    version = TwoModels(tmp_path / "elsewhere", folders).register(MODEL.artifact, LARGE)
    public = [MODEL.format_name(at) for at in (version.id, "production")]
    names = [*public, public[0][:-1], MODEL.artifact, version.ref, f"{MODEL.artifact}@production"]
    names += [f"{LARGE}:{MODEL.artifact}", f"{LARGE}:{version.ref}", public[0].replace("support", key or "local")]

    async def probe(client) -> dict[tuple[str, str], tuple[int, str]]:
        found = {(path, ""): await client.get(path, headers=bearer(key)) for path in ("/v1/models", "/ready")}
        for name in names:
            found["card", name] = await client.get(f"/v1/models/{name}", headers=bearer(key))
            found["chat", name] = await chat(client, name, key)
            for path, field in (("/v1/completions", "prompt"), ("/v1/responses", "input")):
                found[path, name] = await client.post(path, json={"model": name, field: "hi"}, headers=bearer(key))
        return {call: (response.status_code, response.text) for call, response in found.items()}

    async def main():
        client = two.start(keys=KEYS if key else ())
        before = await probe(client)
        assert two.register(MODEL.artifact, LARGE).id == version.id
        assert (await chat(client, public[0], "ana")).status_code == (200 if key else 404)
        two.take_requests()
        assert await probe(client) == before and two.take_requests() == []
        assert {status for (_, name), (status, _) in before.items() if name in public} == {404}
        assert "secret" not in (await client.get("/metrics", headers=bearer("bo"))).text

    asyncio.run(main())


def test_listing_the_artifact_by_name_shares_it(two):
    two.register(MODEL.artifact, LARGE)

    async def main():
        client = two.start({LARGE: [ServedAdapter(artifact=MODEL.artifact, stage="production")]}, keys=KEYS)
        assert (await chat(client, MODEL.artifact, "bo")).status_code == 200

    asyncio.run(main())


def test_version_is_prompted_with_its_own_template_and_never_replaced_by_another(two, tokenizer):
    two.register(MODEL.artifact, LARGE)
    (two.small.root / "folder" / "chat_template.jinja").write_text("own>{{ messages[0].content }}")
    version = two.register(MODEL.artifact, LARGE, "2")
    two.replicas[LARGE].state = ArtifactError("adapter", "has a rank above the engine's")

    async def main():
        response = await chat(two.start(keys=KEYS), MODEL.format_name(version.id), "ana")
        assert response.status_code == 404 and "rank" in response.text

    asyncio.run(main())
    [request] = two.replicas[LARGE].requests
    assert (request.adapter, tokenizer.decode(request.prompt_ids)) == (version.ref, "own>hi")


def test_version_of_other_weights_is_unlisted_and_says_why(two):
    name = MODEL.format_name(two.register(MODEL.artifact, "small").id)

    async def main():
        client = two.start(keys=KEYS)
        response = await chat(client, name, "ana")
        assert response.status_code == 404 and "was trained on `small`" in response.text
        assert await list_ids(client, "ana") == ["small", LARGE]

    asyncio.run(main())


def test_known_versions_outlast_a_store_that_hangs_or_fails(tmp_path, monkeypatch):
    small, now, released, reads = SmallStore(tmp_path), [0.0], threading.Event(), []
    version = small.keep(TINY.artifact, stage="production")
    index = FineTunedCatalog(small.store, {"tiny": FIT}, clock=lambda: now[0])
    monkeypatch.setattr(fine_tuned_catalog, "MAX_WAIT_S", 0.0)

    def hang(prefix: str):
        reads.append(prefix)
        released.wait(60)
        raise OSError("the bucket is down")

    async def main():
        assert await index.find(TINY, "production") == version
        monkeypatch.setattr(small.store, "list", hang)
        now[0] = 10.0
        assert [await index.find(TINY, "production") for _ in range(5)] == [version] * 5 and len(reads) <= 1
        released.set()
        assert {at for _, at, _ in await index.list_versions("support")} == {version.id[:12], "production"}
        assert await index.list_versions("other") == []
        with pytest.raises(RemoteError, match="registry cannot be read"):
            await index.find(TINY, "staging")
        index.expire()
        assert await index.find(TINY, "production") == version

    asyncio.run(main())


def test_replica_names_no_other_artifact_for_a_removed_one(tmp_path):
    small = SmallStore(tmp_path)
    small.keep(TINY.artifact)
    with pytest.raises(ArtifactError, match="unknown name") as raised:
        StoredAdapters(small.store, FIT).find("removed@0123456789ab")
    assert TINY.artifact not in str(raised.value)


@pytest.mark.parametrize("headers", [{"Host": "other.example"}, {"Origin": "http://other.example"}])
def test_without_keys_another_web_site_reaches_no_model(two, headers):
    model = FineTunedModel(LARGE, "local")
    two.register(model.artifact, LARGE)
    model.save(two.small.store)
    name = model.format_name("production")

    async def main():
        client = two.start(keys=())
        assert name in (await client.get("/v1/models")).text
        assert "ft:" not in (await client.get("/v1/models", headers=headers)).text
        for asked in (name, LARGE):
            assert (await client.get(f"/v1/models/{asked}", headers=headers)).status_code == 403
            body = {"model": asked, "prompt": "hi", "max_tokens": 1}
            assert (await client.post("/v1/completions", json=body, headers=headers)).status_code == 403

    asyncio.run(main())
