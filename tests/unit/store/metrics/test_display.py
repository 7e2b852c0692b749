"""The progress display shared by training, evaluation, sweeps and tokenization."""

from __future__ import annotations

import io

import pytest

from lmray.cli.output import print_stderr
from lmray.common.logs import get_logger
from lmray.store.metrics.display import BarDisplay, LineDisplay, display_polled, display_progress, make_display
from lmray.store.metrics.progress_state import ProgressState


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def clock():
    return Clock()


def test_no_line_is_written_in_parts_between_which_another_thread_could_write(monkeypatch):
    writes = []
    stream = io.StringIO()
    monkeypatch.setattr(stream, "write", writes.append)
    monkeypatch.setattr("sys.stderr", stream)
    LineDisplay(stream).show(ProgressState("base: answers", 1, 60))
    get_logger("lmray.example").warning("the answer is odd")
    print_stderr("submitted")
    assert [text[-1] for text in writes if text] == ["\n"] * 3


def test_plain_lines(clock):
    stream = io.StringIO()
    lines = LineDisplay(stream, clock=clock)
    for done in (1, 2, 3):
        lines.show(ProgressState("base: answers", done, 60))
    clock.now = 70.0
    lines.show(ProgressState("base: answers", 12, 60))
    lines.show(ProgressState("base: answers", 60, 60))
    lines.show(ProgressState("tuned: answers", 1, 60))
    lines.close()
    shown = stream.getvalue().splitlines()
    assert [line.split("  ")[0] for line in shown] == [
        "base: answers 1/60",
        "base: answers 12/60",
        "base: answers 60/60",
        "tuned: answers 1/60",
    ]
    assert shown[1].endswith("elapsed")


def test_one_bar_per_task():
    stream = io.StringIO()
    bar = BarDisplay(stream)
    bar.show(ProgressState("base: loss", 1, 2))
    bar.show(ProgressState("base: answers", 5, 60))
    bar.show(ProgressState("base: answers", 60, 60))
    bar.close()
    assert "base: answers" in stream.getvalue() and "60/60" in stream.getvalue() and "base: loss" in stream.getvalue()


@pytest.mark.parametrize("width", [80, 100])
def test_a_narrow_terminal_cuts_off_no_number(width, monkeypatch):
    monkeypatch.setenv("COLUMNS", str(width))
    stream = io.StringIO()
    bar = BarDisplay(stream)
    facts = "loss 0.0051  val loss 0.0026  lr 1.07e-06  1,047 tokens/s"
    bar.show(ProgressState("step", 120, 230, facts, left_s=83.0))
    bar.show(ProgressState("tuned: answers", 20, 20, left_s=0.0))
    bar.close()
    assert {"120/230", "20/20", "0:00:00", *facts.split()} <= set(stream.getvalue().split())
    assert stream.getvalue().count("left") == 1


def test_close_prints_last_state_once(clock):
    stream = io.StringIO()
    lines = LineDisplay(stream, clock=clock)
    for done in (1, 2):
        lines.show(ProgressState("step", done, 3))
    lines.close()
    lines.close()
    assert [line.split()[1] for line in stream.getvalue().splitlines()] == ["1/3", "2/3"]


def test_alternating_tasks_do_not_flood_the_log(clock):
    stream = io.StringIO()
    lines = LineDisplay(stream, clock=clock)
    for step in range(1, 100):
        clock.now += 0.5
        lines.show(ProgressState("held-out loss", 85, 85))
        lines.show(ProgressState("step", step, 100))
    shown = [line.split("  ")[0] for line in stream.getvalue().splitlines()]
    assert shown.count("held-out loss 85/85") == 1
    assert shown[:3] == ["held-out loss 85/85", "step 1/100", "step 5/100"] and len(shown) < 30


def test_stalled_task_is_repeated_with_elapsed_time(clock):
    stream = io.StringIO()
    lines = LineDisplay(stream, clock=clock)
    for _ in range(150):
        lines.show(ProgressState("answers", 0, 60))
        clock.now += 1.0
    lines.show(ProgressState("answers", 60, 60))
    clock.now += 100.0
    lines.show(ProgressState("answers", 60, 60))
    lines.close()
    assert [line.split("  ")[1] for line in stream.getvalue().splitlines()] == [
        "0.0 s elapsed",
        "1 min 00 s elapsed",
        "2 min 00 s elapsed",
        "2 min 30 s elapsed",
    ]


def test_local_work_is_shown_after_delay(clock):
    stream = io.StringIO()
    with display_progress(stream=stream, clock=clock) as progress:
        progress("merging", 0, 4)
        clock.now = 4.0
        progress("merging", 2, 4)
        progress("merging", 4, 4)
    assert stream.getvalue().splitlines() == [
        "merging 2/4  4.0 s elapsed",
        "merging 4/4  4.0 s elapsed, 0.0 s left",
    ]


def test_unknown_total_and_remaining_time_are_not_shown():
    assert ProgressState("step", 1200, None).format_line(1.0) == "step 1,200/?  1.0 s elapsed"


def test_display_type_depends_on_terminal():
    assert isinstance(make_display(Terminal()), BarDisplay) and isinstance(make_display(io.StringIO()), LineDisplay)


def test_bar_shows_count_and_details():
    stream = Terminal()
    bar = BarDisplay(stream)
    bar.show(ProgressState("step", 2, 4, "loss 1.5", 3.0))
    bar.show(ProgressState("step", 4, 4, "loss 1.2", 0.0))
    bar.close()
    assert "4/4" in stream.getvalue() and "loss 1.2" in stream.getvalue()


def test_polled_display_shows_final_state_after_error():
    stream, done = io.StringIO(), 0
    with (
        pytest.raises(ValueError, match="broken"),
        display_polled(lambda: ProgressState("trials", done, 8), stream=stream),
    ):
        done = 5
        raise ValueError("broken")
    assert stream.getvalue().splitlines()[-1].startswith("trials 5/8")
