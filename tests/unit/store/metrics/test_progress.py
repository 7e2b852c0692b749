"""Reading and displaying a run's progress."""

from __future__ import annotations

import io
import json

from lmray.store.metrics.events import EventLog
from lmray.store.metrics.progress import EventTail, RunProgress, StepProgress, display_run_progress
from lmray.store.metrics.progress_state import ProgressFile


def event(step, **metrics):
    return {"step": step, "time": 100.0 + 2.0 * step, "train.loss": 1.0 / step, **metrics}


def left_s(steps):
    state = steps.state()
    assert state is not None
    return state.left_s


def test_tail_returns_each_event_once(tmp_path):
    path = tmp_path / "events.jsonl"
    tail = EventTail(path)
    assert tail.read_new() == []
    log = EventLog(path)
    log.append(1, {"train.loss": 3.0})
    log.append(2, {"train.loss": 2.0})
    assert [one["step"] for one in tail.read_new()] == [1, 2]
    assert tail.read_new() == []
    with open(path, "a") as file:
        file.write('{"step": 3, "ti')  # a partially written event
    assert tail.read_new() == []
    with open(path, "a") as file:
        file.write('me": 1.0}\n')
    assert [one["step"] for one in tail.read_new()] == [3]


def test_tail_restarts_after_log_is_rewritten(tmp_path):
    path = tmp_path / "events.jsonl"
    log, tail = EventLog(path), EventTail(path)
    for step in (1, 2, 3):
        log.append(step, {})
    tail.read_new()
    log.begin_attempt(2, world_size=1)
    assert [one["step"] for one in tail.read_new()] == [1, 2]


def test_tail_skips_truncated_line_and_tolerates_unavailable_store(tmp_path):
    path = tmp_path / "store" / "events.jsonl"
    path.parent.mkdir()
    log, tail = EventLog(path), EventTail(path)
    path.write_text('{"step": 1}\n{"step": 2, "ti', encoding="utf-8")
    assert [one["step"] for one in tail.read_new()] == [1]
    log.append(3, {})
    assert [one["step"] for one in tail.read_new()] == [3]
    path.parent.rename(tmp_path / "away")
    path.parent.write_text("a file where the folder was")
    assert tail.read_new() == []


def test_remaining_time_uses_rate_of_current_attempt():
    steps = StepProgress(total=11)
    steps.add([event(1)])
    assert left_s(steps) is None
    steps.add([event(2), event(6)])
    assert left_s(steps) == 10.0  # 5 steps took 10 s, 5 are left


def test_gap_between_attempts_does_not_affect_rate():
    steps = StepProgress(total=11)
    steps.add([event(1, attempt=1), event(2, attempt=1)])
    assert left_s(steps) == 18.0
    steps.add([{**event(3, attempt=2), "time": 5000.0}])
    assert left_s(steps) is None
    steps.add([{**event(5, attempt=2, replayed=True, world_size=2), "time": 5008.0}])
    assert left_s(steps) == 24.0
    assert not {"attempt", "replayed", "world_size"} & steps.latest.keys()


def test_line_shows_step_losses_rate_throughput_and_times():
    steps = StepProgress(total=20)
    steps.add([event(1), event(10, **{"train.learning_rate": 2e-4, "train.tokens_per_s": 3456.7, "eval.loss": 1.5})])
    state = steps.state()
    assert state and state.format_line(elapsed_s=65.0) == (
        "step 10/20  loss 0.1000  val loss 1.5000  lr 2.00e-04  3,457 tokens/s  1 min 05 s elapsed, 20.0 s left"
    )


def test_display_ends_with_final_step(tmp_path):
    stream = io.StringIO()
    (tmp_path / "plan.json").write_text(json.dumps({"steps": 2}))
    with display_run_progress(tmp_path, stream=stream):
        log = EventLog(tmp_path / "events.jsonl")
        log.append(1, {"train.loss": 3.0})
        log.append(2, {"train.loss": 2.5})
    assert stream.getvalue().splitlines()[-1].startswith("step 2/2  loss 2.5000")


def test_display_is_silent_without_events(tmp_path):
    stream = io.StringIO()
    with display_run_progress(tmp_path, stream=stream):
        pass
    assert stream.getvalue() == ""


def test_evaluation_progress_is_shown_between_and_after_steps(tmp_path):
    ProgressFile(tmp_path).report("old: answers", 7, 7)
    run, log, file = RunProgress(tmp_path), EventLog(tmp_path / "events.jsonl"), ProgressFile(tmp_path)

    def seen() -> list[str]:
        return [f"{one.what} {one.done}/{one.total}" for one in run.poll()]

    assert seen() == []
    log.append(1, {})
    assert seen() == ["step 1/None"]
    (tmp_path / "plan.json").write_text(json.dumps({"steps": 2}))
    file.report("held-out loss", 85, 85)
    assert seen() == ["held-out loss 85/85"]
    log.append(2, {})
    assert seen() == ["step 2/2"]
    file.report("base: answers", 3, 3)
    assert seen() == ["base: answers 3/3"]
    assert seen() == ["base: answers 3/3"], "without news the latest state is repeated"
