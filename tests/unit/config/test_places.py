"""Who may enter the store and the cache."""

from __future__ import annotations

import os
import stat

import pytest

from lmray.config.places import cache_root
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
    (cache_root() / "data").mkdir(parents=True, exist_ok=True)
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
