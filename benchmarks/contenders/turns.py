"""Lets a training process take turns with others; imports nothing of lmray."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

MARK = "measured "


def read_settings() -> dict:
    return json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))


class TurnClock:
    """After the warmup step, and then after every `steps` steps, prints their time and the peak memory, and waits for a
    line on stdin. The process ends when stdin does."""

    def __init__(self, steps: int):
        self.steps = steps
        self.started = time.perf_counter()

    def end_step(self, step: int) -> None:
        if (step - 1) % self.steps:
            return
        seconds = time.perf_counter() - self.started
        status = Path("/proc/self/status").read_text(encoding="utf-8")
        peak = 1024 * int(status.partition("VmHWM:")[2].split()[0])  # `ru_maxrss` starts at the parent's
        print(f"\n{MARK}{json.dumps({'seconds': seconds, 'peak_bytes': peak})}", flush=True)
        if not sys.stdin.readline():
            os._exit(0)
        self.started = time.perf_counter()
