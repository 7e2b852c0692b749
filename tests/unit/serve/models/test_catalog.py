"""The index of served adapters: membership, following stages, and the cost of polls."""

from __future__ import annotations

import asyncio
import shutil
import threading

import pytest
from pydantic import ValidationError

from lmray.serve.models import catalog as module
from lmray.serve.models.catalog import AdapterCatalog
from lmray.store.artifacts.served import Canary, ServedAdapter
from tests.unit.serve.stores import BASE, FIT, SmallStore


@pytest.fixture
def small(tmp_path) -> SmallStore:
    return SmallStore(tmp_path)


def make(small: SmallStore, *served: tuple[str, str | None], **told) -> AdapterCatalog:
    adapters = [ServedAdapter(artifact=artifact, stage=stage) for artifact, stage in served or [("*", "production")]]
    catalogue = AdapterCatalog(small.store, adapters, FIT, **told)
    catalogue.refresh()
    return catalogue


def current(catalogue: AdapterCatalog) -> dict[str, str]:
    return {name: catalogue.get_entry(name).current.id for name in catalogue.names}


def test_compatible_adapters_are_served_and_others_have_a_reason(small):
    fits = small.keep("fits", stage="production")
    small.keep("not-promoted")
    small.keep("other-base", base={**BASE, "digest": "e" * 64}, stage="production")
    small.keep("tiny", stage="production")
    catalogue = make(small, reserved="tiny")
    assert current(catalogue) == {"fits": fits.id}
    assert catalogue.get_entry("not-promoted") is None and catalogue.get_entry("unknown") is None
    assert list(catalogue.errors) == ["other-base"] and "was trained on" in catalogue.errors["other-base"]


def test_name_takes_precedence_over_patterns(small):
    for name in ("team-a", "team-b", "guest"):
        small.keep(name, "old", stage="production")
    newest = small.keep("team-a", "new")
    catalogue = make(small, ("team-*", "production"), ("team-a", None))
    assert set(catalogue.names) == {"team-a", "team-b"}
    assert current(catalogue)["team-a"] == newest.id


def test_merged_adapter_matches_no_pattern_and_has_a_stage_alias(small):
    small.keep("fast", stage="staging")
    beside = small.keep("beside", stage="staging")
    merged = ServedAdapter(artifact="fast", stage="production", merged=True)
    newest = ServedAdapter(artifact="other", merged=True)
    catalogue = AdapterCatalog(small.store, [ServedAdapter(artifact="*", stage="staging"), merged, newest], FIT)
    catalogue.refresh()
    assert current(catalogue) == {"beside": beside.id} and catalogue.errors == {}
    assert catalogue.aliases == {
        "beside@staging": ("beside", "staging"),
        "fast@production": ("fast", "production"),
    }


def test_canary_stage_is_an_alias_while_it_holds_a_version(small):
    first = small.keep("helper", "one", stage="production")
    served = ServedAdapter(artifact="helper", stage="production", canary=Canary(share=0.5))
    catalogue = AdapterCatalog(small.store, [served], FIT)
    found = []
    for ref in (first.ref, small.keep("helper", "two").ref):
        catalogue.refresh()
        found.append(set(catalogue.aliases))
        small.artifacts.promote(ref, "staging")
    catalogue.refresh()
    assert found == [{"helper@production"}, {"helper@production", "helper@staging"}]
    assert set(catalogue.aliases) == {"helper@production", "helper@staging"}


def test_promotions_rollbacks_and_new_names_are_seen(small):
    first = small.keep("helper", "one", stage="production")
    catalogue = make(small)
    second = small.keep("helper", "two", stage="production")
    other = small.keep("other", stage="production")
    assert current(catalogue) == {"helper": first.id}
    catalogue.refresh()
    assert current(catalogue) == {"helper": second.id, "other": other.id}
    small.artifacts.rollback("helper", "production")
    catalogue.refresh()
    assert current(catalogue)["helper"] == first.id


def test_without_a_stage_the_newest_version_is_served(small):
    first = small.keep("helper", "one")
    catalogue = make(small, ("helper", None))
    second = small.keep("helper", "two")
    catalogue.refresh()
    assert current(catalogue) == {"helper": second.id}

    small.keep("helper", "one")
    catalogue.refresh()
    assert current(catalogue) == {"helper": first.id}


@pytest.mark.parametrize("content", ["{", '{"parents": [], "files": {"a.json": 3}}'])
def test_bad_version_keeps_the_previous_one_and_other_adapters(small, content, caplog):
    first = small.keep("helper", "one", stage="production")
    other = small.keep("other", stage="production")
    catalogue = make(small)
    second = small.keep("helper", "two", stage="production")
    (small.store.root / f"artifacts/helper/versions/{second.id}.json").write_text(content)
    catalogue.refresh()
    assert current(catalogue) == {"helper": first.id, "other": other.id}
    assert "version record" in catalogue.errors["helper"]
    assert f"`{first.ref}` is still served" in caplog.text


def test_corrupt_record_is_rejected(small):
    artifact = small.keep("helper", stage="production")
    record = small.store.root / f"artifacts/helper/versions/{artifact.id}.json"
    record.write_text(record.read_text().replace('"bytes"', '"weight"'))
    catalogue = make(small)
    assert catalogue.names == ()
    assert record.name in catalogue.errors["helper"]
    assert "no size" in catalogue.errors["helper"]


def test_unchanged_records_are_not_read_again(small, monkeypatch):
    for index in range(5):
        small.keep(f"a{index}", stage="production")
    catalogue = make(small)
    reads = []
    get = small.store.get
    monkeypatch.setattr(small.store, "get", lambda key: reads.append(key) or get(key))
    catalogue.refresh()
    assert reads == []
    small.artifacts.promote(small.keep("a3", "two").ref, "production")
    reads.clear()
    catalogue.refresh()
    assert reads and all("/a3/" in key for key in reads)


def test_unreadable_record_blocks_no_other_and_is_retried(small, monkeypatch):
    first = small.keep("helper", "one", stage="production")
    catalogue = make(small)
    second, other = small.keep("helper", "two", stage="production"), small.keep("other", stage="production")
    third = small.keep("third", stage="production")

    def get(key: str, of=small.store.get):
        if "/helper/versions" in key or "/third/" in key:
            raise OSError(5, "Input/output error")
        return of(key)

    with monkeypatch.context() as patched:
        patched.setattr(small.store, "get", get)
        catalogue.refresh()
    assert current(catalogue) == {"helper": first.id, "other": other.id}
    assert "Input/output error" in catalogue.errors["third"]
    catalogue.refresh()
    assert current(catalogue) == {"helper": second.id, "other": other.id, "third": third.id}
    assert catalogue.errors == {}


def test_only_restricts_the_index(small):
    for name in ("one", "two"):
        small.keep(name, stage="production")
    assert make(small, only=lambda: ["two", "gone"]).names == ("two",)


def test_folders_with_invalid_names_are_skipped(small):
    small.keep("good", stage="production")
    for name in (".hidden", "a b", "x" * 65, "e\u0301"):
        shutil.copytree(small.store.root / "artifacts/good", small.store.root / "artifacts" / name)
    assert make(small).names == ("good",)


def test_polls_are_throttled_and_never_concurrent(small):
    now = 0.0
    catalogue = make(small, clock=lambda: now)

    async def main():
        nonlocal now
        await catalogue.poll()
        small.keep("helper", stage="production")
        now = 0.9
        await catalogue.poll()
        assert catalogue.names == ()
        now = 1.0
        await asyncio.gather(*(catalogue.poll() for _ in range(3)))
        assert catalogue.names == ("helper",)

    asyncio.run(main())


def test_unresponsive_store_blocks_no_request(small, monkeypatch, caplog):
    small.keep("helper", stage="production")
    catalogue = make(small)
    answers = threading.Event()

    def slow(prefix):
        answers.wait(10)
        raise OSError("stale file handle")

    monkeypatch.setattr(small.store, "folders", slow)
    monkeypatch.setattr(module, "MAX_WAIT_S", 0.01)

    async def main():
        await catalogue.poll()
        assert catalogue.names == ("helper",)
        answers.set()
        await asyncio.wait({catalogue._polling})
        assert catalogue.names == ("helper",)

    asyncio.run(main())
    assert "cached index: stale file handle" in caplog.text


def test_canary_is_indexed_with_the_current_version(small):
    served = [ServedAdapter(artifact="*", stage="production", canary=Canary())]
    current = small.keep("helper", "one", stage="production")
    small.artifacts.promote(current.ref, "staging")
    catalogue = AdapterCatalog(small.store, served, FIT)
    catalogue.refresh()
    assert catalogue.get_entry("helper").canary is None, "the same version is no canary"
    coming = small.keep("helper", "two", stage="staging")
    catalogue.refresh()
    line = catalogue.get_entry("helper")
    assert (line.current.id, line.canary.id, line.settings) == (current.id, coming.id, Canary())
    small.keep("helper", "three", base={**BASE, "digest": "e" * 64}, stage="staging")
    catalogue.refresh()
    line = catalogue.get_entry("helper")
    assert line.current.id == current.id and line.canary is None and "was trained on" in line.error


@pytest.mark.parametrize("artifact", ["a/b", "../a", ""])
def test_served_adapter_must_be_a_name_or_pattern(artifact):
    with pytest.raises(ValidationError, match="valid name"):
        ServedAdapter(artifact=artifact)
    assert ServedAdapter(artifact=f"{artifact}*").is_pattern
