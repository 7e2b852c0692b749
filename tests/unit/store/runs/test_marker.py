"""A worker recognizes its driver's store."""

from __future__ import annotations

import shutil
from unittest.mock import Mock

import pytest

from lmray.errors import UnsharedStoreError
from lmray.store.runs.marker import find_unshared_error, mark_store, write_endpoint_marker, write_marker
from lmray.store.runs.storage import FolderRunStorage


def test_another_mount_of_the_folder_passes_and_a_copy_does_not(tmp_path):
    driver = FolderRunStorage(tmp_path / "run")
    with mark_store(driver):
        shutil.copytree(driver.folder, tmp_path / "copy")
    write_marker(driver, "of-a-killed-driver")
    (tmp_path / "mount").symlink_to(driver.folder)

    with mark_store(driver) as marker:
        marker.check(FolderRunStorage(tmp_path / "mount"))
        with pytest.raises(UnsharedStoreError) as caught:
            marker.check(FolderRunStorage(tmp_path / "copy"))
    assert all(fact in str(caught.value) for fact in (driver.location, str(tmp_path / "copy"), "LMRAY_STORE"))
    assert list(driver.folder.iterdir()) == []
    assert str(find_unshared_error(f"Traceback\nError: {caught.value}\n")) == str(caught.value)
    assert find_unshared_error("Traceback\nValueError: other") is None


def test_a_worker_that_lacks_the_bucket_of_the_head_is_refused(tmp_path):
    bucket = Mock(is_shared=False, location="s3://team/runs/a", folder=tmp_path)
    with mark_store(bucket) as marker:
        assert list(tmp_path.iterdir()) == []
        marker.check(bucket)
        with pytest.raises(UnsharedStoreError, match="s3://team"):
            marker.check(FolderRunStorage(tmp_path))


def test_a_replica_needs_the_store_as_its_driver_left_it_or_later(tmp_path):
    store = tmp_path / "store"
    first = write_endpoint_marker(str(store), "faq")
    shutil.copytree(store, tmp_path / "copy")
    second = write_endpoint_marker(str(store), "faq")
    assert first is not None and second is not None
    first.check("replica")
    second.check("replica")

    # On another node, the same path leads to nothing, or to a copy.
    shutil.rmtree(store)
    with pytest.raises(UnsharedStoreError, match=f"gateway .* {store}"):
        first.check("gateway")
    (tmp_path / "copy").rename(store)
    with pytest.raises(UnsharedStoreError, match="LMRAY_STORE"):
        second.check("replica")

    assert write_endpoint_marker("s3://bucket/store", "faq") is None
