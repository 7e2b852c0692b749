"""A submission's progress, read from the tail of its log."""

from __future__ import annotations

from lmray.metrics.progress_state import ProgressState
from lmray.on_ray.jobs.log_tail import SubmissionStatus, parse_log

STEP = ProgressState("step", 12, 1200, "loss 2.3401  lr 2.00e-04  1,234 tokens/s", 65.0)


def test_the_last_step_counts():
    first = ProgressState("step", 1, 1200, "loss 9.0000")
    log = f"Running entrypoint\n{first.format_line(1)}\n{STEP.format_line(3)}\nwarning: slow\n"
    assert parse_log(log) == SubmissionStatus(progress=STEP, loss=2.3401)


def test_later_phase_keeps_the_last_loss():
    asked = ProgressState("asked", 3, 40)
    assert parse_log(f"{STEP.format_line(3)}\n{asked.format_line(5)}") == SubmissionStatus(progress=asked, loss=2.3401)


def test_waiting_job_has_a_wait_reason():
    waits = "waits for 2 GPUs; 1 ahead in the queue"
    assert parse_log(f"{STEP.format_line(3)}\nwaits for 2 GPUs; 2 ahead in the queue\n{waits}\n") == SubmissionStatus(
        wait_reason=waits
    )
    assert parse_log(f"{waits}\nits turn has come\n") == SubmissionStatus()
    assert parse_log("") == SubmissionStatus()
