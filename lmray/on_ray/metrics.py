"""Prometheus metrics of runs, sweeps and jobs, through Ray's exporter. A gauge expires soon after its process exits."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, TypeVar
from weakref import WeakSet

import ray
from filelock import BaseFileLock, FileLock
from ray.job_submission import JobDetails
from ray.util import metrics as ray_metrics

from lmray.job_kinds import is_endpoint
from lmray.on_ray.dashboard.cluster_state import Fetch, get_log_folder
from lmray.on_ray.dashboard.gpu_use import GPU_USE_FILE, count_serving_gpus, publish_gpu_use, split_gpus
from lmray.on_ray.jobs.client import connect, query_dashboard
from lmray.on_ray.jobs.submission import list_jobs
from lmray.on_ray.leasing.held_gpus import report_held_gpus
from lmray.on_ray.leasing.lease_board import read_leases
from lmray.store.metrics.names import CLUSTER_METRICS, EXPORTED_TRAIN_METRICS
from lmray.store.metrics.progress import StepProgress, read_total_steps

if TYPE_CHECKING:
    from lmray.job import Job


M = TypeVar("M", bound=ray_metrics.Metric)
POLL_S = 10.0
"""Interval for polling the waiting jobs and the use of the GPUs."""
REFRESH_S = 5.0
"""Interval for refreshing the gauges."""


def to_ascii_label(name: str) -> str:
    """`name` in ASCII, as Ray requires."""
    return name.encode("ascii", "backslashreplace").decode("ascii")


def _make_metric(kind: type[M], name: str, labels: tuple[str, ...]) -> M:
    return kind(name.removesuffix("_total"), CLUSTER_METRICS[name].help, labels)


class RefreshedGauges:
    """Gauges that a thread refreshes while their owner lives: Ray drops a value after 20 s without an update."""

    instances: ClassVar[WeakSet[RefreshedGauges]] = WeakSet()
    _is_refreshing: ClassVar[bool] = False

    def __init__(self, names: Iterable[str], labels: tuple[str, ...]):
        self._gauges = {name: _make_metric(ray_metrics.Gauge, name, labels) for name in names}
        self._last: dict[tuple[str, tuple[tuple[str, str], ...]], float] = {}

    def set(self, name: str, value: float, labels: Mapping[str, str]) -> None:
        self._last[name, tuple(labels.items())] = value
        self._gauges[name].set(value, dict(labels))
        self.instances.add(self)
        if not RefreshedGauges._is_refreshing:
            RefreshedGauges._is_refreshing = True
            threading.Thread(target=_refresh_forever, name="lmray-metrics", daemon=True).start()

    def clear(self) -> None:
        """Lets the values expire."""
        self._last.clear()

    @classmethod
    def refresh_all(cls) -> None:
        for gauges in list(cls.instances):
            for (name, labels), value in list(gauges._last.items()):
                gauges._gauges[name].set(value, dict(labels))


def _refresh_forever() -> None:
    while True:
        time.sleep(REFRESH_S)
        with suppress(RuntimeError):  # another thread is adding one
            RefreshedGauges.refresh_all()


class RunGauges:
    """Gauges of one training run, on rank 0."""

    def __init__(self, folder: Path):
        self._folder = folder
        self._labels = {"run": to_ascii_label(folder.name)}
        self._steps = StepProgress()
        self._names = {name: f"lmray_{name.replace('.', '_')}" for name in EXPORTED_TRAIN_METRICS}
        names = ("lmray_train_step", "lmray_train_steps", "lmray_train_left_seconds")
        self._gauges = RefreshedGauges((*names, *self._names.values()), ("run",))

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        self._steps.total = self._steps.total or read_total_steps(self._folder)
        self._steps.add([{"step": step, "time": time.time(), **metrics}])
        state = self._steps.state()
        self._gauges.set("lmray_train_step", step, self._labels)
        if self._steps.total is not None:
            self._gauges.set("lmray_train_steps", self._steps.total, self._labels)
        if state is not None and state.left_s is not None:
            self._gauges.set("lmray_train_left_seconds", state.left_s, self._labels)
        for name in self._names.keys() & metrics.keys():
            self._gauges.set(self._names[name], metrics[name], self._labels)


class SweepGauges:
    """Gauges of one sweep, in its driver."""

    def __init__(self, run: str):
        self._run = to_ascii_label(run)
        self._states = set[str]()
        self._trials = RefreshedGauges(("lmray_sweep_trials",), ("run", "state"))
        self._best = RefreshedGauges(("lmray_sweep_best",), ("run",))

    def report(self, states: Iterable[str], best: float | None) -> None:
        """The state of each trial, and the best objective so far."""
        counts = Counter(states)
        self._states |= counts.keys()  # a state without trials is reported as 0
        for state in self._states:
            self._trials.set("lmray_sweep_trials", counts[state], {"run": self._run, "state": state})
        if best is not None:
            self._best.set("lmray_sweep_best", best, {"run": self._run})


def find_waiting_jobs(jobs: Iterable[JobDetails]) -> set[tuple[str, str]]:
    """Name and kind of the lmray submissions that have no driver yet."""
    pending = (job.metadata or {} for job in jobs if not job.status.is_terminal() and job.driver_info is None)
    return {(tags["lmray.name"], tags["lmray.kind"]) for tags in pending if {"lmray.name", "lmray.kind"} <= tags.keys()}


class JobGauges:
    """Gauges of jobs by name, kind and state. A running job's driver also reports the waiting jobs, which have none."""

    def __init__(self, poll: Callable[[], Iterable[JobDetails]]):
        self._jobs = RefreshedGauges(("lmray_jobs",), ("run", "kind", "state"))
        self._ended = _make_metric(ray_metrics.Counter, "lmray_jobs_ended_total", ("kind", "state"))
        self._poll = poll
        self._waiting = set[tuple[str, str]]()

    def report_waiting(self) -> None:
        """Errors are ignored; the next poll retries."""
        with suppress(Exception):
            jobs = find_waiting_jobs(self._poll())
            for name, kind in self._waiting | jobs:
                self._set(name, kind, "waiting", is_present=(name, kind) in jobs)
            self._waiting = jobs

    def _set(self, name: str, kind: str, state: str, *, is_present: bool = True) -> None:
        self._jobs.set("lmray_jobs", int(is_present), {"run": to_ascii_label(name), "kind": kind, "state": state})

    @contextmanager
    def track(self, job: Job) -> Iterator[None]:
        """Reports `job` as running within the block, then counts its outcome."""
        self._set(job.name, job.kind, "running")
        state = "failed"
        try:
            yield
            state = "done"
        except KeyboardInterrupt:
            state = "done"
            raise
        finally:
            self._ended.inc(1, {"kind": job.kind, "state": state})


class GpuGauges:
    """Gauges of the cluster's GPUs by use. Of a node's drivers only the one that holds a lock counts them, so the cost
    does not grow with the number of jobs. Ray itself exports the idle GPUs, also while no job runs."""

    def __init__(self, fetch: Fetch):
        self._fetch = fetch
        self._gauges = RefreshedGauges(("lmray_gpus",), ("use",))
        self._folder: Path | None = None
        self._file_lock: BaseFileLock | None = None
        self._mutex = threading.Lock()
        """Keeps `close` waiting during a call to Ray, since the driver disconnects afterwards."""
        self._is_closed = False

    def report(self) -> None:
        """After an error there are no counts, rather than old ones; the next poll retries."""
        try:
            with self._mutex:
                folder = self._take_turn()
            if folder is not None:
                serving = count_serving_gpus(self._fetch)  # a slow dashboard must not delay the job's end
                with self._mutex:
                    if not self._is_closed:
                        self._publish(serving, folder)
        except Exception:  # also if another driver holds the lock
            with self._mutex:
                self._withdraw()

    def close(self) -> None:
        with self._mutex:
            self._is_closed = True
            self._withdraw()

    def _take_turn(self) -> Path | None:
        """Ray's log folder, once this driver holds the lock in it. None if there is nothing to count."""
        if self._is_closed or not ray.is_initialized() or not ray.cluster_resources().get("GPU"):
            self._withdraw()
            return None

        self._folder = self._folder or _find_log_folder()
        if self._file_lock is None:
            lock = FileLock(self._folder / f"{GPU_USE_FILE}.lock", thread_local=False)
            lock.acquire(blocking=False)
            self._file_lock = lock
        return self._folder

    def _publish(self, serving: float, folder: Path) -> None:
        total = ray.cluster_resources().get("GPU", 0.0)
        used = total - ray.available_resources().get("GPU", 0.0)
        borrowed = sum(lease.gpus for lease in read_leases() if lease.kind != "job")
        use = split_gpus(total=total, used=max(0.0, used), serving=serving, borrowed=borrowed)

        for name, count in (("serving", use.serving), ("training", use.training), ("borrowed", use.borrowed or 0.0)):
            self._gauges.set("lmray_gpus", count, {"use": name})
        publish_gpu_use(use, folder)

    def _withdraw(self) -> None:
        self._gauges.clear()
        if self._file_lock is not None:
            with suppress(OSError):
                Path(self._file_lock.lock_file).with_name(GPU_USE_FILE).unlink()
            self._file_lock.release()
            self._file_lock = None


def _find_log_folder() -> Path:
    """Ray's log folder on this driver's node."""
    node_id = ray.get_runtime_context().get_node_id()
    node = next(node for node in ray.nodes() if node["NodeID"] == node_id)
    return get_log_folder(node)


@contextmanager
def export_job_metrics(job: Job) -> Iterator[None]:
    """Exports metrics for this driver's job, the waiting jobs and the cluster's GPUs within the block. Also
    keeps the job's own GPUs in its record."""
    address = ray.get_runtime_context().gcs_address  # Ray's variables may say `auto`, or name another cluster
    gauges = JobGauges(lambda: list_jobs(address))
    gpus = GpuGauges(lambda path: query_dashboard(connect(address), path))
    done = threading.Event()

    def poll() -> None:
        while not done.wait(POLL_S):
            gauges.report_waiting()
            gpus.report()

    threading.Thread(target=poll, name="lmray-jobs", daemon=True).start()
    try:
        with gauges.track(job), report_held_gpus(job.name if is_endpoint(job.kind) else None):
            yield
    finally:
        done.set()
        gpus.close()
