"""A virtual clock for round deadlines, so that only a site that a test blocks is ever a straggler."""

from __future__ import annotations

from concurrent.futures import wait

from lmray.testing.waiting import wait_until

TICK_S = 100.0


class Clock:
    """Replaces `time` and `wait` in the federation program. Time passes only while every site has replied or is
    blocked, however busy the machine is."""

    def __init__(self):
        self.now, self.conditions = 0.0, []

    def monotonic(self):
        return self.now

    def block_until(self, condition):
        """Called by a straggler."""
        self.conditions.append(condition)
        wait_until(condition, "the end of a site's delay")

    def wait(self, futures, **_):
        def is_idle():
            num_working = sum(not one.done() for one in futures)
            return num_working <= sum(not condition() for condition in self.conditions)

        wait_until(is_idle, "the sites that are not blocked")
        self.now += TICK_S
        return wait(futures, timeout=0)
