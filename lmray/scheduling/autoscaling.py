"""Replica autoscaling policy and its three presets.

`compute_num_replicas` says what the present load needs: it compares requests with batch slots and the KV cache, queued
prompt tokens with prefill throughput, and the wait for a first token with its target (TTFT). `decide_num_replicas` adds
that a replica takes minutes to start. Ray Serve clamps the result to the job's bounds and applies it once it has held
for `upscale_delay_s` or `downscale_delay_s`.

Ray Serve does not call the policy while requests wait and no replica runs; `count_first_replicas` decides then. It
forgets the policy's state in an update and when its controller restarts. It pickles this module by value, so all of
the policy is here.

The presets' short delays come from a measurement of Ray's own policy: it requests the first extra replica 35 s after an
overload begins with its defaults, and after 7 s with no delay and a 2 s look-back. Loading the model comes on top.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, NamedTuple, Protocol

METRICS_INTERVAL_S = 1.0
"""Interval at which replicas and gateways report their load to Ray Serve (its default: 10 s)."""
SHUTDOWN_MARGIN_S = 10.0
"""Shutdown time beyond the longest response: for the replica to learn of its shutdown and flush its output."""
START_TIMEOUT_S = 600.0
"""Time for a replica to be placed and load its model. An engine that starts a server adds its `start_timeout_s`."""
ASSUMED_START_S = 120.0
"""The time that a replica is assumed to need to start, until a start has been measured."""
MIN_START_S = 5.0
"""The shortest plausible start. A replica that appears sooner was only found again by a restarted controller."""
SKIPPED_S = 2.0
"""A pause longer than this between two calls means that Ray Serve skipped the policy, which it normally calls ten times
a second."""
WAKE_WINDOW_S = 10.0
"""Requests that come this soon after a scale-up from zero replicas belong to the same burst."""
BATCHES_PER_FIRST_REPLICA = 2
"""The batches of waiting requests for which one replica is started in a scale-up from zero.

A request that has waited for a start can wait for one batch too.
"""
RATE_WINDOW_S = 20.0
"""The window over which arrivals are compared with completions, and load is averaged for scaling down."""
RAMP_PERIODS = (1 / 15, 2 / 15, 4 / 15)
"""The periods over which the policy looks for a ramp (steadily rising load), as fractions of a replica's start time. A
steep ramp shows in short periods, and a gentle ramp in long periods."""
NUM_RAMP_PERIODS = 4
"""The successive periods over which load must rise to count as a ramp. A single jump spans at most three periods."""
RAMP_DEVIATIONS = 4.0
"""How far load must rise to count as a ramp, in standard deviations of steady Poisson traffic."""
MIN_RISE_SHARE = 0.1
"""The share of a ramp's whole rise that each period must add."""
MAX_LATE_SHARE = 0.05
"""The share of requests that may be expected to miss the target behind a long prompt, after scaling down."""


@dataclass(frozen=True)
class AutoscalingPreset:
    """The settings of an autoscaling preset."""

    load_fraction: float
    """Utilization of the batch or the KV cache at which another replica is requested."""
    first_token_s: float
    """Target time to first token, without the prompt's own prefill."""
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
    """Prompt tokens that wait behind another prompt."""
    tokens_per_s: float = 0.0
    """Prefill throughput of one busy replica; 0 if unknown."""
    first_token_s: float = 0.0
    """Recent TTFT on the slowest replica, without the prompts' own prefill."""
    decoding: float = 0.0
    """Requests that have had their first token."""
    kv_cache_usage: float = 0.0
    """The sum of the replicas' KV cache utilizations; 0 if unknown."""
    finished_per_s: float = 0.0
    """Requests that end per second."""
    tokens_per_request: float = 0.0
    """The recent mean length of a prompt."""


def compute_num_replicas(load: AggregateLoad, preset: AutoscalingPreset, *, max_batch_size: int) -> int:
    """The number of replicas that `load` needs; zero if there is no request."""
    if load.requests <= 0:
        return 0

    # Enough replicas to give every request a place in a batch, and to prefill the waiting prompts within the target.
    by_slots = load.requests / (preset.load_fraction * _compute_batch_size(load, max_batch_size))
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


def _compute_batch_size(load: AggregateLoad, max_batch_size: int) -> float:
    """The concurrent requests that a replica has room for: its slots, or fewer if the KV cache is full before."""
    if load.kv_cache_usage <= 0 or load.decoding < 1:  # an embedder decodes nothing
        return max_batch_size
    return min(max_batch_size, load.decoding / load.kv_cache_usage)


def count_first_replicas(num_waiting: float, max_batch_size: int, *, since_asked_s: float) -> int:
    """Returns how many replicas to start from zero, for the burst of requests that woke the model. Requests that pile
    up later add no replicas, since the queue would be gone by the time those replicas run."""
    if since_asked_s > WAKE_WINDOW_S:
        return 1
    return max(1, math.ceil(num_waiting / (BATCHES_PER_FIRST_REPLICA * max_batch_size)))


@dataclass(frozen=True)
class ScalingSettings:
    """What the policy knows of the job."""

    preset: AutoscalingPreset
    max_batch_size: int
    start_timeout_s: float = START_TIMEOUT_S


class LoadSample(NamedTuple):
    """The load at one time."""

    time_s: float
    replicas: int
    requests: float
    batched: float
    """The requests that the replicas have room for."""
    finished_per_s: float


@dataclass(frozen=True)
class ScalingState:
    """What the policy remembers between two calls."""

    called_s: float
    replicas: int
    """The number of running replicas at the last call."""
    asked_s: tuple[float, ...] = ()
    """For each starting replica, when it was asked for; oldest first."""
    measured_start_s: float | None = None
    """The moving average of the time from asking for a replica until it runs."""
    waited_s: float = -math.inf
    """When a request last waited for the first replica."""
    woke_s: float = -math.inf
    """When the first replica began to run."""
    history: tuple[LoadSample, ...] = ()
    """One sample for each load report since `woke_s`, as far back as the policy looks."""
    ramp_replicas: int = 0
    """The replicas that the last detected ramp will need by the time a new replica has started."""
    ramp_until_s: float = -math.inf

    @property
    def start_s(self) -> float:
        """The time that a new replica is expected to need to start."""
        return self.measured_start_s or ASSUMED_START_S


def decide_num_replicas(
    state: ScalingState, load: AggregateLoad, settings: ScalingSettings, *, target: int, now_s: float
) -> tuple[int, ScalingState]:
    """Decides how many replicas to have, allowing for the time that a replica needs to start.

    Args:
        state: The state that the last call returned.
        load: The present load of all replicas.
        settings: The job's preset and limits.
        target: The number of replicas that run or are starting.
        now_s: The current time.

    Returns:
        The number of replicas, and the state for the next call.
    """
    state = _track_starts(state, load, settings, target=target, now_s=now_s)
    state = _track_load(state, load, settings, now_s=now_s)

    preset = settings.preset
    desired = compute_num_replicas(load, preset, max_batch_size=settings.max_batch_size)
    if desired > target:
        useful = _compute_useful_replicas(state, load, preset, now_s=now_s)
        desired = max(target, math.ceil(min(desired, useful)))
    elif recent := _list_since(state.history, now_s - RATE_WINDOW_S):
        # Use the mean load. Ray Serve scales down only if the replica was not needed at any moment of the delay, and
        # random traffic always has a short peak.
        usual = min(load.requests, max(1.0, _mean([sample.requests for sample in recent])))
        desired = compute_num_replicas(replace(load, requests=usual), preset, max_batch_size=settings.max_batch_size)
        while desired < target and _estimate_late_share(state, load, preset, replicas=desired) > MAX_LATE_SHARE:
            desired += 1

    if load.requests > 0 and now_s <= state.ramp_until_s:
        desired = max(desired, state.ramp_replicas)
    if _keeps_target(state, load, settings, now_s=now_s):
        desired = max(desired, target)
    return desired, state


def _track_starts(
    state: ScalingState, load: AggregateLoad, settings: ScalingSettings, *, target: int, now_s: float
) -> ScalingState:
    """Notes which replicas were asked for since the last call, and measures the start time of new replicas."""
    # Ray Serve sets a new target right after a call. So new replicas date from the last call, even if that call was
    # minutes ago.
    num_asked = target - min(state.replicas, load.replicas) - len(state.asked_s)
    asked_s = state.asked_s + (state.called_s,) * num_asked

    num_started = max(0, load.replicas - state.replicas)
    start_s = state.measured_start_s
    for began_s in asked_s[:num_started]:
        took_s = min(now_s - began_s, settings.start_timeout_s)  # a slower replica waited for capacity
        if took_s >= MIN_START_S:
            start_s = (took_s + (start_s or took_s)) / 2

    if state.replicas == 0 and now_s - state.called_s > SKIPPED_S:
        state = replace(state, waited_s=now_s)
    if state.replicas == 0 and load.replicas > 0:
        state = replace(state, woke_s=now_s, history=())

    still_asked_s = asked_s[num_started:][: max(0, target - load.replicas)]
    return replace(state, called_s=now_s, replicas=load.replicas, asked_s=still_asked_s, measured_start_s=start_s)


def _track_load(state: ScalingState, load: AggregateLoad, settings: ScalingSettings, *, now_s: float) -> ScalingState:
    """Adds `load` to the history if a report is due, and looks for a ramp in it."""
    if load.replicas == 0 or (state.history and now_s - state.history[-1].time_s < METRICS_INTERVAL_S):
        return state

    # A growing queue is no ramp: it grows under any steady overload.
    batch_size = _compute_batch_size(load, settings.max_batch_size)
    batched = min(load.requests, load.replicas * batch_size)
    sample = LoadSample(now_s, load.replicas, load.requests, batched, load.finished_per_s)
    kept_s = max(RATE_WINDOW_S, NUM_RAMP_PERIODS * max(RAMP_PERIODS) * state.start_s)
    history = (*_list_since(state.history, now_s - kept_s), sample)
    state = replace(state, history=history)

    lead_s = state.start_s + settings.preset.upscale_delay_s
    forecast = max(_extrapolate_ramp(history, share * state.start_s, lead_s) for share in RAMP_PERIODS)
    if forecast == 0:
        return state

    # A forecast is uncertain, so it gets no headroom, and does little more than double the replicas. It holds until
    # Ray Serve has acted on it.
    ramp_replicas = min(math.ceil(forecast / batch_size), 2 * load.replicas + 1)
    until_s = now_s + settings.preset.upscale_delay_s + 2 * METRICS_INTERVAL_S
    return replace(state, ramp_replicas=ramp_replicas, ramp_until_s=until_s)


def _extrapolate_ramp(history: tuple[LoadSample, ...], period_s: float, lead_s: float) -> float:
    """Forecasts the number of concurrent requests `lead_s` from now. Returns 0 unless the requests rose in each of the
    last periods, and by more than chance explains."""
    means: list[float] = []
    remaining = history
    for number in range(1, NUM_RAMP_PERIODS + 1):
        period = _list_since(remaining, history[-1].time_s - number * period_s)
        if not period:
            return 0.0
        if number > 1 and all(sample.requests > sample.batched for sample in period):
            return 0.0  # the batches were full, so they have grown with the replicas and not with the traffic
        means.insert(0, _mean([sample.batched for sample in period]))
        remaining = remaining[: -len(period)]

    rise = means[-1] - means[0]
    is_chance = rise < RAMP_DEVIATIONS * math.sqrt(2 * means[0] + 1)  # both ends vary by chance
    is_step = any(later - earlier < MIN_RISE_SHARE * rise for earlier, later in pairwise(means))
    if is_chance or is_step:
        return 0.0

    slope = rise / ((NUM_RAMP_PERIODS - 1) * period_s)
    return means[-1] + slope * (period_s / 2 + lead_s)


def _compute_useful_replicas(
    state: ScalingState, load: AggregateLoad, preset: AutoscalingPreset, *, now_s: float
) -> float:
    """Returns the most replicas that are worth having, or infinity if the replicas' throughput is unknown.

    That many replicas keep up with new requests, and finish the present requests in the time that a replica needs to
    start. Further replicas would find the queue gone when they run.
    """
    if load.replicas == 0:
        return math.inf
    if now_s - state.woke_s < min(RATE_WINDOW_S, state.start_s / 2):
        return load.replicas  # the queue grew during the whole start, and it is too early to tell how fast it drains

    window = _list_since(state.history, now_s - RATE_WINDOW_S)
    finished_per_s = _mean([sample.finished_per_s for sample in window])
    if len(window) < 2 or finished_per_s == 0:
        return math.inf

    growth_per_s = (window[-1].requests - window[0].requests) / (window[-1].time_s - window[0].time_s)
    arrivals_per_s = max(0.0, finished_per_s + growth_per_s)
    # Replicas with room to spare could finish more, in which case this bound is too high and does no harm.
    finished_per_replica_s = finished_per_s / _mean([sample.replicas for sample in window])
    return (arrivals_per_s / preset.load_fraction + load.requests / state.start_s) / finished_per_replica_s


def _estimate_late_share(
    state: ScalingState, load: AggregateLoad, preset: AutoscalingPreset, *, replicas: int
) -> float:
    """Estimates the share of requests that would miss the TTFT target behind a long prompt, given `replicas`.

    The present load does not show that wait while there are enough replicas. The share is 0 if a prefill is shorter
    than the target.
    """
    if replicas == 0 or load.tokens_per_s == 0:
        return 0.0
    prefill_s = load.tokens_per_request / load.tokens_per_s
    if prefill_s <= preset.first_token_s:
        return 0.0

    # The tail of the wait in an M/D/1 queue, approximately.
    utilization = min(1.0, _mean([sample.finished_per_s for sample in state.history]) * prefill_s / replicas)
    return utilization * math.exp(-2 * (1 - utilization) * preset.first_token_s / prefill_s)


def _list_since(history: tuple[LoadSample, ...], time_s: float) -> tuple[LoadSample, ...]:
    return history[bisect_left(history, time_s, key=lambda sample: sample.time_s) :]


def _keeps_target(state: ScalingState, load: AggregateLoad, settings: ScalingSettings, *, now_s: float) -> bool:
    """Whether to keep at least the current target, so that no replica is stopped before it could serve a request.
    Keeping the target restarts Ray Serve's downscale delay."""
    if state.woke_s == now_s:
        return True
    if not state.asked_s:
        return False

    # Clients that gave up will ask again. The timeout ends a start that finds no node, or that Ray Serve gave up.
    if load.replicas == 0:
        return now_s - max(state.asked_s[-1], state.waited_s) < settings.start_timeout_s

    # Further replicas need no protection if the downscale delay outlasts their start. If they take far too long, the
    # cluster is full.
    is_slow = state.start_s >= settings.preset.downscale_delay_s
    return is_slow and load.requests > 0 and now_s - state.asked_s[-1] < 2 * state.start_s


def get_preset(name: str, target_ttft_s: float | None = None) -> AutoscalingPreset:
    """Returns the preset `name`, with `target_ttft_s` as its TTFT target if the job sets that field."""
    preset = PRESETS[name]
    if target_ttft_s is None:
        return preset
    return replace(preset, first_token_s=target_ttft_s)


class AutoscalingContext(Protocol):
    """The members of Ray Serve's `AutoscalingContext` that lmray's policies read."""

    current_time: float
    current_num_replicas: int
    target_num_replicas: int
    total_num_requests: float
    total_queued_requests: float | None
    aggregated_metrics: Mapping[str, Mapping[Hashable, float]] | None
    """The reported values, by metric and then by replica."""
    policy_state: Mapping[str, ScalingState]


class TokenPolicy:
    """`decide_num_replicas` as a Ray Serve policy, over what the replicas' `ReplicaLoad` reports."""

    def __init__(
        self,
        preset: str,
        max_batch_size: int,
        target_ttft_s: float | None = None,
        start_timeout_s: float = START_TIMEOUT_S,
    ):
        self._settings = ScalingSettings(get_preset(preset, target_ttft_s), max_batch_size, start_timeout_s)

    def __call__(self, context: AutoscalingContext) -> tuple[int, dict[str, ScalingState]]:
        """Returns the number of replicas, and the state for the next call."""
        load = aggregate_load(
            context.aggregated_metrics or {},
            replicas=context.current_num_replicas,
            requests=context.total_num_requests,
            unassigned=context.total_queued_requests or 0.0,
        )
        now_s = context.current_time
        state = context.policy_state.get("scaling") or ScalingState(called_s=now_s, replicas=load.replicas)
        target = context.target_num_replicas
        desired, state = decide_num_replicas(state, load, self._settings, target=target, now_s=now_s)
        return desired, {"scaling": state}


def aggregate_load(
    reported: Mapping[str, Mapping[Any, float]], *, replicas: int, requests: float, unassigned: float
) -> AggregateLoad:
    """Combines the replicas' reports into the load of the deployment.

    Args:
        reported: The reported values, as `reported[metric][replica]`.
        replicas: The number of running replicas.
        requests: Ray Serve's count of all requests.
        unassigned: Ray Serve's count of the requests that it has not yet given to a replica.
    """

    def list_positive(metric: str) -> list[float]:
        # A replica that has not measured a metric reports 0, which would pull a mean down.
        return [value for value in reported.get(metric, {}).values() if value > 0]

    # Ray Serve's count includes calls for statistics, so it is used only until a replica reports its own count.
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
        decoding=sum(list_positive("decoding")),
        kv_cache_usage=sum(list_positive("kv_cache_usage")),
        finished_per_s=sum(list_positive("finished_per_s")),
        tokens_per_request=mean_prompt_tokens,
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
