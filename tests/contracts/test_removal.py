"""Garbage collection of unreferenced versions and files, in every store and under concurrent changes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lmray.errors import ArtifactError, CapacityError
from lmray.launcher.removal import artifacts as removals
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.gc_guard import KEY, TTL_S, removal_lock, wait_until_idle
from lmray.store.storage.store import open_store

BASE = {"source": "tiny", "revision": None, "digest": "d" * 64}


@pytest.fixture(params=["folder", "bucket"])
def kept(request, tmp_path) -> Artifacts:
    location = str(tmp_path / "store") if request.param == "folder" else request.getfixturevalue("bucket")
    return Artifacts(open_store(location))


@pytest.fixture
def keep(kept, tmp_path):
    """Registers a version whose weights are `content`; all versions share their config file."""

    def one(content: str, name: str = "calls", **facts) -> Artifact:
        folder: Path = tmp_path / "adapter"
        folder.mkdir(exist_ok=True)
        (folder / "adapter_config.json").write_text("{}", encoding="utf-8")
        (folder / "adapter_model.safetensors").write_text(content, encoding="utf-8")
        return kept.register(name, folder, **{"base": BASE, **facts})

    return one


def collect(kept: Artifacts, *refs: str) -> list[str]:
    """Removes `refs` and returns the removed versions."""
    return [version.ref for version in remove(kept, plan_removal(kept, refs)).versions]


def test_version_is_removed_with_its_unshared_files(kept, keep):
    first, second = keep("first"), keep("second")
    found = plan_removal(kept, [first.ref])
    assert found.num_bytes == 5 and [version.ref for version in found.versions] == [first.ref]
    assert kept.versions("calls") == [first, second], "planning removes nothing"
    remove(kept, found)
    assert kept.versions("calls") == [second]
    kept.verify(second)
    assert len(kept.store.list("objects")) == 2


def test_removing_last_version_removes_the_name(kept, keep):
    keep("first")
    keep("second")
    assert len(collect(kept, "calls")) == 2
    assert kept.names() == [] and kept.store.folders("artifacts") == [] and kept.store.list("objects") == []


def test_staged_version_is_retained_and_rollback_target_unless_explicit(kept, keep):
    old, before, now = keep("old"), keep("before"), keep("now")
    for version in (before, now):
        kept.promote(version.ref, "production")
    with pytest.raises(
        ArtifactError, match=r"it is calls@production\n  hint: lmray artifacts withdraw calls production"
    ):
        plan_removal(kept, [now.ref])
    found = plan_removal(kept, ["calls"])
    assert found.versions == (old,) and set(found.retained) == {before.ref, now.ref}
    assert "rollback" in found.retained[before.ref]
    assert collect(kept, before.ref) == [before.ref]
    with pytest.raises(ArtifactError, match="was removed\n  hint: lmray artifacts promote"):
        kept.rollback("calls", "production")
    assert kept.find("calls@production") == now


def test_withdrawn_version_can_be_removed(kept, keep):
    version = keep("first")
    kept.promote(version.ref, "production")
    assert kept.withdraw("calls", "production") == version.id and kept.withdraw("calls", "production") is None
    assert kept.stages("calls") == {} and kept.find("calls") == version
    assert kept.rollback("calls", "production") == version
    kept.withdraw("calls", "production")
    assert collect(kept, version.ref) == [version.ref] and kept.names() == []


@pytest.mark.parametrize("by", ["parents", "base"])
def test_ancestor_is_retained_until_descendants_are_removed(by, kept, keep):
    first = keep("first")
    source = {"base": {**BASE, "source": f"artifact:{first.ref}"}} if by == "base" else {"parents": (first.ref,)}
    child = keep("child", "children", **source)
    grandchild = keep("grandchild", "children", parents=(child.ref,))
    with pytest.raises(ArtifactError, match=f"`{child.ref}` was derived from it"):
        plan_removal(kept, [first.ref])
    with pytest.raises(ArtifactError, match=f"`{grandchild.ref}` was derived from it"):
        plan_removal(kept, ["calls", child.ref])
    assert set(collect(kept, "calls", "children")) == {first.ref, child.ref, grandchild.ref}


@pytest.mark.parametrize(
    ("file", "content"),
    [
        ("result.json", '{{"artifact": "{ref}"}}'),
        ("job.yaml", "model: {{source: 'artifact:{ref}'}}"),
        ("plan.json", '{{"run_key": "{key}"}}'),
        ("steps/train.json", '{{"gives": {{"artifact": "{ref}"}}}}'),
    ],
)
def test_version_referenced_by_run_is_retained_until_run_is_removed(file, content, kept, keep):
    version = keep("first", run_key="e" * 64)
    keep("second", "xcalls")
    kept.store.put(f"runs/実験/{file}", content.format(ref=version.ref, key=version.run_key).encode())
    kept.store.put("runs/other/job.yaml", f"model: {{source: 'artifact:x{version.ref}'}}".encode())
    with pytest.raises(ArtifactError, match="run `実験` references it\n  hint: lmray runs remove 実験"):
        plan_removal(kept, ["calls"])
    kept.store.remove("runs/実験/")
    assert collect(kept, "calls") == [version.ref]


@pytest.mark.parametrize("job", ["output: {{artifact: {name}}}", "job: {{output: {{artifact: {name}}}}}"])
def test_same_training_under_another_name_is_no_reference(job, kept, keep):
    """The hint would have its user remove the other model's run."""
    version = keep("first", run_key="e" * 64)
    kept.store.put("runs/twin/plan.json", json.dumps({"run_key": version.run_key}).encode())
    kept.store.put("runs/twin/job.yaml", job.format(name="calls").encode())
    with pytest.raises(ArtifactError, match="run `twin` references it"):
        plan_removal(kept, ["calls"])

    kept.store.put("runs/twin/job.yaml", job.format(name="live").encode())
    assert collect(kept, "calls") == [version.ref]


def test_reference_is_found_in_escaped_json(kept, keep):
    version = keep("first", "関数")
    kept.store.put("runs/run/result.json", json.dumps({"artifact": version.ref}).encode())
    with pytest.raises(ArtifactError, match="run `run` references it"):
        plan_removal(kept, ["関数"])


def test_orphaned_files_are_removed_once_old(kept, keep, monkeypatch):
    version = keep("first")
    kept.store.put("objects/" + "0" * 64, b"forgotten")
    assert plan_removal(kept, []).files == {}, "a registration may be in progress"
    monkeypatch.setattr(removals, "ABANDONED_AFTER_S", -1e6)
    assert remove(kept, plan_removal(kept, [])).num_bytes == 9
    kept.verify(version)


def test_registration_during_collection_keeps_its_files(kept, keep, monkeypatch):
    """The registration finds its files already stored; then their only other version is removed."""
    shared = keep("weights")
    swap = type(kept.store).compare_and_swap

    def late(store, key, expected, content):
        if key.startswith("artifacts/heir"):
            monkeypatch.setattr(type(store), "compare_and_swap", swap)
            assert collect(kept, "calls") == [shared.ref] and kept.store.list("objects") == []
        return swap(store, key, expected, content)

    monkeypatch.setattr(type(kept.store), "compare_and_swap", late)
    heir = keep("weights", "heir")
    kept.verify(heir)


def test_version_promoted_during_removal_is_retained(kept, keep, monkeypatch):
    version = keep("first")
    found, take = plan_removal(kept, ["calls"]), type(kept.store).remove

    def late(store, *keys):
        monkeypatch.setattr(type(store), "remove", take)
        kept.promote(version.ref, "production")
        take(store, *keys)

    monkeypatch.setattr(type(kept.store), "remove", late)
    with pytest.raises(ArtifactError, match=r"was promoted .* retained"):
        remove(kept, found)
    assert kept.find("calls@production") == version
    kept.verify(version)


def test_version_that_a_run_names_during_removal_is_retained(kept, keep, monkeypatch):
    version = keep("first")
    found = plan_removal(kept, ["calls"])
    copy = type(kept.store).copy

    def late(store, key, target):
        store.put("runs/next/job.yaml", f"model: {{source: 'artifact:{version.ref}'}}".encode())
        copy(store, key, target)

    monkeypatch.setattr(type(kept.store), "copy", late)
    with pytest.raises(ArtifactError, match="lmray runs remove next"):
        remove(kept, found)
    kept.verify(kept.find("calls"))


def test_version_removed_during_promotion_leaves_stage_unchanged(kept, keep, monkeypatch):
    first, second = keep("first"), keep("second")
    kept.promote(first.ref, "production")
    find = Artifacts.find

    def late(self, ref):
        found = find(self, ref)
        monkeypatch.setattr(Artifacts, "find", find)
        collect(kept, second.ref)
        return found

    monkeypatch.setattr(Artifacts, "find", late)
    with pytest.raises(ArtifactError, match="was removed"):
        kept.promote(second.ref, "production")
    assert kept.find("calls@production") == first
    with pytest.raises(ArtifactError, match="no version or stage `staging`"):
        kept.find("calls@staging")


def test_version_referenced_after_planning_is_retained(kept, keep):
    version = keep("first")
    found = plan_removal(kept, ["calls"])
    kept.promote(version.ref, "production")
    with pytest.raises(ArtifactError, match="it is calls@production"):
        remove(kept, found)
    kept.verify(version)
    assert wait_until_idle(kept.store) is not None, "the lock is released"


class Time:
    """A fake clock that only `sleep` advances."""

    def __init__(self):
        self.now = 0.0

    def waiting(self) -> dict:
        return {"clock": lambda: self.now, "sleep": self.sleep}

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_lock_of_killed_collection_expires(kept):
    time = Time()
    with pytest.raises(CapacityError, match="taken over"), removal_lock(kept.store) as renew:
        renew()
        wait_until_idle(kept.store, **time.waiting())
        renew()
    assert TTL_S <= time.now < 2 * TTL_S


def test_renewed_lock_is_awaited_until_released(kept):
    time, lock = Time(), removal_lock(kept.store)
    renew = lock.__enter__()

    def sleep(seconds: float) -> None:
        time.sleep(seconds)
        if time.now > 3 * TTL_S:
            lock.__exit__(None, None, None)
        elif time.now % 60 == 0:
            renew()

    before = kept.store.get(KEY)
    assert wait_until_idle(kept.store, clock=lambda: time.now, sleep=sleep) != before
    assert time.now > 3 * TTL_S
