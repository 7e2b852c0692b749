"""Polling in a background thread."""

from __future__ import annotations

import threading

from lmray.store.metrics.polling import polling

NEVER_S = 3600.0


def test_final_poll_runs_after_the_block():
    state, seen = ["begun"], []
    with polling(lambda: seen.append(state[-1]), interval_s=NEVER_S, name="looks"):
        state.append("done")
    assert seen == ["done"]
    assert "looks" not in {thread.name for thread in threading.enumerate()}


def test_polls_while_the_block_runs():
    polled = threading.Event()
    with polling(polled.set, interval_s=0.001, name="looks"):
        assert polled.wait(60)


def test_hanging_poll_is_not_awaited():
    release = threading.Event()
    with polling(release.wait, interval_s=NEVER_S, name="hangs", wait_s=0.0):
        pass
    (thread,) = (one for one in threading.enumerate() if one.name == "hangs")
    release.set()
    thread.join()
