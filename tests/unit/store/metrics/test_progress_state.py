"""Progress states, passed through a file and through log lines."""

from __future__ import annotations

import json

import pytest

from lmray.store.metrics.progress_state import (
    PROGRESS_FILE,
    EtaEstimator,
    ProgressFile,
    ProgressTail,
)


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock():
    return Clock()


def report_at(pace, clock, reports, task="loss", total=90):
    """The remaining time after each report of a time and a count."""
    found = []
    for clock.now, done in reports:
        found.append(pace(task, done, total).left_s)
    return found


def test_remaining_time_is_estimated_per_task(clock):
    pace = EtaEstimator(clock)
    assert report_at(pace, clock, [(0, 0), (10, 30), (20, 60)]) == [None, None, 10.0]
    resumed = [(20, 5), (22, 6), (26, 8)]
    assert report_at(pace, clock, resumed, "answers", 10) == [None, None, 4.0], "earlier items do not count"
    assert pace("answers", 0, 10).left_s is None, "the task restarted"


def test_a_slow_first_item_and_a_batch_that_ends_at_once_give_no_estimate(clock):
    first_batch = [(0, 0), (19, 1), (19.5, 8), (20, 16)]
    assert report_at(EtaEstimator(clock), clock, first_batch, total=60) == [None] * 4
    *_, left_s = report_at(EtaEstimator(clock), clock, [*first_batch, (39, 17), (40, 32)], total=64)
    assert 40 * 0.5 < left_s < 40 * 1.5, "two more batches of 20 s"


def test_the_short_completions_of_one_batch_give_no_estimate_but_slow_trials_do(clock):
    assert report_at(EtaEstimator(clock), clock, [(0, 0), (8, 1), (16, 2), (25, 4)], total=40) == [None] * 4
    assert report_at(EtaEstimator(clock), clock, [(0, 0), (300, 1), (600, 2)], total=40)[-1] == 38 * 300


def test_reports_without_progress_do_not_change_the_estimate(clock):
    reports = [(0, 0), (5, 10), (9, 10), (15, 20), (19, 20)]
    assert report_at(EtaEstimator(clock), clock, reports, total=30)[2:] == [None, 10, 10]


def test_file_writes_are_rate_limited_except_on_completion(tmp_path, clock):
    file = ProgressFile(tmp_path, clock=clock)

    def in_file() -> list[tuple[str, int]]:
        return [
            (one["what"], one["done"]) for one in json.loads((tmp_path / PROGRESS_FILE).read_text(encoding="utf-8"))
        ]

    file.report("基: loss", 1, 9)
    file.report("基: loss", 2, 9)
    assert in_file() == [("基: loss", 1)]
    clock.now = 1.0
    file.report("基: loss", 3, 9)
    assert in_file() == [("基: loss", 3)]
    file.report("基: loss", 9, 9)
    file.report("基: answers", 1, 1)
    assert in_file() == [("基: loss", 9), ("基: answers", 1)]
    assert [path.name for path in tmp_path.iterdir()] == [PROGRESS_FILE]


def test_write_errors_are_ignored(tmp_path):
    ProgressFile(tmp_path / "away").report("loss", 1, 1)
    assert not (tmp_path / "away").exists()


def test_tail_returns_changes_and_ignores_earlier_run(tmp_path):
    ProgressFile(tmp_path).report("old", 7, 7)
    tail, file = ProgressTail(tmp_path), ProgressFile(tmp_path)
    assert tail.read_new() == []
    file.report("loss", 2, 2)
    assert [one.what for one in tail.read_new()] == ["loss"]
    file.report("answers", 2, 2)
    assert [one.what for one in tail.read_new()] == ["answers"]
    assert tail.read_new() == []
    (tmp_path / PROGRESS_FILE).write_text("[", encoding="utf-8")
    assert tail.read_new() == []
