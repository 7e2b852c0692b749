"""Progress states, passed through a file and through log lines."""

from __future__ import annotations

import json

import pytest

from lmray.metrics.progress_state import FILE, Pace, ProgressFile, Standing, ToldTail, read_line


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock():
    return Clock()


def test_remaining_time_is_estimated_per_task(clock):
    pace = Pace(clock)
    assert pace("loss", 0, 90).left_s is None
    clock.now = 10.0
    assert pace("loss", 30, 90).left_s == 20.0
    assert pace("answers", 5, 10).left_s is None, "a new task"
    clock.now = 12.0
    assert pace("answers", 6, 10).left_s == 8.0, "items done before the first report do not count"
    assert pace("answers", 0, 10).left_s is None, "the task restarted"


def test_file_writes_are_rate_limited_except_on_completion(tmp_path, clock):
    file = ProgressFile(tmp_path, clock=clock)

    def in_file() -> list[tuple[str, int]]:
        return [(one["what"], one["done"]) for one in json.loads((tmp_path / FILE).read_text(encoding="utf-8"))]

    file.tell("基: loss", 1, 9)
    file.tell("基: loss", 2, 9)
    assert in_file() == [("基: loss", 1)]
    clock.now = 1.0
    file.tell("基: loss", 3, 9)
    assert in_file() == [("基: loss", 3)]
    file.tell("基: loss", 9, 9)
    file.tell("基: answers", 1, 1)
    assert in_file() == [("基: loss", 9), ("基: answers", 1)]
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_write_errors_are_ignored(tmp_path):
    ProgressFile(tmp_path / "away").tell("loss", 1, 1)
    assert not (tmp_path / "away").exists()


def test_tail_returns_changes_and_ignores_earlier_run(tmp_path):
    ProgressFile(tmp_path).tell("old", 7, 7)
    tail, file = ToldTail(tmp_path), ProgressFile(tmp_path)
    assert tail.new() == []
    file.tell("loss", 2, 2)
    assert [one.what for one in tail.new()] == ["loss"]
    file.tell("answers", 2, 2)
    assert [one.what for one in tail.new()] == ["answers"]
    assert tail.new() == []
    (tmp_path / FILE).write_text("[", encoding="utf-8")
    assert tail.new() == []


@pytest.mark.parametrize(
    "state",
    [
        Standing("step", 1200, 90_000, "loss 2.3401  lr 2.00e-04", 3720.0),
        Standing("held-out rows", 3, None),
        Standing("tuned: answers", 0, 40, left_s=3.5),
    ],
)
def test_line_round_trips(state):
    assert read_line(state.line(elapsed_s=65.0) + "\n") == state


def test_line_of_earlier_release_is_parsed():
    assert read_line("step 2/4  4.0 s gone, 4.0 s left") == Standing("step", 2, 4, left_s=4.0)


@pytest.mark.parametrize("line", ["", "step 1/2", "a 1/2 b", "artifact x@3  12 s", '{"status": "succeeded"}'])
def test_other_lines_are_not_parsed(line):
    assert read_line(line) is None
