"""Notice that a machine is about to be taken away (a spot instance, a drained node), as Ray Train passes it on."""

from __future__ import annotations

import time
from collections.abc import Callable

from ray.train import PreemptionInfo

from lmray.on_ray.private import get_preemption_info
from lmray.units import human_seconds


class PreemptionNotice:
    """True once for each notice: the first time it is asked after that came. `say` hears of it."""

    def __init__(self, say: Callable[[str], None], *, told: Callable[[], PreemptionInfo | None] = get_preemption_info):
        self._say, self._told = say, told
        self._heard: PreemptionInfo | None = None

    def __call__(self) -> bool:
        info = self._told()
        if info is None or info == self._heard:
            return False
        self._heard = info
        self._say(_text(info))
        return True


def _text(info: PreemptionInfo) -> str:
    workers = ", ".join(map(str, info.preempted_ranks))
    left = max(0.0, info.deadline_ms / 1000 - time.time()) if info.deadline_ms else None
    when = "soon" if left is None else f"in {human_seconds(left)}"
    return f"notice: the machine of worker {workers} is taken away {when}; saving the last finished step"
