"""An earlier run is set aside whole, and comes back where nothing took its place."""

from __future__ import annotations

import pytest

from lmray.errors import CapacityError
from lmray.runs.archive import set_aside
from lmray.storage.files import only_writer


@pytest.fixture
def run(tmp_path):
    folder = tmp_path / "runs" / "mine"
    folder.mkdir(parents=True)
    (folder / "plan.json").write_text("1")
    return folder


def test_each_earlier_run_gets_a_number_of_its_own(run):
    for number in (1, 2):
        with set_aside([run, run.with_name("not-there")]) as moved:
            assert moved == {run: run.with_name(f"mine.{number}")} and not run.exists()
            run.mkdir()
            (run / "plan.json").write_text(str(number + 1))
    assert [(run.with_name(name) / "plan.json").read_text() for name in ("mine.1", "mine.2", "mine")] == ["1", "2", "3"]


def test_what_fails_before_it_begins_leaves_all_as_it_was(run):
    with pytest.raises(ValueError, match="wrong"), set_aside([run]):
        raise ValueError("wrong")
    assert [one.name for one in run.parent.iterdir()] == ["mine"] and (run / "plan.json").read_text() == "1"


def test_what_fails_later_leaves_both(run):
    with pytest.raises(ValueError, match="late"), set_aside([run]):
        run.mkdir()
        raise ValueError("late")
    assert sorted(one.name for one in run.parent.iterdir()) == ["mine", "mine.1"]


def test_a_run_that_is_still_written_is_not_moved(run):
    with only_writer(run), pytest.raises(CapacityError, match="another process"), set_aside([run]):
        pass
    assert run.is_dir()
