"""Archiving an earlier run, and restoring it if nothing replaced it."""

from __future__ import annotations

import pytest

from lmray.errors import CapacityError
from lmray.store.runs.archive import archive_runs
from lmray.store.storage.files import write_lock


@pytest.fixture
def run(tmp_path):
    folder = tmp_path / "runs" / "mine"
    folder.mkdir(parents=True)
    (folder / "plan.json").write_text("1")
    return folder


def test_each_archived_run_gets_the_next_number(run):
    for number in (1, 2):
        with archive_runs([run, run.with_name("not-there")]) as moved:
            assert moved == {run: run.with_name(f"mine.{number}")} and not run.exists()
            run.mkdir()
            (run / "plan.json").write_text(str(number + 1))
    assert [(run.with_name(name) / "plan.json").read_text() for name in ("mine.1", "mine.2", "mine")] == ["1", "2", "3"]


def test_failure_before_new_run_restores_the_archived_one(run):
    with pytest.raises(ValueError, match="wrong"), archive_runs([run]):
        raise ValueError("wrong")
    assert [one.name for one in run.parent.iterdir()] == ["mine"] and (run / "plan.json").read_text() == "1"


def test_failure_after_new_run_keeps_both(run):
    with pytest.raises(ValueError, match="late"), archive_runs([run]):
        run.mkdir()
        raise ValueError("late")
    assert sorted(one.name for one in run.parent.iterdir()) == ["mine", "mine.1"]


def test_locked_run_is_not_archived(run):
    with write_lock(run), pytest.raises(CapacityError, match="another process"), archive_runs([run]):
        pass
    assert run.is_dir()
