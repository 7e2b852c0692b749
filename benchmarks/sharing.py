"""Simulates a day of two endpoints and a backlog of jobs on 16 GPUs, and times one decision on 1,000 GPUs.

The allocation and the endpoints' autoscaling (see `autoscaling.py`) are lmray's own functions.
Ray is a model: it gives free GPUs to waiting replicas first, and packs workers. The times below are assumptions for a
model of 8B parameters with LoRA. No cluster is started.
"""

from __future__ import annotations

import argparse
import itertools
import math
import random
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from autoscaling import Simulation, Trace, drive_ray_serve

from lmray.config.search import SearchConfig
from lmray.job import SweepJob, TrainJob, load
from lmray.new.sweep import scaffold_sweep
from lmray.new.train import scaffold_train_job
from lmray.scheduling.admission import QueuedJob, QueueState, find_turn
from lmray.scheduling.allocation import allocate
from lmray.scheduling.endpoints import NODE_ID_LABEL, Endpoint, Replica
from lmray.scheduling.preemption import Lease, PendingClaim, PendingReplica, PendingWorkers, Rank, Usage
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder

REPLICA_START_S = 150
DRIVER_START_S = 40
"""From a job's admission until it asks for its workers."""
LOAD_S = 60
"""From getting GPUs to the first step, for a job and for each trial."""
SAVE_S = 20
"""From the decision to preempt until the GPUs are free."""
POLL_S = 5

CORES_PER_GPU = 8
ONE_GPU = ResourceRequest(1, 1, CORES_PER_GPU, 1)
NUM_WAITING = 6
"""The backlog never runs out: a job is submitted whenever fewer wait."""
NUM_TRIALS = 16
MAX_AUTO_TRIALS = SearchConfig(name="staged", num_trials=NUM_TRIALS).useful_concurrency
BURST_S = 300


@dataclass(frozen=True)
class Arm:
    """A way to share the cluster."""

    is_split: bool = False
    """Whether the endpoints have one node, which holds their peak, and the jobs have the other node."""
    is_always_on: bool = False
    """Whether the replicas for the peak run all day."""
    borrows: bool = False
    """Whether sweeps have `max_concurrent_trials: auto`, and admission counts all replicas. If not, a sweep runs two
    trials at a time."""
    is_preemptible: bool = False


ARMS = {
    "fixed split, all replicas always on": Arm(is_split=True, is_always_on=True),
    "fixed split, autoscaled": Arm(is_split=True),
    "shared, nothing gives way": Arm(),
    "shared, borrowed trials give way": Arm(borrows=True),
}
GENERATED = "shared, the generated files"


def read_generated_arm() -> Arm:
    """Generates a training job and its sweep for a tiny model, and reads from their files what they lend."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        rows = write_jsonl(folder / "rows.jsonl", tiny_rows())
        model = tiny_model_folder(folder / "model")
        (folder / "job.yaml").write_text(scaffold_train_job([str(rows)], model=str(model), name="job").text)
        job = load(folder / "job.yaml")
        assert isinstance(job, TrainJob)

        scaffold = scaffold_sweep(job, "job.yaml", name=None, prune=False, budget=None, time=lambda job: 1200.0)
        (folder / "sweep.yaml").write_text(scaffold.text)
        sweep = load(folder / "sweep.yaml")
        assert isinstance(sweep, SweepJob)

    is_preemptible = job.request_resources().is_preemptible and sweep.request_resources().is_preemptible
    return Arm(borrows=sweep.max_concurrent_trials == "auto", is_preemptible=is_preemptible)


def draw_traces(day_s: int, rng: random.Random) -> dict[str, Trace]:
    """A chat endpoint that is busy all day, and a tool that sleeps at night. Each has three bursts."""

    def add_bursts(curve: Callable[[float], float], height: float) -> Callable[[float], float]:
        starts_s = [rng.uniform(0.1, 0.9) * day_s for _ in range(3)]
        return lambda time_s: curve(time_s / day_s) + height * any(0 <= time_s - one < BURST_S for one in starts_s)

    chat = add_bursts(lambda phase: 0.2 + 2.5 * math.sin(math.pi * phase) ** 2, height=1.5)
    tool = add_bursts(lambda phase: 1.3 * max(0.0, -math.cos(2 * math.pi * phase)), height=1.0)
    common = Trace(day_s, start_s=REPLICA_START_S, completion_tokens=560)
    return {
        "chat": replace(common, load=chat, max_replicas=5),
        "tool": replace(common, load=tool, min_replicas=0, max_replicas=3),
    }


@dataclass(eq=False)
class Run:
    """A training job's only run, or a trial."""

    id: str
    left_s: float
    node_ids: list[str] = field(default_factory=list)
    """The node of each GPU that the run holds."""
    started_s: float = 0.0
    was_preempted: bool = False
    preempted_by: str = ""
    saved_s: float = math.inf


@dataclass(eq=False)
class Job:
    queued: QueuedJob
    gpus_per_run: int
    runs: list[Run]
    """The unfinished runs."""
    max_running: int = 1
    driver_ready_s: float = math.inf
    is_leaving: bool = False
    is_withheld: bool = False

    def list_running(self) -> list[Run]:
        return [run for run in self.runs if run.node_ids]


def draw_jobs(arm: Arm, rng: random.Random) -> Iterator[Job]:
    """A third are sweeps, whose trials take 5 to 30 minutes. The others train 20 to 90 minutes on 1 to 8 GPUs."""
    for number in itertools.count():
        if rng.random() < 1 / 3:
            gpus = 1
            durations_s = [rng.uniform(300, 1800) for _ in range(NUM_TRIALS)]
            max_running = 1 if arm.borrows else 2
        else:
            gpus = rng.choice([1, 1, 2, 2, 4, 8])
            durations_s = [rng.uniform(1200, 5400)]
            max_running = 1
        request = replace(ONE_GPU, workers=gpus, max_workers=gpus * max_running, is_preemptible=arm.is_preemptible)
        runs = [Run(f"{number}/{index}", duration_s) for index, duration_s in enumerate(durations_s)]
        yield Job(QueuedJob(str(number), request), gpus, runs, max_running)


class Nodes:
    """Nodes of eight GPUs, and how many GPUs of each node are free."""

    def __init__(self, count: int):
        self.free = {str(number): 8 for number in range(count)}
        self.cluster = Cluster(tuple(self.describe_free().values()))

    def describe_free(self) -> dict[str, NodeSpec]:
        return {id: NodeSpec(gpus * CORES_PER_GPU, gpus, labels={NODE_ID_LABEL: id}) for id, gpus in self.free.items()}

    def take(self, count: int) -> list[str]:
        """The node of each of `count` GPUs; empty if fewer are free."""
        if sum(self.free.values()) < count:
            return []
        by_fit = sorted(self.free, key=lambda id: (self.free[id] < count, self.free[id]))
        node_ids = [id for id in by_fit for _ in range(self.free[id])][:count]
        for id in node_ids:
            self.free[id] -= 1
        return node_ids

    def release(self, node_ids: list[str]) -> None:
        for id in node_ids:
            self.free[id] += 1


class SharedEndpoint(Simulation):
    """An endpoint whose replicas start only once they have a GPU."""

    def __init__(self, trace: Trace, seed: int, nodes: Nodes):
        super().__init__(trace, seed)
        self._nodes = nodes
        self.node_ids = nodes.take(1)
        self.schedule_trace()

    @property
    def num_pending(self) -> int:
        return self._ready_s.count(math.inf)

    @property
    def num_serving(self) -> int:
        return len(self._running) + len(self._draining)

    def _add_replica(self) -> None:
        self._ready_s.append(math.inf)

    def place_replicas(self) -> None:
        """Releases the GPUs of stopped replicas, and gives free GPUs to waiting replicas."""
        num_placed = self.num_serving + len(self._ready_s) - self.num_pending
        self._nodes.release(self.node_ids[num_placed:])
        del self.node_ids[num_placed:]

        while self.num_pending and (node_ids := self._nodes.take(1)):
            self.node_ids += node_ids
            self._ready_s[self._ready_s.index(math.inf)] = self._now_s + self.trace.start_s

    def describe(self, name: str, *, with_extra: bool) -> Endpoint:
        replicas = [Replica(ONE_GPU, id) for id in self.node_ids] + [Replica(ONE_GPU)] * self.num_pending
        minimum = self.trace.min_replicas
        extra = replicas[minimum:] if with_extra else ()
        return Endpoint(name, tuple(replicas[:minimum]), ONE_GPU, tuple(extra))

    def list_pending(self, name: str) -> list[PendingReplica]:
        """Both endpoints together fit into the cluster, so no replica has to give way to another."""
        pending = []
        for index in range(len(self.node_ids), len(self.node_ids) + self.num_pending):
            rank = Rank.FURTHER if index else Rank.FIRST
            if index < self.trace.min_replicas:
                rank = Rank.MINIMUM
            pending.append(PendingReplica(name, ONE_GPU, 0.0, rank, name=str(index)))
        return pending


def list_leases(jobs: list[Job]) -> list[Lease]:
    leases = []
    for job in jobs:
        is_preemptible = job.queued.request is not None and job.queued.request.is_preemptible
        oldest_first = sorted(job.list_running(), key=lambda run: (bool(run.preempted_by), run.started_s))
        for index, run in enumerate(oldest_first):
            kind = "trial" if index or run.preempted_by else "job"
            if kind == "trial" or is_preemptible:
                workers = tuple(Replica(ONE_GPU, id) for id in run.node_ids)
                leases.append(Lease(run.id, job.queued.id, kind, workers, 0, run.started_s, LOAD_S, run.preempted_by))
    return leases


class Day:
    """One arm on one seed. All arms get the same requests, and the same jobs in the same order."""

    def __init__(self, arm: Arm, day_s: int, seed: int):
        self.counts: Counter[str] = Counter()
        self._arm = arm
        self._day_s = day_s
        self._now_s = 0
        self._nodes = Nodes(1 if arm.is_split else 2)
        self._jobs: list[Job] = []

        rng = random.Random(seed)
        serving_nodes = Nodes(1) if arm.is_split else self._nodes
        self._endpoints: dict[str, SharedEndpoint] = {}
        for name, trace in draw_traces(day_s, rng).items():
            if arm.is_always_on:
                trace = replace(trace, min_replicas=trace.max_replicas)
            self._endpoints[name] = SharedEndpoint(trace, rng.getrandbits(32), serving_nodes)
        self._backlog = draw_jobs(arm, rng)

    def run(self) -> Counter[str]:
        """Counts GPU-seconds that are `held`, `serving`, `training` and `lost` to `preemptions`, and the requests."""
        with drive_ray_serve(lambda: self._now_s):
            for second in range(-REPLICA_START_S - 60, self._day_s):
                self._now_s = second
                for endpoint in self._endpoints.values():
                    endpoint.advance(self._now_s)
                    endpoint.place_replicas()
                if self._now_s >= 0:
                    self._run_second()

        for endpoint in self._endpoints.values():
            self.counts.update(endpoint.counts)
        return self.counts

    def _run_second(self) -> None:
        self.counts["serving"] += sum(endpoint.num_serving for endpoint in self._endpoints.values())
        self.counts["held"] += sum(len(endpoint.node_ids) for endpoint in self._endpoints.values())
        self.counts["held"] += sum(len(run.node_ids) for job in self._jobs for run in job.runs)
        if self._now_s % POLL_S == 0:
            self._allocate()

        started = [job for job in self._jobs if job.driver_ready_s <= self._now_s]
        for job in started:
            self._start_runs(job)
        for job in started:
            self._train(job)

    def _read_state(self) -> QueueState:
        deployed = []
        if not self._arm.is_split:
            deployed = [one.describe(name, with_extra=self._arm.borrows) for name, one in self._endpoints.items()]
        return QueueState(tuple(job.queued for job in self._jobs), self._nodes.cluster, tuple(deployed))

    def _read_usage(self) -> Usage:
        pending: list[PendingClaim] = []
        for name, endpoint in self._endpoints.items():
            pending += endpoint.list_pending(name)
        for job in self._jobs:
            if job.driver_ready_s < self._now_s and not job.list_running():
                request = replace(ONE_GPU, workers=job.gpus_per_run, max_workers=job.gpus_per_run)
                pending.append(PendingWorkers(job.queued.id, request, job.driver_ready_s))
        return Usage(pending, list_leases(self._jobs), self._nodes.describe_free(), self._now_s)

    def _allocate(self) -> None:
        while sum(not job.queued.has_started for job in self._jobs) < NUM_WAITING:
            self._jobs.append(next(self._backlog))

        usage = self._read_usage() if self._arm.borrows else None
        wanted = {job.queued.id: min(len(job.runs), MAX_AUTO_TRIALS) - 1 for job in self._jobs}
        allocation = allocate(self._read_state(), usage, wanted)

        jobs = {job.queued.id: job for job in self._jobs}
        for id, job in jobs.items():
            if id in allocation.waits and allocation.waits[id] is None:
                job.queued = replace(job.queued, has_started=True, passed=allocation.passes.get(id, frozenset()))
                job.driver_ready_s = self._now_s + DRIVER_START_S
            if self._arm.borrows:
                job.max_running = 1 + allocation.trials[id]
            job.is_withheld = any(claim.owner == id for claim in allocation.withheld)
            job.is_leaving = job.is_leaving or id in allocation.requeued

        for one in allocation.preemptions:
            self.counts["preemptions"] += 1
            job = jobs[one.lease.job_id]
            job.is_leaving = job.is_leaving or one.lease.kind == "job"
            for run in job.list_running():
                if not run.preempted_by and (job.is_leaving or run.id == one.lease.id):
                    run.preempted_by = one.endpoint
                    run.saved_s = self._now_s + SAVE_S

    def _start_runs(self, job: Job) -> None:
        num_allowed = job.max_running - len(job.list_running())
        if job.is_leaving or job.is_withheld or num_allowed <= 0:
            return
        for run in [run for run in job.runs if not run.node_ids][:num_allowed]:
            run.node_ids = self._nodes.take(job.gpus_per_run)
            run.started_s = self._now_s

    def _train(self, job: Job) -> None:
        """One second of the job's runs."""
        for run in job.list_running():
            is_loading = self._now_s < run.started_s + LOAD_S
            if run.preempted_by or (is_loading and run.was_preempted):
                self.counts["lost"] += job.gpus_per_run
            elif not is_loading:
                self.counts["training"] += job.gpus_per_run
                run.left_s -= 1

            if run.left_s <= 0:
                self._nodes.release(run.node_ids)
                job.runs.remove(run)
                self._start_runs(job)  # Ray Tune gives the trial's actor to the next trial
            elif run.saved_s <= self._now_s:
                self._nodes.release(run.node_ids)
                job.runs[job.runs.index(run)] = Run(run.id, run.left_s, was_preempted=True)

        if not job.runs:
            self._jobs.remove(job)
        elif job.is_leaving and not job.list_running():
            is_at_front = job.queued.was_preempted or not job.queued.passed
            job.queued = replace(job.queued, has_started=False, was_preempted=is_at_front, passed=frozenset())
            job.driver_ready_s = math.inf
            job.is_leaving = False


def format_row(name: str, arm: Arm, days: list[Counter[str]], day_s: int) -> str:
    def summarize(measure: Callable[[Counter[str]], float]) -> str:
        values = [measure(day) for day in days]
        return f"{statistics.mean(values):.1f} ({min(values):.1f} to {max(values):.1f})"

    useful = summarize(lambda day: 100 * (day["training"] + day["serving"]) / (16 * day_s))
    cells = [
        name,
        "" if arm.is_always_on else useful,  # its replicas run whether or not the load needs them
        summarize(lambda day: 100 - 100 * day["held"] / (16 * day_s)),
        summarize(lambda day: day["training"] / 3600),
        summarize(lambda day: 100 * day["on_time"] / day["requests"]),
        summarize(lambda day: 100 * day["lost"] / (day["lost"] + day["training"])),
    ]
    return f"| {' | '.join(cells)} |"


def time_decisions(num_nodes: int = 125, num_jobs: int = 5000) -> dict[str, float]:
    """The median CPU seconds of each decision on a full cluster, of which sweeps have borrowed about a fifth."""
    nodes = Nodes(num_nodes)
    jobs = list(itertools.islice(draw_jobs(Arm(borrows=True, is_preemptible=True), random.Random(0)), num_jobs))
    started = []
    for job in jobs:
        if sum(nodes.free.values()) < num_nodes * 8 / 5:
            break
        job.runs[0].node_ids = nodes.take(job.gpus_per_run)
        job.queued = replace(job.queued, has_started=True)
        started.append(job)
    for job in started:
        for run in job.runs[1:MAX_AUTO_TRIALS]:
            run.node_ids = nodes.take(1)

    state = QueueState(tuple(job.queued for job in jobs), nodes.cluster)
    wanted = {job.queued.id: MAX_AUTO_TRIALS - 1 for job in started if len(job.runs) > 1}
    pending = [PendingReplica("chat", ResourceRequest(1, 1, CORES_PER_GPU, 4), 0.0)] * 4
    usage = Usage(pending, list_leases(started), nodes.describe_free(), now_s=1e4)
    decisions = {
        "admit the first waiting job": lambda: find_turn(jobs[len(started)].queued, state),
        "place the last job in line": lambda: find_turn(jobs[-1].queued, state),
        "share the idle GPUs among sweeps": lambda: allocate(state, wanted_trials=wanted),
        "preempt for four replicas of 4 GPUs": lambda: allocate(state, usage),
    }

    def measure(decide: Callable[[], object]) -> float:
        before_s = time.process_time()
        decide()
        return time.process_time() - before_s

    return {name: statistics.median(measure(decide) for _ in range(3)) for name, decide in decisions.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=4, help="days of each arm")
    parser.add_argument("--hours", type=int, default=6, help="the hours into which a day's curve is compressed")
    options = parser.parse_args()
    if options.seeds < 1 or options.hours < 1:
        parser.error(f"--seeds is {options.seeds} and --hours is {options.hours}; both must be at least 1")

    day_s = options.hours * 3600
    print("| arm | useful, % | idle, % | GPU-hours of training | requests within the target, % | work lost, % |")
    print("|---|---|---|---|---|---|")
    for name, arm in (ARMS | {GENERATED: read_generated_arm()}).items():
        days = [Day(arm, day_s, seed).run() for seed in range(options.seeds)]
        print(format_row(name, arm, days, day_s), flush=True)

    print("\n| decision, with 1,000 GPUs and 5,000 jobs | CPU seconds |")
    print("|---|---|")
    for name, seconds in time_decisions().items():
        print(f"| {name} | {seconds:.2f} |")


if __name__ == "__main__":
    main()
