"""Replica autoscaling policy and its three presets.

The policy compares queued prompt tokens with prefill throughput, requests with batch slots, and time to first token
(TTFT) with its target. Ray Serve clamps the result to the job's bounds and applies it once it has held for
`upscale_delay_s` or `downscale_delay_s`.

The presets' short delays come from a measurement of Ray's own policy: it requests the first extra replica 35 s after an
overload begins with its defaults, and after 7 s with no delay and a 2 s look-back. Loading the model comes on top.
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
    """Target time to first token."""
    upscale_delay_s: float
    downscale_delay_s: float
    look_back_period_s: float
    """The window over which Ray Serve averages the replicas' reports."""


PRESETS = {
    "cheap": AutoscalingPreset(
        load_fraction=1.0, first_token_s=10.0, upscale_delay_s=30.0, downscale_delay_s=120.0, look_back_period_s=30.0
    ),
    "balanced": AutoscalingPreset(
        load_fraction=0.75, first_token_s=2.0, upscale_delay_s=5.0, downscale_delay_s=300.0, look_back_period_s=5.0
    ),
    "fast": AutoscalingPreset(
        load_fraction=0.5, first_token_s=0.5, upscale_delay_s=0.0, downscale_delay_s=600.0, look_back_period_s=2.0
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
    """The number of replicas that `load` needs; zero if there is no request."""
    if load.requests <= 0:
        return 0

    # Enough replicas to give every request a batch slot, and to prefill the waiting prompts within the target TTFT.
    by_slots = load.requests / (preset.load_fraction * max_batch_size)
    by_tokens = 0.0
    if load.tokens_per_s > 0:
        by_tokens = load.waiting_tokens / (load.tokens_per_s * preset.first_token_s)
    desired = max(1, math.ceil(by_slots), math.ceil(by_tokens))

    # A measured TTFT above the target overrules these estimates, but only while prompts wait: otherwise another
    # replica would have nothing to take over.
    if load.first_token_s > preset.first_token_s and load.waiting_tokens > 0:
        desired = max(desired, load.replicas + 1)

    # A prompt is not split over replicas, so more replicas than requests would idle.
    return min(desired, math.ceil(load.requests))


class TokenPolicy:
    """`compute_num_replicas` as a Ray Serve policy. Replicas report `requests`, `waiting_tokens`, `tokens_per_s`,
    `tokens_per_request` and `first_token_s`."""

    def __init__(self, preset: str, max_batch_size: int):
        self._preset = PRESETS[preset]
        self._max_batch_size = max_batch_size

    def __call__(self, context: Any) -> tuple[int, dict[str, Any]]:
        """Takes Ray Serve's `AutoscalingContext`. Returns the number of replicas, and the state for the next call,
        which is empty."""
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
    """Combines the replicas' reports, `reported[metric][replica]`, into the load of the deployment. `requests` is Ray
    Serve's count of all requests, and `unassigned` of those that it has not yet given to a replica."""

    def list_positive(metric: str) -> list[float]:
        # A replica that has not measured a metric reports 0, which would pull a mean down.
        return [value for value in reported.get(metric, {}).values() if value > 0]

    # Ray Serve's count includes calls for statistics, so it serves only until a replica reports its own.
    if "requests" in reported:
        requests = unassigned + sum(list_positive("requests"))

    # No replica has seen the prompts of unassigned requests, so each counts with the recent mean length.
    mean_prompt_tokens = _mean(list_positive("tokens_per_request"))
    waiting_tokens = sum(list_positive("waiting_tokens")) + unassigned * mean_prompt_tokens

    return AggregateLoad(
        replicas=replicas,
        requests=requests,
        waiting_tokens=waiting_tokens,
        tokens_per_s=_mean(list_positive("tokens_per_s")),
        first_token_s=max(list_positive("first_token_s"), default=0.0),
    )


def _mean(values: list[float]) -> float:
    return sum(values) / len(values) if values else 0.0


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
