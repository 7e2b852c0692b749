"""Replica autoscaling policy and its three presets.

The policy compares queued prompt tokens with prefill throughput, requests with batch slots, and time to first token
(TTFT) with its target. Ray Serve clamps the result to the job's bounds and applies it once it has held for
`upscale_delay_s` or `downscale_delay_s`. With Ray's own policy, the first extra replica was requested 35 s after
overload began with the defaults, and 7 s with delay 0 and a 2 s look-back; model loading comes on top.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

METRICS_INTERVAL_S = 1.0
"""Interval at which replicas and gateways report their load to Ray Serve (its default: 10 s)."""
SHUTDOWN_MARGIN_S = 10.0
"""Shutdown time beyond the longest response: for the replica to learn of its shutdown and flush its output."""


@dataclass(frozen=True)
class AutoscalingPreset:
    """The settings of an autoscaling preset."""

    load_fraction: float
    """Batch utilization at which another replica is requested."""
    first_token_s: float
    """Target TTFT."""
    upscale_delay_s: float
    downscale_delay_s: float
    look_back_period_s: float


PRESETS = {
    "cheap": AutoscalingPreset(
        1.0, first_token_s=10.0, upscale_delay_s=30.0, downscale_delay_s=120.0, look_back_period_s=30.0
    ),
    "balanced": AutoscalingPreset(
        0.75, first_token_s=2.0, upscale_delay_s=5.0, downscale_delay_s=300.0, look_back_period_s=5.0
    ),
    "fast": AutoscalingPreset(
        0.5, first_token_s=0.5, upscale_delay_s=0.0, downscale_delay_s=600.0, look_back_period_s=2.0
    ),
}


@dataclass(frozen=True)
class AggregateLoad:
    """The load of all replicas together."""

    replicas: int
    requests: float
    """Running and queued requests, including those not yet assigned to a replica."""
    waiting_tokens: float = 0.0
    """Prompt tokens that await prefill."""
    tokens_per_s: float = 0.0
    """Prefill throughput of one busy replica; 0 if unknown."""
    first_token_s: float = 0.0
    """Recent TTFT on the slowest replica."""


def compute_num_replicas(load: AggregateLoad, preset: AutoscalingPreset, *, max_batch_size: int) -> int:
    """The replica count that meets `load`: zero if idle, and at most one per request, since a prompt is not split."""
    if load.requests <= 0:
        return 0
    by_slots = load.requests / (preset.load_fraction * max_batch_size)
    by_tokens = 0.0
    if load.tokens_per_s > 0:
        by_tokens = load.waiting_tokens / (load.tokens_per_s * preset.first_token_s)
    desired = max(1, math.ceil(by_slots), math.ceil(by_tokens))
    is_late = load.first_token_s > preset.first_token_s and load.waiting_tokens > 0
    return min(max(desired, load.replicas + 1) if is_late else desired, math.ceil(load.requests))


class TokenPolicy:
    """`compute_num_replicas` as a Ray Serve policy. Replicas report `requests`, `waiting_tokens`, `tokens_per_s`,
    `tokens_per_request` and `first_token_s`."""

    def __init__(self, preset: str, max_batch_size: int):
        self._preset = PRESETS[preset]
        self._max_batch_size = max_batch_size

    def __call__(self, context: Any) -> tuple[int, dict[str, Any]]:
        load = aggregate_load(
            context.aggregated_metrics or {},
            replicas=context.current_num_replicas,
            requests=context.total_num_requests,
            unassigned=context.total_queued_requests or 0.0,
        )
        return compute_num_replicas(load, self._preset, max_batch_size=self._max_batch_size), {}


def aggregate_load(
    reported: Mapping[str, Mapping[Any, float]], *, replicas: int, requests: float, unassigned: float
) -> AggregateLoad:
    """`reported`: metric -> replica -> value. Each `unassigned` request counts with the recent mean prompt length.
    `requests` includes stats calls, so it is used only until a replica reports."""

    def values(name: str) -> list[float]:
        return [value for value in reported.get(name, {}).values() if value > 0]

    speeds = values("tokens_per_s")
    sizes = values("tokens_per_request")
    size = sum(sizes) / len(sizes) if sizes else 0.0
    return AggregateLoad(
        replicas=replicas,
        requests=unassigned + sum(values("requests")) if "requests" in reported else requests,
        waiting_tokens=sum(values("waiting_tokens")) + unassigned * size,
        tokens_per_s=sum(speeds) / len(speeds) if speeds else 0.0,
        first_token_s=max(values("first_token_s"), default=0.0),
    )


def build_autoscaling_arguments(preset: str, *, min_replicas: int, max_replicas: int) -> dict[str, Any]:
    """Keyword arguments of Ray Serve's `AutoscalingConfig`, except the policy. An endpoint that scales to zero still
    starts with one replica, so that startup errors show at once.

    Raises KeyError for an unknown preset; job validation rejects it earlier.
    """
    chosen = PRESETS[preset]
    return {
        "min_replicas": min_replicas,
        "initial_replicas": max(min_replicas, 1),
        "max_replicas": max_replicas,
        "upscale_delay_s": chosen.upscale_delay_s,
        "downscale_delay_s": chosen.downscale_delay_s,
        "look_back_period_s": chosen.look_back_period_s,
        "metrics_interval_s": METRICS_INTERVAL_S,
    }


def compute_shutdown_timeout_s(answer_timeout_s: float) -> float:
    """Time for a replica to drain its in-flight requests, each of which takes at most `answer_timeout_s`."""
    return answer_timeout_s + SHUTDOWN_MARGIN_S
