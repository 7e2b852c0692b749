"""What Ray would print by itself in a driver."""

from __future__ import annotations

import os
import signal

import pytest
import ray
from ray.exceptions import WorkerCrashedError

from lmray.launcher.failures import handle_raylet_message
from lmray.on_ray import private
from lmray.testing.waiting import wait_until


def test_a_killed_worker_takes_one_line(ray_cluster, capsys):
    printed = []

    def read_output():
        printed.extend(capsys.readouterr())
        return "died" in "".join(printed)

    with private.intercept_raylet_messages(handle_raylet_message):
        with pytest.raises(WorkerCrashedError):
            ray.get(ray.remote(max_retries=0)(lambda: os.kill(os.getpid(), signal.SIGKILL)).remote())
        wait_until(read_output, "Ray's report of the death")
    (line,) = "".join(printed).splitlines()
    assert line.startswith("warning: a worker's process ") and " ID" not in line
