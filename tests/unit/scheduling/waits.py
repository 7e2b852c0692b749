"""The decision of a waiting job, in the form that is easiest to assert."""

from __future__ import annotations

from lmray.scheduling.admission import QueuedJob, QueueState, Turn, find_turn
from lmray.scheduling.endpoints import Blockage
from lmray.scheduling.queue import WaitReason


def find_wait(job: QueuedJob, state: QueueState) -> WaitReason | Blockage | None:
    """Returns why the waiting `job` must go on waiting, or None if it may start."""
    decision = find_turn(job, state)
    return None if isinstance(decision, Turn) else decision
