"""Who may enter the store and the cache."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

import lmray
from lmray.config.places import cache_root, store_place, store_root
from lmray.launcher.records import open_record_store
from lmray.store.storage.cache_use import mark_in_use
from lmray.store.storage.files import build_once, write_atomic, write_lock
from lmray.store.storage.store import open_store


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("LMRAY_STORE", "LMRAY_CACHE", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    umask = os.umask(0o022)
    yield tmp_path
    os.umask(umask)


def write_and_read_modes():
    store = open_store()
    store.put("runs/a/rows", b"private")
    write_atomic(cache_root() / "data" / "rows", b"private")
    return [stat.S_IMODE(folder.stat().st_mode) for folder in (store.root, cache_root())]


def test_the_default_store_and_cache_are_their_owners_alone(home, monkeypatch):
    assert write_and_read_modes() == [0o700, 0o700]
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / "caches"))
    assert write_and_read_modes() == [0o700, 0o700]

    open_store().root.chmod(0o750)  # its owner shares it
    assert write_and_read_modes() == [0o750, 0o700]


def test_named_folders_keep_their_permissions(home, monkeypatch):
    (home / "team").mkdir()
    (home / "team").chmod(0o775)
    monkeypatch.setenv("LMRAY_STORE", str(home / "team"))
    monkeypatch.setenv("LMRAY_CACHE", str(home / "new"))
    assert write_and_read_modes() == [0o775, 0o755]


def test_reading_creates_nothing(home):
    before = sorted(home.rglob("*"))
    assert open_store().list("runs") == [] and not cache_root().exists()
    assert open_record_store(store_place(), creates_store=False) is None
    assert sorted(home.rglob("*")) == before


def hold_lock(folder):
    with write_lock(folder):
        pass


@pytest.mark.parametrize(
    ("get_root", "write"),
    [
        (store_root, hold_lock),
        (store_root, lambda folder: open_store().compare_and_swap("a/b", None, b"")),
        (cache_root, lambda folder: build_once(folder, Path.mkdir)),
        (cache_root, lambda folder: write_atomic(folder.resolve(), b"")),
        (cache_root, mark_in_use),
    ],
)
def test_any_first_write_creates_a_private_folder(home, monkeypatch, get_root, write):
    (home / "real").mkdir()
    (home / "link").symlink_to(home / "real")
    monkeypatch.setenv("HOME", str(home / "link"))
    write(get_root() / "a" / "b")
    assert stat.S_IMODE(get_root().stat().st_mode) == 0o700


def test_no_writer_to_the_store_or_cache_creates_parents_itself():
    package = Path(lmray.__file__).parent
    for path in package.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if path.is_relative_to(package / "store") or "cache_root()" in text or "store.root" in text:
            assert "parents=True" not in text, f"{path} must call `make_folder`, which keeps the defaults private"
