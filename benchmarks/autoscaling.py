"""Simulates autoscaling on seeded traces: the share of requests within the target, the share refused, replica-hours.

The policy, the replicas' reports and the gateway's queue are lmray's own, inside Ray Serve's delay logic, on a
simulated clock. A replica prefills one prompt at a time, and decodes at one speed whatever its batch. Refused requests
are not sent again. No cluster is started.
"""

from __future__ import annotations

import argparse
import heapq
import itertools
import json
import math
import os
import random
import subprocess
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from ray.serve import autoscaling_policy
from ray.serve.config import AutoscalingConfig, AutoscalingPolicy

import lmray
from lmray.errors import CapacityError
from lmray.scheduling.autoscaling import PRESETS, TokenPolicy, build_autoscaling_arguments

# An editable install would supply a baseline's missing modules from this clone, so look for the file.
HAS_WAIT_BOUND = (Path(lmray.__file__).parent / "serve/fleet/request_queue.py").exists()
if HAS_WAIT_BOUND:
    from lmray.on_ray.private import customize_cold_start
    from lmray.on_ray.serve.controller import count_cold_start_replicas
    from lmray.serve.fleet import request_queue
    from lmray.serve.replica.load import ReplicaLoad
else:
    from lmray.serve.replica.live import ReplicaLoad

QUEUED_PER_SLOT = 4
DECODE_TOKENS_PER_S = 40.0


@dataclass(frozen=True)
class Trace:
    """Traffic, and the endpoint that gets it."""

    duration_s: int
    load: Callable[[float], float] = lambda time_s: 0.0
    """The rate of Poisson arrivals over time, in replicas that it keeps full."""
    arrivals_s: Callable[[random.Random], list[float]] | None = None
    """The times of all arrivals, in place of `load`."""
    prompt_tokens: int = 200
    completion_tokens: int = 280
    """The mean; lengths are uniform from half of it to one and a half."""
    patience_s: float = 600.0
    """The time after which a client gives up waiting for a replica."""
    preset: str = "balanced"
    min_replicas: int = 1
    max_replicas: int = 8
    start_s: int = 150
    max_batch_size: int = 32
    kv_cache_tokens: int = 400_000
    prefill_tokens_per_s: float = 20_000.0

    @property
    def capacity_per_s(self) -> float:
        """The requests that one replica can serve."""
        prefill_s = self.prompt_tokens / self.prefill_tokens_per_s
        batch_size = min(self.max_batch_size, self.kv_cache_tokens / (self.prompt_tokens + self.completion_tokens))
        return min(1 / prefill_s, batch_size / (prefill_s + self.completion_tokens / DECODE_TOKENS_PER_S))


def burst(time_s: float) -> float:
    return 3.0 if 120 <= time_s < 420 else 0.4


def ramp(time_s: float) -> float:
    return 2 * min(time_s / 240, 1.0) if time_s < 300 else 0.4


def day(time_s: float) -> float:
    """A day's curve in three hours, which makes its slopes eight times as steep."""
    return 0.2 + 3.8 * math.sin(math.pi * time_s / 10_800) ** 2


def draw_sparse(rng: random.Random) -> list[float]:
    return list(itertools.accumulate(rng.uniform(60, 300) for _ in range(18)))


TRACES = {
    "burst": Trace(1200, burst),
    "ramp": Trace(1200, ramp),
    "day": Trace(10_800, day),
    "long prompts": Trace(
        3600, lambda time_s: 0.3, prompt_tokens=12_000, completion_tokens=1800, prefill_tokens_per_s=5000.0
    ),
    "every few minutes": Trace(
        5400, arrivals_s=draw_sparse, patience_s=30.0, preset="cheap", min_replicas=0, start_s=240
    ),
    "from zero": Trace(2000, arrivals_s=lambda rng: [600.0] * 30, min_replicas=0, max_batch_size=8),
    "steady, long outputs": Trace(3600, lambda time_s: 2.0, completion_tokens=2400),
    "ramp, KV cache": Trace(1200, ramp, prompt_tokens=1000, max_batch_size=512, kv_cache_tokens=80_000),
    "burst, embedder": Trace(1200, burst, prompt_tokens=2000, completion_tokens=0, max_batch_size=256),
}


def draw_arrivals(trace: Trace, rng: random.Random) -> Iterator[float]:
    if trace.arrivals_s is not None:
        yield from trace.arrivals_s(rng)
        return

    for second in range(trace.duration_s):
        rate = trace.load(second + 0.5) * trace.capacity_per_s
        offset_s = 0.0
        while rate > 0 and (offset_s := offset_s + rng.expovariate(rate)) < 1:
            yield second + offset_s


@dataclass(eq=False)
class Request:
    arrived_s: float
    completion_tokens: int
    ticket: object = None
    tracking: ExitStack = field(default_factory=ExitStack)
    on_token: Any = None


@dataclass(eq=False)
class Replica:
    load: ReplicaLoad
    reports: deque[dict[str, float]]
    """Those within the look-back period."""
    num_requests: int = 0
    waiting: deque[Request] = field(default_factory=deque)
    is_prefilling: bool = False
    kv_cache_tokens: int = 0


@contextmanager
def drive_ray_serve(get_time: Callable[[], float]) -> Iterator[None]:
    """Gives Ray Serve's delay logic a simulated clock, and lmray's rule for starts from zero."""
    clock = SimpleNamespace(time=get_time)
    count_by_ray = autoscaling_policy._get_cold_start_scale_up_replicas
    with mock.patch.multiple(autoscaling_policy, time=clock, _get_cold_start_scale_up_replicas=count_by_ray):
        if HAS_WAIT_BOUND:
            customize_cold_start(count_cold_start_replicas)
        yield


class Simulation:
    """One gateway and its replicas. The trace begins at 0, a minute after the endpoint's first replica runs."""

    def __init__(self, trace: Trace, seed: int):
        self.trace = trace
        self.counts: Counter[str] = Counter()
        self._rng = random.Random(seed)
        self._now_s = -trace.start_s - 60.0
        self._events: list[tuple[float, int, Callable[..., None], tuple]] = []
        self._order = itertools.count()

        arguments = build_autoscaling_arguments(
            trace.preset, min_replicas=trace.min_replicas, max_replicas=trace.max_replicas
        )
        policy = AutoscalingPolicy(policy_function=TokenPolicy, policy_kwargs={"max_batch_size": trace.max_batch_size})
        self._config = AutoscalingConfig(policy=policy, **arguments)
        self._scaled_up_s: float | None = None
        self._policy = autoscaling_policy._apply_autoscaling_config(TokenPolicy(trace.preset, trace.max_batch_size))
        self._policy_state: dict[str, Any] = {}
        self._target_s = PRESETS[trace.preset].first_token_s
        self._window = int(self._config.look_back_period_s)

        self._ready_s = [self._now_s + trace.start_s]
        """When each starting replica will run."""
        self._running: list[Replica] = []
        self._draining: list[Replica] = []

        self._unassigned: deque[Request] = deque()
        self._unassigned_reports: deque[int] = deque(maxlen=self._window)
        self._max_queued = QUEUED_PER_SLOT * trace.max_batch_size
        self._queue = None
        if HAS_WAIT_BOUND:
            self._max_queued = request_queue.QUEUED_PER_SLOT * trace.max_batch_size * trace.max_replicas
            max_wait_s = request_queue.compute_max_wait_s(self._target_s)
            self._queue = request_queue.RequestQueue(max_wait_s, clock=self._get_time)

    def run(self) -> Counter[str]:
        """Counts `requests`, of them `on_time`, `served` and `refused`, their `wait_s`, `starts` and `replica_s`."""
        self.schedule_trace()
        with drive_ray_serve(self._get_time):
            self.advance(math.inf)
        return self.counts

    def schedule_trace(self) -> None:
        for second in range(int(self._now_s), self.trace.duration_s):
            self._schedule(second, self._control)
        for arrived_s in draw_arrivals(self.trace, self._rng):
            completion_tokens = round(self.trace.completion_tokens * self._rng.uniform(0.5, 1.5))
            self._schedule(arrived_s, self._arrive, Request(arrived_s, completion_tokens))

    def advance(self, until_s: float) -> None:
        """Handles the events up to `until_s`, within `drive_ray_serve`."""
        while self._events and self._events[0][0] <= until_s:
            self._now_s, _, action, arguments = heapq.heappop(self._events)
            action(*arguments)

    def _get_time(self) -> float:
        return self._now_s

    def _schedule(self, time_s: float, action: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._events, (time_s, next(self._order), action, arguments))

    def _arrive(self, request: Request) -> None:
        self.counts["requests"] += 1
        if len(self._unassigned) >= self._max_queued:
            self.counts["refused"] += 1
            return

        if self._queue is not None:
            try:
                request.ticket = self._queue.enter(is_scaling_up=bool(self._ready_s))
            except CapacityError:
                self.counts["refused"] += 1
                return
        self._unassigned.append(request)
        self._assign()

    def _assign(self) -> None:
        """Gives waiting requests to the replicas with the fewest, up to a batch each."""
        while self._unassigned and self._running:
            replica = min(self._running, key=lambda replica: replica.num_requests)
            if replica.num_requests >= self.trace.max_batch_size:
                return

            request = self._unassigned.popleft()
            request.on_token = request.tracking.enter_context(replica.load.track_request(self.trace.prompt_tokens))
            replica.num_requests += 1
            replica.waiting.append(request)
            self._begin_prefill(replica)

    def _begin_prefill(self, replica: Replica) -> None:
        if replica.is_prefilling or not replica.waiting:
            return
        num_tokens = self.trace.prompt_tokens + replica.waiting[0].completion_tokens
        if replica.kv_cache_tokens + num_tokens > self.trace.kv_cache_tokens:
            return

        request = replica.waiting.popleft()
        replica.kv_cache_tokens += num_tokens
        replica.is_prefilling = True
        wait_s = self._now_s - request.arrived_s
        self.counts["served"] += 1
        self.counts["on_time"] += wait_s <= self._target_s
        self.counts["wait_s"] += wait_s

        prefill_s = self.trace.prompt_tokens / self.trace.prefill_tokens_per_s
        self._schedule(self._now_s + prefill_s, self._end_prefill, replica, request)

    def _end_prefill(self, replica: Replica, request: Request) -> None:
        request.on_token()
        if self._queue is not None:
            self._queue.leave(request.ticket, is_served=True)
        self._schedule(self._now_s + request.completion_tokens / DECODE_TOKENS_PER_S, self._finish, replica, request)
        replica.is_prefilling = False
        self._begin_prefill(replica)

    def _finish(self, replica: Replica, request: Request) -> None:
        request.tracking.close()
        replica.num_requests -= 1
        replica.kv_cache_tokens -= self.trace.prompt_tokens + request.completion_tokens
        self._begin_prefill(replica)
        self._assign()

    def _control(self) -> None:
        """One second of Ray Serve's controller."""
        while self._unassigned and self._now_s - self._unassigned[0].arrived_s > self.trace.patience_s:
            request = self._unassigned.popleft()
            if self._queue is not None:
                self._queue.leave(request.ticket, is_served=False)

        self._scale_to(self._decide())
        while self._ready_s and self._ready_s[0] <= self._now_s:
            del self._ready_s[0]
            self._running.append(Replica(ReplicaLoad(self._get_time), deque(maxlen=self._window)))
        if self._queue is not None:
            self._queue.note_replicas(is_running=bool(self._running))
        self._assign()

        self._draining = [replica for replica in self._draining if replica.num_requests]
        if self._now_s >= 0:
            self.counts["replica_s"] += len(self._ready_s) + len(self._running) + len(self._draining)

    def _decide(self) -> int:
        metrics: dict[str, dict[Replica, float]] = {}
        for replica in self._running:
            if HAS_WAIT_BOUND:
                replica.reports.append(replica.load.report(replica.kv_cache_tokens / self.trace.kv_cache_tokens))
            else:
                replica.reports.append(replica.load.report())
            for name in replica.reports[0]:
                mean = sum(report[name] for report in replica.reports) / len(replica.reports)
                metrics.setdefault(name, {})[replica] = mean

        self._unassigned_reports.append(len(self._unassigned))
        num_queued = sum(self._unassigned_reports) / len(self._unassigned_reports)
        context: Any = SimpleNamespace(
            config=self._config,
            policy_state=self._policy_state,
            current_time=self._now_s,
            current_num_replicas=len(self._running),
            target_num_replicas=len(self._running) + len(self._ready_s),
            total_num_requests=num_queued + sum(metrics.get("requests", {}).values()),
            total_queued_requests=num_queued,
            aggregated_metrics=metrics,
            last_scale_up_time=self._scaled_up_s,
        )
        desired, self._policy_state = self._policy(context)
        return min(max(desired, self.trace.min_replicas), self.trace.max_replicas)

    def _add_replica(self) -> None:
        self._ready_s.append(self._now_s + self.trace.start_s)

    def _scale_to(self, target: int) -> None:
        while len(self._running) + len(self._ready_s) < target:
            self._add_replica()
            self._scaled_up_s = self._now_s
            self.counts["starts"] += 1
        while len(self._running) + len(self._ready_s) > target:
            if self._ready_s:  # Ray Serve stops these first
                self._ready_s.pop()
            else:
                self._draining.append(self._running.pop())


def simulate(names: list[str], num_seeds: int) -> dict[str, list[dict[str, float]]]:
    """The counts of each trace, by seed."""
    return {name: [dict(Simulation(TRACES[name], seed).run()) for seed in range(num_seeds)] for name in names}


def simulate_baseline(checkout: Path, names: list[str], num_seeds: int) -> dict[str, list[dict[str, float]]]:
    """`simulate` in a process that imports lmray from `checkout`."""
    command = [sys.executable, __file__, "--json", "--seeds", str(num_seeds), "--traces", *names]
    environment = os.environ | {"PYTHONPATH": str(checkout.resolve())}
    return json.loads(subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout)


def format_row(name: str, policy: str, runs: list[dict[str, float]]) -> str:
    total: Counter[str] = Counter()
    for counts in runs:
        total.update(counts)

    requests = total["requests"]
    num_gave_up = requests - total["served"] - total["refused"]
    hours = [counts["replica_s"] / 3600 for counts in runs]
    cells = [
        name,
        policy,
        f"{total['on_time'] / requests:.1%}",
        f"{total['refused'] / requests:.1%}",
        f"{num_gave_up / requests:.1%}",
        f"{total['wait_s'] / max(1, total['served']):.1f}",
        f"{sum(hours) / len(hours):.2f} ({min(hours):.2f} to {max(hours):.2f})",
    ]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="another clone, to simulate beside this one")
    parser.add_argument("--traces", nargs="+", choices=list(TRACES), default=list(TRACES), metavar="NAME")
    parser.add_argument("--seeds", type=int, default=5, help="runs of each trace")
    parser.add_argument("--json", action="store_true", help="print this clone's counts in place of the table")
    options = parser.parse_args()
    if options.seeds < 1:
        parser.error(f"--seeds is {options.seeds}; it must be at least 1")
    if options.baseline is not None and not (options.baseline / "lmray/scheduling/autoscaling.py").is_file():
        parser.error(f"--baseline: {options.baseline} has no lmray/scheduling/autoscaling.py")

    results = {"current": simulate(options.traces, options.seeds)}
    if options.json:
        print(json.dumps(results["current"]))
        return
    if options.baseline is not None:
        results = {"baseline": simulate_baseline(options.baseline, options.traces, options.seeds), **results}

    print("| trace | policy | within the target | refused | gave up | mean wait, s | replica-hours |")
    print("|---|---|---|---|---|---|---|")
    for name in options.traces:
        for policy, runs in results.items():
            print(format_row(name, policy, runs[name]))


if __name__ == "__main__":
    main()
