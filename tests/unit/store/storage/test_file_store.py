"""Guarantees of `FileStore` beyond `tests/contracts/test_stores.py`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from lmray.config.places import cache_root, store_root
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import make_temporary_path
from lmray.store.storage.store import open_store


@pytest.fixture
def store(tmp_path) -> FileStore:
    return FileStore(tmp_path / "store")


def test_list_omits_locks_and_temporary_files(store):
    for key in ("log/2", "log/1", "log/deep/3", "logs/4"):
        store.put(key, b"")
    store.compare_and_swap("log/5", None, b"")
    (store.root / "log" / ".1.123.tmp").write_bytes(b"")
    assert store.list("log") == ["log/1", "log/2", "log/5", "log/deep/3"]
    assert store.list("nowhere") == []


def test_failed_put_keeps_old_content_and_no_temporary_file(store, tmp_path):
    store.put("a", b"old")
    with pytest.raises(FileNotFoundError):
        store.put("a", tmp_path / "missing")
    assert store.get("a") == b"old"
    assert [path.name for path in store.root.iterdir()] == ["a"]


def test_store_location_comes_from_argument_or_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "mine"))
    assert open_store().root == tmp_path / "mine"
    assert open_store(str(tmp_path / "given")).root == tmp_path / "given"
    monkeypatch.delenv("LMRAY_STORE")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert open_store().root == tmp_path / ".lmray" / "store"
    assert open_store("~/here").root == tmp_path / "here"


def test_store_and_cache_roots_come_from_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("LMRAY_STORE", "LMRAY_CACHE", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    assert store_root() == tmp_path / ".lmray" / "store"
    assert cache_root() == tmp_path / ".cache" / "lmray"
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "xdg"))
    assert cache_root() == tmp_path / "xdg" / "lmray"
    monkeypatch.setenv("LMRAY_CACHE", "~/mine")
    assert cache_root() == tmp_path / "mine"


WRITE_MANY = """
import sys
from pathlib import Path
from lmray.store.storage.file_store import FileStore
store = FileStore(Path(sys.argv[1]))
print("ready", flush=True)
sys.stdin.readline()
for number in range(int(sys.argv[3])):
    while True:
        before = store.get("log")
        if store.compare_and_swap("log", before, (before or b"") + f"{sys.argv[2]}-{number} ".encode()):
            break
"""
DIE_LOCKED = """
import os, signal, sys
from pathlib import Path
from lmray.store.storage.file_store import FileStore
if sys.argv[2] == "before":
    FileStore.put = lambda *arguments: os.kill(os.getpid(), signal.SIGKILL)
else:
    os.replace = lambda *arguments: os.kill(os.getpid(), signal.SIGKILL)
FileStore(Path(sys.argv[1])).compare_and_swap("log", b"first", b"never")
"""


def test_concurrent_processes_lose_no_update(store):
    writers = [
        subprocess.Popen(
            [sys.executable, "-c", WRITE_MANY, str(store.root), name, "20"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for name in "abc"
    ]
    for writer in writers:
        assert writer.stdout is not None and writer.stdout.readline() == "ready\n"
    for writer in writers:
        writer.communicate("go\n")
        assert writer.returncode == 0
    entries = (store.get("log") or b"").decode().split()
    assert sorted(entries) == sorted(f"{name}-{number}" for name in "abc" for number in range(20))
    assert [entry for entry in entries if entry.startswith("b")] == [f"b-{number}" for number in range(20)]


@pytest.mark.parametrize("moment", ["before", "after"])
def test_writer_killed_holding_lock_blocks_nobody_and_writes_nothing(store, moment):
    store.put("log", b"first")
    done = subprocess.run([sys.executable, "-c", DIE_LOCKED, str(store.root), moment], check=False)
    assert done.returncode == -signal.SIGKILL
    assert store.compare_and_swap("log", b"first", b"second")
    assert store.get("log") == b"second"
    assert not list(store.root.glob(".*.tmp")), "the killed writer's temporary file is removed"


def test_only_abandoned_temporary_files_are_removed(store):
    store.put("a", b"")
    mine = make_temporary_path(store.root / "b")
    elsewhere, forgotten = store.root / ".b.othernode-1-00000000.tmp", store.root / ".c.othernode-1-00000000.tmp"
    for path in (mine, elsewhere, forgotten):
        path.write_bytes(b"half")
    os.utime(forgotten, (0, 0))
    store.put("a", b"")
    assert mine.exists() and elsewhere.exists() and not forgotten.exists()


def test_stamp_detects_rewrite_of_same_size(store):
    assert store.stamp("a/b/one") is None and store.folders("a") == []
    store.put("a/b/one", b"1")
    store.put("a/c/two", b"2")
    before = store.stamp("a/b/one")
    assert store.stamp("a/b/one") == before and store.stamp("a/c/two") != before
    store.put("a/b/one", b"3")
    assert store.stamp("a/b/one") != before
    assert store.folders("a") == ["b", "c"]
