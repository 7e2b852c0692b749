"""An export that is killed at any of its writes is finished by the same command, and touches no file of the user's."""

from __future__ import annotations

import itertools
import os
import signal
import sys
from pathlib import Path

import pytest

from lmray.api.runner.export import ExportOptions, export_to_folder
from lmray.errors import ArtifactError
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.cache_gc import EXPORTS, remove_entries, survey_cache
from lmray.store.storage.files import folder_digests
from lmray.store.storage.parcel import stage_files
from lmray.store.storage.scratch import check_new_folder, open_scratch
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
WRITES = ("os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.symlink")


def kill_at_write(number: int, command) -> bool:
    """Runs `command` in a fork that is killed before its write `number`. Returns False if it has fewer writes."""
    if (child := os.fork()) == 0:
        counter = itertools.count()

        def hook(event, arguments):
            is_write = event in WRITES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR))
            if is_write and next(counter) == number:
                os.kill(os.getpid(), signal.SIGKILL)

        code = 1
        try:
            sys.addaudithook(hook)
            command()
            code = 0
        finally:
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in (0, -signal.SIGKILL)
    return code != 0


def make_parent(folder: Path) -> Path:
    folder.mkdir()
    (folder / "notes.txt").write_text("mine")
    return folder


def list_export_entries():
    return [entry for entry in survey_cache().entries if entry.kind == EXPORTS]


def write_folder(target: Path, on_written=lambda: None) -> None:
    check_new_folder(target)
    with open_scratch(target) as scratch:
        written = scratch.folder / "model"
        written.mkdir()
        (written / "weights").write_text("trained")
        scratch.move_to(written, target)
        on_written()


def download(target: Path) -> None:
    check_new_folder(target)
    with stage_files(target, overwrite=False) as staged:
        (staged / "config").write_text("{}")
        (staged / "weights").write_text("trained")


def check_every_write(command, tmp_path: Path, *, has_target: bool = False) -> None:
    command(make_parent(tmp_path / "straight") / "model")
    expected = folder_digests(tmp_path / "straight")

    for number in itertools.count():
        target = make_parent(tmp_path / str(number)) / "model"
        if has_target:
            target.mkdir()
        if not kill_at_write(number, lambda target=target: command(target)):
            break
        command(target)
        assert folder_digests(target.parent) == expected, number
        assert not list(target.parent.rglob(".*")), number
        assert not list_export_entries(), number
    assert number > 5


@pytest.mark.slow
def test_export_is_finished_after_a_kill_at_each_write(tiny_model, tmp_path):
    registry = Artifacts(open_store())
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}
    version = registry.register("router", tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1), base=base)
    options = ExportOptions(format="peft")
    check_every_write(lambda target: export_to_folder(registry, version, target, options), tmp_path)


@pytest.mark.integration
@pytest.mark.parametrize(("command", "has_target"), [(write_folder, True), (download, False), (download, True)])
def test_folder_is_finished_after_a_kill_at_each_write(tmp_path, command, has_target):
    check_every_write(command, tmp_path, has_target=has_target)


@pytest.mark.parametrize("name", ["weights", "notes.txt"])
def test_interrupted_export_is_not_replaced_once_the_user_has_changed_it(tmp_path, name):
    def interrupt():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        write_folder(tmp_path / "model", interrupt)
    check_new_folder(tmp_path / "model")

    (tmp_path / "model" / name).write_text("mine")
    with pytest.raises(ArtifactError, match=name):
        write_folder(tmp_path / "model")
    assert (tmp_path / "model" / name).read_text() == "mine"


def test_file_that_appears_during_an_export_stays(tmp_path):
    with pytest.raises(ArtifactError, match=r"notes\.txt"), open_scratch(tmp_path / "model") as scratch:
        make_parent(tmp_path / "model")
        (scratch.folder / "model").mkdir()
        scratch.move_to(scratch.folder / "model", tmp_path / "model")
    assert (tmp_path / "model/notes.txt").read_text() == "mine"
    assert not list(tmp_path.glob(".model*"))


def test_gc_removes_what_a_killed_export_left_and_spares_a_running_one(tmp_path):
    parent = make_parent(tmp_path / "exports")

    def die_while_writing():
        with open_scratch(parent / "killed") as scratch:
            (scratch.folder / "weights").write_text("trained")
            os.kill(os.getpid(), signal.SIGKILL)

    assert kill_at_write(-1, die_while_writing)
    with open_scratch(parent / "running") as running:
        with pytest.raises(ArtifactError, match="another process"):
            write_folder(parent / "running")
        (removed,) = remove_entries(list_export_entries())
        assert removed.num_bytes == len("trained")
        assert running.folder.is_dir()
    assert [path.name for path in parent.iterdir()] == ["notes.txt"]
