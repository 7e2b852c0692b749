"""Every store keeps the same promises: in a folder and in a bucket."""

from __future__ import annotations

import hashlib
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from lmray.storage import bucket_store
from lmray.storage.store import Store, open_store


@pytest.fixture(params=["folder", "bucket", "path of a bucket"])
def store(request, tmp_path) -> Store:
    if request.param == "folder":
        return open_store(str(tmp_path / "store"))
    return open_store(request.getfixturevalue("bucket") + ("/team/関数" if "path" in request.param else ""))


def test_get_gives_what_was_put_and_none_where_nothing_was(store, tmp_path):
    assert store.get("a/b") is None
    store.put("a/b", b"bytes")
    store.put("a/b", b"others")
    (tmp_path / "file").write_bytes(b"content")
    store.put("a/c", tmp_path / "file")
    assert (store.get("a/b"), store.get("a/c")) == (b"others", b"content")


@pytest.mark.parametrize("name", ["関数", "a b", "100%41", "plus+and&", "empty.json"])
def test_names_in_any_script_come_back_as_they_were(store, name):
    store.put(f"{name}/{name}", b"")
    assert store.list(name) == [f"{name}/{name}"] and store.folders("") == [name]
    assert store.get(f"{name}/{name}") == b""


def test_lists_give_keys_below_a_folder_without_hidden_ones(store):
    for key in ("log/2", "log/1", "log/deep/3", "logs/4", "log/.hidden"):
        store.put(key, b"12")
    store.compare_and_swap("log/5", None, b"")
    assert store.list("log") == store.list("log/") == ["log/1", "log/2", "log/5", "log/deep/3"]
    assert store.sizes("log") == {"log/1": 2, "log/2": 2, "log/5": 0, "log/deep/3": 2}
    assert store.list("nowhere") == store.list("lo") == [] and store.sizes("nowhere") == {}
    assert store.get("log/.hidden") == b"12"


def test_folders_are_those_right_below(store):
    assert store.folders("a") == []
    for key in ("a/c/two", "a/b/one", "a/b/deep/three", "a/file", "ab/c"):
        store.put(key, b"")
    assert store.folders("a") == ["b", "c"]


@pytest.mark.slow
def test_listings_and_removals_go_beyond_a_page_of_a_thousand_keys(store):
    names = [f"{number:04d}" for number in range(1050)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: store.put(f"many/{name}/key", b"1"), names))
    assert store.list("many") == [f"many/{name}/key" for name in names] and store.folders("many") == names
    store.remove("many/")
    assert store.list("many") == []


def test_a_file_comes_whole_and_one_that_is_missing_leaves_none(store, tmp_path, monkeypatch):
    monkeypatch.setattr(bucket_store, "PART_BYTES", 5 * 2**20)  # S3 takes no smaller ones
    content = os.urandom(11 * 2**20 + 7)
    (tmp_path / "large").write_bytes(content)
    store.put("large", tmp_path / "large")
    assert store.fetch("large", tmp_path / "new" / "copy")
    assert (tmp_path / "new" / "copy").read_bytes() == content
    assert store.digest("large") == hashlib.sha256(content).hexdigest()
    assert not store.fetch("missing", tmp_path / "new" / "none") and store.digest("missing") is None
    assert not (tmp_path / "new" / "none").exists()


def test_a_put_that_fails_leaves_the_old_content(store, tmp_path):
    store.put("a", b"old")
    with pytest.raises(FileNotFoundError):
        store.put("a", tmp_path / "missing")
    assert store.get("a") == b"old" and store.list("") == ["a"]


def test_stamps_tell_what_holds_something_else_and_how_much(store):
    assert store.stamp("a/one") is None
    store.put("a/one", b"1")
    store.put("a/two", b"22")
    before = store.stamp("a/one")
    assert store.stamp("a/one") == before != store.stamp("a/two")
    store.put("a/one", b"333")
    assert store.stamp("a/one") != before and store.stamp("a/one")[-1] == 3


def test_a_listing_says_what_the_store_says(store):
    for key in ("a/b/1", "a/c/2", "a/3", "a/b/.hidden", "ab/4"):
        store.put(key, b"1")
    listed = store.listed("a")
    assert listed.folders("a") == store.folders("a") == ["b", "c"]
    assert listed.list("a/b") == store.list("a/b") == ["a/b/1"] and listed.list("a") == store.list("a")
    assert listed.stamp("a/3") == store.stamp("a/3") and listed.stamp("a/5") is None


def test_compare_and_swap_writes_only_over_what_was_expected(store):
    assert not store.compare_and_swap("a", b"0", b"2")
    assert store.compare_and_swap("a", None, b"1")
    assert not store.compare_and_swap("a", None, b"1")
    assert not store.compare_and_swap("a", b"0", b"2")
    assert store.get("a") == b"1"
    assert store.compare_and_swap("a", b"1", b"2")
    assert store.get("a") == b"2"


def test_many_threads_that_count_with_compare_and_swap_lose_nothing(store):
    def add(_):
        while True:
            before = store.get("count")
            if store.compare_and_swap("count", before, str(int(before or b"0") + 1).encode()):
                return

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(add, range(32)))
    assert store.get("count") == b"32"


def test_of_many_that_create_a_key_at_once_one_does(store):
    with ThreadPoolExecutor(8) as pool:
        won = list(pool.map(lambda one: store.compare_and_swap("lock", None, str(one).encode()), range(16)))
    assert won.count(True) == 1 and store.get("lock") == str(won.index(True)).encode()


def test_remove_takes_a_key_or_a_folder_with_all_that_is_hidden_in_it(store):
    for key in ("a/b/1", "a/b/.2", "a/b/c/3", "a/bc", "d"):
        store.put(key, b"")
    store.remove("d")
    store.remove("d")
    store.remove("a/b/")
    store.remove("nowhere/")
    assert store.list("") == ["a/bc"] and store.get("a/b/.2") is None and store.folders("a") == []


def test_another_process_opens_the_same_store_by_its_place(store):
    store.check_writable()
    store.put("a", b"1")
    again = open_store(store.place)
    assert (again.get("a"), again.root, again.place) == (b"1", store.root, store.place)
    assert again.root.is_absolute()
