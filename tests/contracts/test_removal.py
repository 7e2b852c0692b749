"""What nothing names can go, in every store, whatever happens at the same moment."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lmray.artifacts import gc as removals
from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.artifacts.gc import find_removal, remove
from lmray.artifacts.gc_guard import KEY, LOST_S, at_rest, removing
from lmray.errors import ArtifactError, CapacityError
from lmray.storage.store import open_store

BASE = {"source": "tiny", "revision": None, "digest": "d" * 64}


@pytest.fixture(params=["folder", "bucket"])
def kept(request, tmp_path) -> Artifacts:
    place = str(tmp_path / "store") if request.param == "folder" else request.getfixturevalue("bucket")
    return Artifacts(open_store(place))


@pytest.fixture
def keep(kept, tmp_path):
    """Keeps a version: its weights are `content`, its config is that of all."""

    def one(content: str, name: str = "calls", **facts) -> Artifact:
        folder: Path = tmp_path / "adapter"
        folder.mkdir(exist_ok=True)
        (folder / "adapter_config.json").write_text("{}", encoding="utf-8")
        (folder / "adapter_model.safetensors").write_text(content, encoding="utf-8")
        return kept.keep(name, folder, **{"base": BASE, **facts})

    return one


def gone(kept: Artifacts, *refs: str) -> list[str]:
    """Removes `refs` and says which versions went."""
    return [one.ref for one in remove(kept, find_removal(kept, refs)).versions]


def test_a_version_goes_with_the_files_that_no_other_one_lists(kept, keep):
    first, second = keep("first"), keep("second")
    found = find_removal(kept, [first.ref])
    assert found.num_bytes == 5 and [one.ref for one in found.versions] == [first.ref]
    assert kept.versions("calls") == [first, second], "finding removes nothing"
    remove(kept, found)
    assert kept.versions("calls") == [second]
    kept.verify(second)
    assert len(kept.store.list("objects")) == 2


def test_the_last_version_takes_the_name_with_it(kept, keep):
    keep("first")
    keep("second")
    assert len(gone(kept, "calls")) == 2
    assert kept.names() == [] and kept.store.folders("artifacts") == [] and kept.store.list("objects") == []


def test_what_a_stage_holds_stays_and_what_it_goes_back_to_unless_it_is_named(kept, keep):
    old, before, now = keep("old"), keep("before"), keep("now")
    for one in (before, now):
        kept.promote(one.ref, "production")
    with pytest.raises(
        ArtifactError, match=r"it is calls@production\n  hint: lmray artifacts withdraw calls production"
    ):
        find_removal(kept, [now.ref])
    found = find_removal(kept, ["calls"])
    assert found.versions == (old,) and set(found.staying) == {before.ref, now.ref}
    assert "rollback" in found.staying[before.ref]
    assert gone(kept, before.ref) == [before.ref]
    with pytest.raises(ArtifactError, match="before it, was removed\n  hint: lmray artifacts promote"):
        kept.rollback("calls", "production")
    assert kept.find("calls@production") == now


def test_a_version_whose_stage_was_withdrawn_can_go(kept, keep):
    one = keep("first")
    kept.promote(one.ref, "production")
    assert kept.withdraw("calls", "production") == one.id and kept.withdraw("calls", "production") is None
    assert kept.stages("calls") == {} and kept.find("calls") == one
    assert kept.rollback("calls", "production") == one
    kept.withdraw("calls", "production")
    assert gone(kept, one.ref) == [one.ref] and kept.names() == []


@pytest.mark.parametrize("by", ["parents", "base"])
def test_what_another_version_comes_from_stays_until_that_goes_too(by, kept, keep):
    first = keep("first")
    source = {"base": {**BASE, "source": f"artifact:{first.ref}"}} if by == "base" else {"parents": (first.ref,)}
    child = keep("child", "children", **source)
    grandchild = keep("grandchild", "children", parents=(child.ref,))
    with pytest.raises(ArtifactError, match=f"`{child.ref}` was made from it"):
        find_removal(kept, [first.ref])
    with pytest.raises(ArtifactError, match=f"`{grandchild.ref}` was made from it"):
        find_removal(kept, ["calls", child.ref])
    assert set(gone(kept, "calls", "children")) == {first.ref, child.ref, grandchild.ref}


@pytest.mark.parametrize(
    ("file", "told"),
    [
        ("result.json", '{{"artifact": "{ref}"}}'),
        ("job.yaml", "model: {{source: 'artifact:{ref}'}}"),
        ("plan.json", '{{"run_key": "{key}"}}'),
        ("steps/train.json", '{{"gives": {{"artifact": "{ref}"}}}}'),
    ],
)
def test_what_a_run_names_stays_until_the_run_goes(file, told, kept, keep):
    one = keep("first", run_key="e" * 64)
    keep("second", "xcalls")
    kept.store.put(f"runs/実験/{file}", told.format(ref=one.ref, key=one.run_key).encode())
    kept.store.put("runs/other/job.yaml", f"model: {{source: 'artifact:x{one.ref}'}}".encode())
    with pytest.raises(ArtifactError, match="run `実験` names it\n  hint: lmray runs remove 実験"):
        find_removal(kept, ["calls"])
    kept.store.remove("runs/実験/")
    assert gone(kept, "calls") == [one.ref]


def test_a_name_in_another_script_is_found_however_json_writes_it(kept, keep):
    one = keep("first", "関数")
    kept.store.put("runs/run/result.json", json.dumps({"artifact": one.ref}).encode())
    with pytest.raises(ArtifactError, match="run `run` names it"):
        find_removal(kept, ["関数"])


def test_files_that_no_version_lists_go_once_they_are_old(kept, keep, monkeypatch):
    one = keep("first")
    kept.store.put("objects/" + "0" * 64, b"forgotten")
    assert find_removal(kept, []).files == {}, "somebody may be keeping it at this moment"
    monkeypatch.setattr(removals, "ABANDONED_S", -1e6)
    assert remove(kept, find_removal(kept, [])).num_bytes == 9
    kept.verify(one)


def test_what_is_kept_while_its_files_are_removed_has_them_all_the_same(kept, keep, monkeypatch):
    """Its files are those of a version that is removed after they were found to be there already."""
    shared = keep("weights")
    swap = type(kept.store).compare_and_swap

    def late(store, key, expected, content):
        if key.startswith("artifacts/heir"):
            monkeypatch.setattr(type(store), "compare_and_swap", swap)
            assert gone(kept, "calls") == [shared.ref] and kept.store.list("objects") == []
        return swap(store, key, expected, content)

    monkeypatch.setattr(type(kept.store), "compare_and_swap", late)
    heir = keep("weights", "heir")
    kept.verify(heir)


def test_a_version_that_is_promoted_while_it_goes_stays(kept, keep, monkeypatch):
    one = keep("first")
    found, take = find_removal(kept, ["calls"]), type(kept.store).remove

    def late(store, *keys):
        monkeypatch.setattr(type(store), "remove", take)
        kept.promote(one.ref, "production")
        take(store, *keys)

    monkeypatch.setattr(type(kept.store), "remove", late)
    with pytest.raises(ArtifactError, match="was promoted meanwhile, and stays"):
        remove(kept, found)
    assert kept.find("calls@production") == one
    kept.verify(one)


def test_a_version_that_goes_while_it_is_promoted_leaves_the_stage_as_it_was(kept, keep, monkeypatch):
    first, second = keep("first"), keep("second")
    kept.promote(first.ref, "production")
    find = Artifacts.find

    def late(self, ref):
        found = find(self, ref)
        monkeypatch.setattr(Artifacts, "find", find)
        gone(kept, second.ref)
        return found

    monkeypatch.setattr(Artifacts, "find", late)
    with pytest.raises(ArtifactError, match="was removed meanwhile"):
        kept.promote(second.ref, "production")
    assert kept.find("calls@production") == first
    with pytest.raises(ArtifactError, match="no version or stage `staging`"):
        kept.find("calls@staging")


def test_what_came_to_be_named_since_the_question_stays(kept, keep):
    one = keep("first")
    found = find_removal(kept, ["calls"])
    kept.promote(one.ref, "production")
    with pytest.raises(ArtifactError, match="it is calls@production"):
        remove(kept, found)
    kept.verify(one)
    assert at_rest(kept.store) is not None, "and the next removal need not wait"


class Time:
    """A clock that only sleeping moves."""

    def __init__(self):
        self.now = 0.0

    def waiting(self) -> dict:
        return {"clock": lambda: self.now, "sleep": self.sleep}

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_a_removal_that_was_killed_is_waited_for_and_then_taken_over(kept):
    time = Time()
    with pytest.raises(CapacityError, match="another process took over"), removing(kept.store) as sign:
        sign()
        at_rest(kept.store, **time.waiting())
        sign()
    assert LOST_S <= time.now < 2 * LOST_S


def test_one_that_gives_signs_is_waited_for_to_its_end(kept):
    time, around = Time(), removing(kept.store)
    sign = around.__enter__()

    def sleep(seconds: float) -> None:
        time.sleep(seconds)
        if time.now > 3 * LOST_S:
            around.__exit__(None, None, None)
        elif time.now % 60 == 0:
            sign()

    before = kept.store.get(KEY)
    assert at_rest(kept.store, clock=lambda: time.now, sleep=sleep) != before
    assert time.now > 3 * LOST_S
