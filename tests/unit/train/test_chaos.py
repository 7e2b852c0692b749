"""A kill before any file operation of a run loses nothing and leaves nothing behind.

Most operations belong to commits; `test_checkpoint_writer.py` tries all of those without a model.
"""

from __future__ import annotations

import pytest

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_events
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from tests.support.kills import Killed, file_operations

CHANGES = {"train__max_steps": 3, "train__save_steps": 1, "output": {"artifact": "kept"}, "evaluate": {"tasks": []}}


@pytest.fixture(scope="module")
def place(tiny_model, tmp_path_factory):
    root = tmp_path_factory.mktemp("chaos")
    data = write_jsonl(root / "data.jsonl", tiny_rows(12))

    def make(name: str, *, beside: bool):
        job = tiny_job(tiny_model, data, root / name / "store", **CHANGES, resources={"async_checkpoints": beside})
        return job, lambda: run_here(job, root / name / "scratch")

    return root, make


def list_files(root) -> list[str]:
    """Without the audit log, whose entry is written after its change: a kill between the two leaves none."""
    names = (path.relative_to(root).as_posix() for path in root.rglob("*"))
    return sorted(name for name in names if not name.startswith("store/audit"))


def one_of_each(seen: list[tuple[str, str]], count: int) -> list[int]:
    """Indices of the first and the last operation of each kind, thinned evenly to `count`."""
    first = {kind: number for number, kind in reversed(list(enumerate(seen, 1)))}
    last = {kind: number for number, kind in enumerate(seen, 1)}
    chosen = sorted({*first.values(), *last.values()})
    return [chosen[index * len(chosen) // count] for index in range(count)] if len(chosen) > count else chosen


@pytest.mark.parametrize(
    ("beside", "count"),
    [(False, 12), pytest.param(False, 26, marks=pytest.mark.slow), pytest.param(True, 26, marks=pytest.mark.slow)],
    ids=["at some", "between steps", "beside steps"],
)
def test_a_kill_at_any_write_loses_nothing_and_leaves_nothing(place, beside, count):
    root, make = place
    turn = f"{beside}-{count}"
    root = root / turn
    whole, run = make(f"{turn}/whole", beside=beside)
    seen = file_operations(root / "whole", run)
    expected = list_files(root / "whole")
    kills = one_of_each(seen, count)
    assert len(kills) == count, "few operations were heard: the test says little"
    for kill in kills:
        job, run = make(f"{turn}/kill{kill}", beside=beside)
        with pytest.raises(Killed):
            file_operations(root / f"kill{kill}", run, kill_at=kill)
        what = f"killed at {seen[kill - 1]}"
        assert run().status in ("succeeded", "already-done"), what
        folder = run_folder(job)
        assert curve(job) == pytest.approx(curve(whole), abs=1e-6), what
        assert [event["step"] for event in read_events(folder / "events.jsonl")] == [1, 2, 3], what
        assert list_files(root / f"kill{kill}") == expected, what
        assert len(Artifacts(open_store(job.storage)).versions("kept")) == 1, what
