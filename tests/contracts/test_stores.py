"""Contract of `Store`, on a file system and in a bucket."""

from __future__ import annotations

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from lmray.store.storage.store import Store, open_store


@pytest.fixture(params=["folder", "bucket", "path of a bucket"])
def store(request, tmp_path) -> Store:
    if request.param == "folder":
        return open_store(str(tmp_path / "store"))
    return open_store(request.getfixturevalue("bucket") + ("/team/関数" if "path" in request.param else ""))


def test_get_returns_last_put_or_none(store, tmp_path):
    assert store.get("a/b") is None
    store.put("a/b", b"bytes")
    store.put("a/b", b"others")
    (tmp_path / "file").write_bytes(b"content")
    store.put("a/c", tmp_path / "file")
    assert (store.get("a/b"), store.get("a/c")) == (b"others", b"content")


@pytest.mark.parametrize("name", ["関数", "a b", "100%41", "plus+and&", "empty.json"])
def test_keys_in_any_script_round_trip(store, name):
    store.put(f"{name}/{name}", b"")
    assert store.list(name) == [f"{name}/{name}"] and store.folders("") == [name]
    assert store.get(f"{name}/{name}") == b""
    assert store.scan("").folders == [name] and list(store.scan(name).stamps) == [name]


def test_list_omits_hidden_keys(store):
    for key in ("log/2", "log/1", "log/deep/3", "logs/4", "log/.hidden"):
        store.put(key, b"12")
    store.compare_and_swap("log/5", None, b"")
    assert store.list("log") == store.list("log/") == ["log/1", "log/2", "log/5", "log/deep/3"]
    assert store.sizes("log") == {"log/1": 2, "log/2": 2, "log/5": 0, "log/deep/3": 2}
    assert store.list("nowhere") == store.list("lo") == [] and store.sizes("nowhere") == {}
    assert store.get("log/.hidden") == b"12"


def test_folders_lists_direct_subfolders(store):
    assert store.folders("a") == []
    for key in ("a/c/two", "a/b/one", "a/b/deep/three", "a/file", "ab/c"):
        store.put(key, b"")
    assert store.folders("a") == ["b", "c"]


def test_scan_has_direct_entries_and_list_after_later_keys(store):
    assert (store.scan("a").stamps, store.scan("a").folders, store.list_after("a", "")) == ({}, [], [])
    for key in ("a/c/two", "a/b/one", "a/b/deep/three", "a/file", "a/.hidden", "ab/c"):
        store.put(key, b"1")
    assert store.scan("a").folders == ["b", "c"] and store.scan("a/file").folders == []
    assert store.scan("a").stamps == {"file": store.stamp("a/file"), ".hidden": store.stamp("a/.hidden")}
    assert store.list_after("a", "a/b/one") == ["a/c/two", "a/file"] and store.list_after("a", "") == store.list("a")


@pytest.mark.slow
def test_list_and_remove_paginate_beyond_1000_keys(store):
    names = [f"{number:04d}" for number in range(1050)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: store.put(f"many/{name}/key", b"1"), names))
    assert store.list("many") == [f"many/{name}/key" for name in names] and store.folders("many") == names
    store.remove("many/")
    assert store.list("many") == []


def test_fetch_is_complete_and_missing_key_leaves_no_file(store, tmp_path):
    store = store.limit_memory()  # a bucket then has parts of 5 MiB
    content = os.urandom(11 * 2**20 + 7)
    (tmp_path / "large").write_bytes(content)
    store.put("large", tmp_path / "large")
    assert store.fetch("large", tmp_path / "new" / "copy")
    assert (tmp_path / "new" / "copy").read_bytes() == content
    assert store.digest("large") == hashlib.sha256(content).hexdigest()
    assert not store.fetch("missing", tmp_path / "new" / "none") and store.digest("missing") is None
    assert not (tmp_path / "new" / "none").exists()


def test_failed_put_keeps_old_content(store, tmp_path):
    store.put("a", b"old")
    with pytest.raises(FileNotFoundError):
        store.put("a", tmp_path / "missing")
    assert store.get("a") == b"old" and store.list("") == ["a"]


def test_stamp_changes_with_content_and_ends_with_size(store):
    assert store.stamp("a/one") is None
    store.put("a/one", b"1")
    store.put("a/two", b"22")
    before = store.stamp("a/one")
    assert store.stamp("a/one") == before != store.stamp("a/two")
    store.put("a/one", b"333")
    assert store.stamp("a/one") != before and store.stamp("a/one")[-1] == 3


def test_snapshot_agrees_with_store(store):
    for key in ("a/b/1", "a/c/2", "a/3", "a/b/.hidden", "ab/4"):
        store.put(key, b"1")
    listed = store.snapshot("a")
    assert listed.folders("a") == store.folders("a") == ["b", "c"]
    assert listed.list("a/b") == store.list("a/b") == ["a/b/1"] and listed.list("a") == store.list("a")
    assert listed.stamp("a/3") == store.stamp("a/3") and listed.stamp("a/5") is None


def test_compare_and_swap_requires_expected_content(store):
    assert not store.compare_and_swap("a", b"0", b"2")
    assert store.compare_and_swap("a", None, b"1")
    assert not store.compare_and_swap("a", None, b"1")
    assert not store.compare_and_swap("a", b"0", b"2")
    assert store.get("a") == b"1"
    assert store.compare_and_swap("a", b"1", b"2")
    assert store.get("a") == b"2"


def test_concurrent_compare_and_swap_loses_no_update(store):
    def add(_):
        while True:
            before = store.get("count")
            if store.compare_and_swap("count", before, str(int(before or b"0") + 1).encode()):
                return

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(add, range(32)))
    assert store.get("count") == b"32"


def test_exactly_one_concurrent_create_wins(store):
    with ThreadPoolExecutor(8) as pool:
        won = list(pool.map(lambda one: store.compare_and_swap("lock", None, str(one).encode()), range(16)))
    assert won.count(True) == 1 and store.get("lock") == str(won.index(True)).encode()


def test_remove_deletes_key_or_folder_including_hidden_keys(store):
    for key in ("a/b/1", "a/b/.2", "a/b/c/3", "a/bc", "d"):
        store.put(key, b"")
    store.remove("d")
    store.remove("d")
    store.remove("a/b/")
    store.remove("nowhere/")
    assert store.list("") == ["a/bc"] and store.get("a/b/.2") is None and store.folders("a") == []


def test_store_reopens_from_its_location(store):
    store.check_writable()
    store.put("a", b"1")
    again = open_store(store.location)
    assert (again.get("a"), again.root, again.location) == (b"1", store.root, store.location)
    assert again.root.is_absolute()
