"""A submission's progress, read from the tail of its log."""

from __future__ import annotations

from lmray.metrics.progress_state import Standing
from lmray.on_ray.jobs.log_tail import Said, read_log

STEP = Standing("step", 12, 1200, "loss 2.3401  lr 2.00e-04  1,234 tokens/s", 65.0)


def test_the_last_step_counts():
    log = f"Running entrypoint\n{Standing('step', 1, 1200, 'loss 9.0000').line(1)}\n{STEP.line(3)}\nwarning: slow\n"
    assert read_log(log) == Said(standing=STEP, loss=2.3401)


def test_later_phase_keeps_the_last_loss():
    asked = Standing("asked", 3, 40)
    assert read_log(f"{STEP.line(3)}\n{asked.line(5)}") == Said(standing=asked, loss=2.3401)


def test_waiting_job_has_a_wait_reason():
    waits = "waits for 2 GPUs; 1 ahead in the queue"
    assert read_log(f"{STEP.line(3)}\nwaits for 2 GPUs; 2 ahead in the queue\n{waits}\n") == Said(waits=waits)
    assert read_log(f"{waits}\nits turn has come\n") == Said()
    assert read_log("") == Said()
