"""Which entries of the cache go: never one that a process, a job or an endpoint may need, nor a user's own file."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from lmray.config.places import cache_root
from lmray.store.storage import cache_use
from lmray.store.storage.cache_gc import choose_unused, remove_entries, survey_cache
from lmray.store.storage.files import build_once, write_lock

DAY_S = 86_400


@pytest.fixture(autouse=True)
def _no_hub_models(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))


def fill(folder: Path) -> None:
    folder.mkdir(parents=True)
    (folder / "file").write_bytes(b"12345")


def end_process() -> None:
    """Releases this process's marks, as its end would."""
    cache_use._USE_LIST.close()


def age(root: Path, days: float = 40) -> None:
    for path in root.rglob("*"):
        os.utime(path, (time.time() - days * DAY_S,) * 2)


def choose(*, days: float = 30, mirror: str | None = None, needed=()):
    return choose_unused(survey_cache().entries, before=time.time() - days * DAY_S, mirror=mirror, needed=needed)


def names(entries) -> set[str]:
    return {entry.name for entry in entries}


def test_an_entry_stays_while_its_process_lives_and_for_a_while_after_its_last_use():
    for name in ("old", "reused"):
        build_once(cache_root() / "artifacts" / name, fill)
    age(cache_root())
    assert choose() == []

    build_once(cache_root() / "artifacts" / "reused", fill)
    end_process()
    assert [(entry.name, entry.num_bytes) for entry in remove_entries(choose())] == [("artifacts/old", 5)]
    assert [path.name for path in (cache_root() / "artifacts").iterdir() if path.is_dir()] == ["reused"]
    assert not list((cache_root() / cache_use.FOLDER).iterdir())
    assert (build_once(cache_root() / "artifacts" / "old", fill) / "file").is_file()


def test_an_entry_that_is_used_after_the_survey_stays():
    for name in ("in-use", "was-used", "being-built", "idle"):
        build_once(cache_root() / "plugins" / name, fill)
    end_process()
    age(cache_root())
    chosen = choose()

    build_once(cache_root() / "plugins" / "was-used", fill)
    end_process()
    build_once(cache_root() / "plugins" / "in-use", fill)
    age(cache_root() / "plugins" / "in-use")
    with write_lock(cache_root() / "plugins", lock_name=".being-built.lock"):
        assert len(chosen) == 4 and names(remove_entries(chosen)) == {"plugins/idle"}


def test_only_what_lmray_has_built_is_an_entry(tmp_path):
    for name in ("data/mine", "models/org/mine", "notes/a", f"teachers/top-k-1/{'a' * 64}", "models/merged-1/.b.tmp"):
        fill(cache_root() / name)
    fill(tmp_path / "hub" / "models--org--name")
    (cache_root() / "teachers" / "top-k-1" / ("b" * 64)).symlink_to(cache_root() / "notes")
    assert choose(days=-1) == [entry for entry in survey_cache().entries if entry.name.startswith("teachers")]

    age(tmp_path)
    assert names(remove_entries(choose())) == {f"teachers/top-k-1/{'a' * 64}", "models/merged-1/.b.tmp"}
    assert [(model.name, model.num_bytes) for model in survey_cache().hub_models] == [("org/name", 5)]


def test_served_versions_and_the_mirrors_of_needed_runs_and_of_other_buckets_stay():
    served = "a" * 64
    team = "buckets/ours/endpoints/e/teams/team-a"
    needed = {f"artifacts/{served}", "buckets/ours/runs/lost.v2", "buckets/other/runs/r", f"{team}/cache/ftjob-1"}
    unused = {f"artifacts/{'b' * 64}", "buckets/ours/runs/done", f"{team}/cache/ftjob-2"}
    for name in (*needed, *unused, "buckets/ours/runs/locked"):
        fill(cache_root() / name)
    with write_lock(cache_root() / "buckets/ours/runs/locked"):
        age(cache_root())
        assert names(remove_entries(choose(mirror="ours", needed={served[:12], "lost.v2", "ftjob-1"}))) == unused


def test_embedded_images_stay_as_long_as_any_rows():
    fill(cache_root() / "embedded_images" / "ab")
    build_once(cache_root() / "examples" / "rows", fill)
    age(cache_root())
    assert choose() == []
    end_process()
    assert names(choose()) == {"embedded_images", "examples/rows"}
