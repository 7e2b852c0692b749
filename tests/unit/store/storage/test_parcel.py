"""Packing a folder into parts, and writing them on another machine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.store.storage import parcel
from lmray.store.storage.files import write_atomic

FILES = {"a/実験.bin": bytes(range(256)), "empty": b"", "manifest.json": b"{}", "z": b"last"}


def pack(root):
    for name, content in FILES.items():
        write_atomic(root / "sent" / name, content)
    manifest = parcel.pack(root / "sent", lambda number: root / str(number))
    return manifest, [(root / str(number)).read_bytes() for number in range(len(manifest.list_part_sizes()))]


def deliver(manifest, parts, target, *, overwrite=False):
    with parcel.stage_files(target, overwrite=overwrite) as staged:
        parcel.unpack(manifest, iter(parts), staged)


def read_files(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("part_bytes", [7, 128, 262, 1000])
def test_files_arrive_wherever_the_parts_are_cut(tmp_path, monkeypatch, part_bytes):
    monkeypatch.setattr(parcel, "PART_BYTES", part_bytes)
    manifest, parts = pack(tmp_path)

    deliver(manifest, parts, tmp_path / "new" / "out")

    assert [len(part) for part in parts] == manifest.list_part_sizes()
    assert read_files(tmp_path / "new" / "out") == FILES
    assert read_files(tmp_path / "sent") == {}


@pytest.mark.parametrize("end", [b"", b"X"])
def test_damage_in_the_last_file_leaves_nothing(tmp_path, end):
    manifest, [part] = pack(tmp_path)
    before = set(tmp_path.iterdir())
    with pytest.raises(ArtifactError, match="`z`"):
        deliver(manifest, [part[:-1] + end], tmp_path / "out")
    assert set(tmp_path.iterdir()) - {cache_root()} == before


@pytest.mark.parametrize("name", ["../../x", "{root}/x", "a/../../../x", "link/x"])
def test_nothing_is_written_outside_the_folder(tmp_path, name):
    manifest, _ = pack(tmp_path)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "link").symlink_to(tmp_path / "sent")
    manifest = replace(manifest, files={name.format(root=tmp_path): manifest.files["z"]})
    with pytest.raises(ArtifactError, match="outside"):
        deliver(manifest, [b"last"], tmp_path / "out", overwrite=True)
    assert list(tmp_path.rglob("x")) == []


def test_a_users_file_is_replaced_only_on_request(tmp_path):
    manifest, parts = pack(tmp_path)
    own = {"z": b"mine", "notes": b"mine"}
    for name, content in own.items():
        write_atomic(tmp_path / "out" / name, content)

    with pytest.raises(ArtifactError, match="--force"):
        deliver(manifest, parts, tmp_path / "out")
    assert read_files(tmp_path / "out") == own

    deliver(manifest, parts, tmp_path / "out", overwrite=True)
    deliver(manifest, parts, tmp_path / "out")
    assert read_files(tmp_path / "out") == own | FILES
