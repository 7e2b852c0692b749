"""Polling in a background thread."""

from __future__ import annotations

import threading

from lmray.metrics.polling import looking

NEVER_S = 3600.0


def test_final_poll_runs_after_the_block():
    state, seen = ["begun"], []
    with looking(lambda: seen.append(state[-1]), every_s=NEVER_S, name="looks"):
        state.append("done")
    assert seen == ["done"]
    assert "looks" not in {thread.name for thread in threading.enumerate()}


def test_polls_while_the_block_runs():
    polled = threading.Event()
    with looking(polled.set, every_s=0.001, name="looks"):
        assert polled.wait(60)


def test_hanging_poll_is_not_awaited():
    release = threading.Event()
    with looking(release.wait, every_s=NEVER_S, name="hangs", wait_s=0.0):
        pass
    (thread,) = (one for one in threading.enumerate() if one.name == "hangs")
    release.set()
    thread.join()
