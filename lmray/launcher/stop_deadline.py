"""How long a submitted job may take to stop.

Ray kills a stopped job after a time that is fixed at the submission, when the size of a checkpoint is still unknown.
So `lmray submit` asks Ray for a very long time, and the job's supervisor ends the job once a save should be complete.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from lmray.common.logs import get_logger
from lmray.common.units import human_seconds

STOP_WAIT_VARIABLE = "RAY_JOB_STOP_WAIT_TIME_S"
MIN_STOP_WAIT_S = 120
"""The time to stop for a job that saves nothing large."""
MAX_STOP_WAIT_S = 6 * 3600 + 1
"""The time that Ray is asked for. The odd second tells it from a time that a user has chosen, which then holds."""
WAIT_PER_SAVE = 2.5
"""The time to save, as a multiple of one checkpoint's time. A commit that is in flight comes first."""
LAST_WRITES_S = 60.0
"""How long the supervisor may outlive the deadline, to store the job's log and record."""
POLL_S = 1.0
_PR_SET_CHILD_SUBREAPER = 36  # from Linux's prctl.h
logger = get_logger(__name__)


def compute_stop_wait_s(save_cost_s: float) -> float:
    """The time that a stopped job gets, if one of its checkpoints takes `save_cost_s`."""
    return MIN_STOP_WAIT_S + WAIT_PER_SAVE * save_cost_s


class StopDeadline:
    """Kills this process and its descendants if they take too long to stop, in place of Ray.

    Args:
        get_save_cost_s: Returns the time that the job is now expected to need for one checkpoint.
    """

    def __init__(self, get_save_cost_s: Callable[[], float]):
        self._get_save_cost_s = get_save_cost_s
        self._has_started = False

    def start(self) -> None:
        """Call this when Ray stops the job. It does nothing if Ray has been given another time than MAX_STOP_WAIT_S."""
        if self._has_started or os.environ.get(STOP_WAIT_VARIABLE) != str(MAX_STOP_WAIT_S):
            return
        self._has_started = True
        # Ray waits for every process of the job. From now on orphans become children of this process, which ends them.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
        threading.Thread(target=self._enforce, name="lmray-stop-deadline", daemon=True).start()

    def close(self) -> None:
        """Call this when the job has ended. It kills what is left of a stopped job, since Ray would wait for that."""
        if not self._has_started:
            return
        with suppress(ChildProcessError):  # no child is left
            while True:
                _kill_descendants()
                os.wait()

    def _enforce(self) -> None:
        started_s = time.monotonic()
        wait_s = compute_stop_wait_s(self._get_save_cost_s())
        if wait_s > 2 * MIN_STOP_WAIT_S:
            logger.info(f"note: the job's checkpoint is large, so it may take up to {human_seconds(wait_s)} to stop")
        while time.monotonic() - started_s < wait_s:
            time.sleep(POLL_S)
            # The commit in flight may show that the store is slower than was expected.
            wait_s = max(wait_s, compute_stop_wait_s(self._get_save_cost_s()))

        logger.warning(f"the job has not stopped within {human_seconds(wait_s)}, and is ended without a new checkpoint")
        _kill_descendants()
        time.sleep(LAST_WRITES_S)
        _kill_descendants()
        os.kill(os.getpid(), signal.SIGKILL)


def _kill_descendants() -> None:
    import psutil  # a supervisor that waits in the queue does without it

    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            process.kill()
