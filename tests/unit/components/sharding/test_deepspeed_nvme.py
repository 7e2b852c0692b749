"""NVMe offload: validation, and each rank's private folder."""

from __future__ import annotations

import os

import pytest

from lmray.components.sharding._deepspeed_config import build_engine_config
from lmray.components.sharding._deepspeed_nvme import check_async_io, check_path, make_rank_folder, remove_with
from lmray.components.sharding._deepspeed_placed import DeepspeedModel
from lmray.components.sharding.deepspeed import Deepspeed
from lmray.errors import CheckpointError, ConfigError

TO_DISK = {"offload_optimizer": "nvme", "offload_param": "nvme"}


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({"stage": 2, "offload_optimizer": "nvme", "nvme_path": "/disk"}, "`nvme` needs stage 3, found 2"),
        ({"stage": 3, "offload_param": "nvme"}, "`nvme_path` and offloading to `nvme` need each other"),
        ({"stage": 3, "offload_param": "cpu", "nvme_path": "/disk"}, "set both or neither"),
    ],
)
def test_nvme_needs_stage_3_and_a_path_and_the_path_needs_nvme(fields, found):
    with pytest.raises(ValueError, match=found):
        Deepspeed(**fields)


def test_creatable_path_is_accepted_but_not_created(tmp_path):
    check_path(str(tmp_path / "new" / "folder"))
    assert not list(tmp_path.iterdir())


def test_unusable_path_is_rejected(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="is not a folder"):
        check_path(str(tmp_path / "file" / "below"))
    monkeypatch.setattr(os, "access", lambda *_: False)
    with pytest.raises(ConfigError, match="cannot be written to"):
        check_path(str(tmp_path))


def test_relative_path_is_rejected():
    with pytest.raises(ConfigError, match="`scratch` is relative"):
        Deepspeed(stage=3, nvme_path="scratch", **TO_DISK).check({}, workers=2, dtype="float32")


def test_missing_compiler_or_libaio_gives_an_install_hint(tmp_path, monkeypatch):
    monkeypatch.setattr("lmray.components.sharding._deepspeed_nvme.find_spec", lambda name: None)
    for name, script in (("ninja", "exit 0"), ("c++", "echo 'cannot find -laio' >&2; exit 1")):
        with pytest.raises(ConfigError, match="is not in PATH") as caught:
            monkeypatch.setenv("PATH", str(tmp_path))
            monkeypatch.delenv("CXX", raising=False)
            check_async_io()
        assert "libaio-dev" in str(caught.value)
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    with pytest.raises(ConfigError, match="cannot find -laio") as caught:
        check_async_io()
    assert "libaio-dev" in str(caught.value)


def test_each_rank_has_a_folder_that_is_deleted_with_its_owner(tmp_path):
    class Owner:
        pass

    owner, mine = Owner(), make_rank_folder(str(tmp_path / "disk"))
    remove_with(owner, mine)
    (mine / "state.swp").touch()
    other = make_rank_folder(str(tmp_path / "disk"))
    assert mine.is_dir() and other.is_dir(), "one in use stays"
    del owner
    assert not mine.exists() and other.is_dir()


def test_only_folders_of_dead_processes_are_removed(tmp_path):
    dead = tmp_path / ".lmray-offload" / "rank-dead"
    for folder in (dead, tmp_path / "lmray-scratch", tmp_path / "rank-theirs"):
        folder.mkdir(parents=True)
    mine = make_rank_folder(str(tmp_path))
    assert mine.is_dir() and not dead.exists()
    assert {path.name for path in tmp_path.iterdir()} == {".lmray-offload", "lmray-scratch", "rank-theirs"}


def test_uncreatable_folder_is_rejected(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="cannot be written to"):
        make_rank_folder(str(tmp_path / "file"))


def test_buffers_fit_the_model_unless_the_file_sets_them(tmp_path):
    zero = Deepspeed(stage=3, nvme_path="/disk", **TO_DISK)._zero(tmp_path)
    given = build_engine_config({}, zero, num_trained=1000, num_largest=300)["zero_optimization"]
    assert given["sub_group_size"] == 1000
    path = str(tmp_path)
    assert given["offload_param"] == {"device": "nvme", "nvme_path": path, "buffer_size": 1300, "max_in_cpu": 0}
    assert given["offload_optimizer"] == {"device": "nvme", "nvme_path": path}
    own = {"zero_optimization": {"sub_group_size": 7, "offload_param": {"max_in_cpu": 9}}}
    given = build_engine_config(own, zero, num_trained=1000, num_largest=300)["zero_optimization"]
    assert (given["sub_group_size"], given["offload_param"]["max_in_cpu"]) == (7, 9)


def test_resume_is_rejected_with_nvme_offload(tmp_path):
    placed = object.__new__(DeepspeedModel)
    placed._on_disk = True
    with pytest.raises(CheckpointError, match="cannot be resumed"):
        placed.load(tmp_path)
