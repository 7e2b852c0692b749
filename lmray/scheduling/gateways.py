"""How many gateways an endpoint needs.

A gateway is one Python process, so it is saturated at about one core. The number of concurrent requests does not show
saturation: short requests saturate a gateway while few are in flight, and a gateway that sheds load has few requests
too.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lmray.scheduling.autoscaling import AutoscalingContext

TARGET_CORES = 0.6
"""The CPU use per gateway above which another gateway is started.

The rest of the core is for bursts, and for the time that a start takes.
"""
CORES_METRIC = "cpu_cores"
GATEWAYS_PER_REPLICA = 2
MIN_ON_HEAD = 2
HEAD_CORES_PER_GATEWAY = 4


def count_max_gateways(max_replicas: int, head_cores: float | None = None) -> int:
    """Returns the default for an endpoint's maximum number of gateways.

    Args:
        max_replicas: The maximum replicas of all the endpoint's models together.
        head_cores: The head's cores, if gateways can run only on the head. There they share the memory with the drivers
            of all jobs, so fewer gateways are allowed.
    """
    count = GATEWAYS_PER_REPLICA * max_replicas
    if head_cores is None:
        return count
    return min(count, max(MIN_ON_HEAD, int(head_cores // HEAD_CORES_PER_GATEWAY)))


def compute_num_gateways(cores: float, requests: float, *, target_requests: int) -> int:
    """Returns how many gateways the load needs.

    Args:
        cores: The CPU use of all gateways together.
        requests: The concurrent requests of all gateways together.
        target_requests: The concurrent requests that one gateway should handle.
    """
    return max(1, math.ceil(cores / TARGET_CORES), math.ceil(requests / target_requests))


class GatewayPolicy:
    """`compute_num_gateways` as a Ray Serve policy. Gateways report `CORES_METRIC`."""

    def __init__(self, target_requests: int):
        self._target_requests = target_requests

    def __call__(self, context: AutoscalingContext) -> tuple[int, dict[str, Any]]:
        """Returns the number of gateways, and an empty state for the next call."""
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
        """Returns the mean number of cores that this process has used since the last reading."""
        elapsed_s = self._clock() - self._read_s
        used_s = self._cpu_clock() - self._cpu_s
        self._read_s += elapsed_s
        self._cpu_s += used_s
        return used_s / elapsed_s if elapsed_s > 0 else 0.0
