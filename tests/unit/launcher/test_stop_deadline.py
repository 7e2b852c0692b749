"""The time that a stopped job gets, which its supervisor enforces in place of Ray."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from lmray.launcher import stop_deadline
from lmray.launcher.signals import collect_signals
from lmray.launcher.stop_deadline import MAX_STOP_WAIT_S, STOP_WAIT_VARIABLE, StopDeadline


@pytest.fixture
def kills(monkeypatch):
    """When the descendants, and then the supervisor, are killed, on a clock that only sleeping advances."""
    seen = SimpleNamespace(now_s=0.0, descendants=[], own=[])

    def sleep(seconds):
        seen.now_s += seconds

    fake_os = SimpleNamespace(environ=os.environ, getpid=os.getpid, kill=lambda *_: seen.own.append(seen.now_s))
    fake_threading = SimpleNamespace(Thread=lambda target, **_: SimpleNamespace(start=target))
    monkeypatch.setattr(stop_deadline, "time", SimpleNamespace(monotonic=lambda: seen.now_s, sleep=sleep))
    monkeypatch.setattr(stop_deadline, "os", fake_os)
    monkeypatch.setattr(stop_deadline, "threading", fake_threading)
    monkeypatch.setattr(stop_deadline, "ctypes", Mock())
    monkeypatch.setattr(stop_deadline, "_kill_descendants", lambda: seen.descendants.append(seen.now_s))
    monkeypatch.setenv(STOP_WAIT_VARIABLE, str(MAX_STOP_WAIT_S))
    return seen


@pytest.mark.parametrize(("first_s", "later_s", "killed_s"), [(0, 0, 120), (400, 0, 1120), (10, 100, 370)])
def test_the_time_to_stop_grows_with_the_save_and_never_shrinks(kills, first_s, later_s, killed_s):
    StopDeadline(lambda: first_s if kills.now_s < 60 else later_s).start()
    assert kills.descendants[0] == killed_s and kills.own == [killed_s + stop_deadline.LAST_WRITES_S]


def test_a_time_that_the_user_gave_ray_holds(kills, monkeypatch):
    monkeypatch.setenv(STOP_WAIT_VARIABLE, "3600")
    deadline = StopDeadline(lambda: 0)
    deadline.start()
    deadline.close()
    assert not kills.descendants and not kills.own


@pytest.mark.parametrize(("only_first", "num_collected"), [(True, 1), (False, 2)])
def test_a_stop_after_a_preemption_need_not_count_as_a_second_signal(only_first, num_collected):
    with collect_signals(only_first=only_first) as signals:
        for _ in range(2):
            signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)
    assert len(signals) == num_collected


SUPERVISOR = """
import subprocess
from lmray.launcher.stop_deadline import StopDeadline

deadline = StopDeadline(lambda: 0)
deadline.start()
subprocess.run(["sh", "-c", "sleep 60 >/dev/null 2>&1 & echo $!"])
deadline.close()
"""


@pytest.mark.integration
def test_a_stopped_job_leaves_no_orphan_for_ray_to_wait_for():
    variables = os.environ | {STOP_WAIT_VARIABLE: str(MAX_STOP_WAIT_S)}
    done = subprocess.run([sys.executable, "-c", SUPERVISOR], env=variables, capture_output=True, check=True)
    assert not psutil.pid_exists(int(done.stdout))
