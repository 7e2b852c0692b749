"""How many gateways an endpoint needs.

A gateway is one Python process, so it is full at about one core. Its concurrent requests do not tell when: short ones
fill it while few are in flight, and one that sheds load has few too.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

TARGET_CORES = 0.6
"""CPU use of a gateway above which another is started. The rest is for bursts, and for the time that a start takes."""
CORES_METRIC = "cpu_cores"
GATEWAYS_PER_REPLICA = 2
MIN_ON_HEAD = 2
HEAD_CORES_PER_GATEWAY = 4


def count_max_gateways(max_replicas: int, head_cores: float | None = None) -> int:
    """The default maximum, for an endpoint whose models have up to `max_replicas` together. `head_cores`: those of the
    head, if gateways can only run there, where they share its memory with the drivers of all jobs."""
    count = GATEWAYS_PER_REPLICA * max_replicas
    if head_cores is None:
        return count
    return min(count, max(MIN_ON_HEAD, int(head_cores // HEAD_CORES_PER_GATEWAY)))


def compute_num_gateways(cores: float, requests: float, *, target_requests: int) -> int:
    """`cores`, `requests`: of all gateways together."""
    return max(1, math.ceil(cores / TARGET_CORES), math.ceil(requests / target_requests))


class GatewayPolicy:
    """`compute_num_gateways` as a Ray Serve policy. Gateways report `CORES_METRIC`."""

    def __init__(self, target_requests: int):
        self._target_requests = target_requests

    def __call__(self, context: Any) -> tuple[int, dict[str, Any]]:
        """Takes Ray Serve's `AutoscalingContext`, and keeps no state."""
        cores_by_gateway = (context.aggregated_metrics or {}).get(CORES_METRIC, {})
        cores = sum(cores_by_gateway.values())
        return compute_num_gateways(cores, context.total_num_requests, target_requests=self._target_requests), {}


class CpuMeter:
    """The CPU use of this process."""

    def __init__(self, clock: Callable[[], float] = time.monotonic, cpu_clock: Callable[[], float] = time.process_time):
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._read_s = clock()
        self._cpu_s = cpu_clock()

    def read_cores(self) -> float:
        """The mean number of cores that it has used since the last reading."""
        elapsed_s = self._clock() - self._read_s
        used_s = self._cpu_clock() - self._cpu_s
        self._read_s += elapsed_s
        self._cpu_s += used_s
        return used_s / elapsed_s if elapsed_s > 0 else 0.0
