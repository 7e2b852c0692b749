"""What runs, sweeps and jobs on a cluster tell Prometheus, through the exporter that Ray has on every node.

Labels are the run's name, a job's kind and states. Ray forgets a gauge soon after its process has ended, so what is
shown is what goes on.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar
from weakref import WeakSet

from ray.job_submission import JobDetails
from ray.util import metrics as ray_metrics

from lmray.metrics.names import CLUSTER, TOLD
from lmray.metrics.progress import Steps, steps_of
from lmray.on_ray.jobs.submission import list_jobs

LOOK_S, AGAIN_S = 10.0, 5.0
"""How often a driver looks for jobs that wait, and what is told is said again."""


def label(name: str) -> str:
    """`name` as Ray takes it: in ASCII."""
    return name.encode("ascii", "backslashreplace").decode("ascii")


def _made(kind: Any, name: str, labels: tuple[str, ...]) -> Any:
    """A metric of the list."""
    return kind(name.removesuffix("_total"), CLUSTER[name].help, labels)


class Gauges:
    """Values that stay: Ray forgets one that is not said again within 20 s, so a thread says all of them while there is
    an owner."""

    living: ClassVar[WeakSet[Gauges]] = WeakSet()
    _begun: ClassVar[bool] = False

    def __init__(self, names: Iterable[str], labels: tuple[str, ...]):
        self._made = {name: _made(ray_metrics.Gauge, name, labels) for name in names}
        self._last: dict[tuple[str, tuple[tuple[str, str], ...]], float] = {}

    def set(self, name: str, value: float, labels: Mapping[str, str]) -> None:
        self._last[name, tuple(labels.items())] = value
        self._made[name].set(value, dict(labels))
        self.living.add(self)
        if not Gauges._begun:
            Gauges._begun = True
            threading.Thread(target=_repeat, name="lmray-metrics", daemon=True).start()

    @classmethod
    def say_all_again(cls) -> None:
        """Everything with its last value."""
        for one in list(cls.living):
            for (name, labels), value in list(one._last.items()):
                one._made[name].set(value, dict(labels))


def _repeat() -> None:
    while True:
        time.sleep(AGAIN_S)
        with suppress(RuntimeError):  # another thread adds one in this moment
            Gauges.say_all_again()


class RunGauges:
    """Tells of one training run, on the rank that reports."""

    def __init__(self, folder: Path):
        """`folder`: the run's, which has its name."""
        self._folder, self._labels, self._steps = folder, {"run": label(folder.name)}, Steps()
        self._names = {name: f"lmray_{name.replace('.', '_')}" for name in TOLD}
        own = ("lmray_train_step", "lmray_train_steps", "lmray_train_left_seconds")
        self._gauges = Gauges((*own, *self._names.values()), ("run",))

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        self._steps.total = self._steps.total or steps_of(self._folder)
        self._steps.add([{"step": step, "time": time.time(), **metrics}])
        standing = self._steps.standing()
        self._gauges.set("lmray_train_step", step, self._labels)
        if self._steps.total is not None:
            self._gauges.set("lmray_train_steps", self._steps.total, self._labels)
        if standing is not None and standing.left_s is not None:
            self._gauges.set("lmray_train_left_seconds", standing.left_s, self._labels)
        for name in self._names.keys() & metrics.keys():
            self._gauges.set(self._names[name], metrics[name], self._labels)


class SweepGauges:
    """Tells of one sweep, in its driver."""

    def __init__(self, run: str):
        self._run, self._states = label(run), set[str]()
        self._trials = Gauges(("lmray_sweep_trials",), ("run", "state"))
        self._best = Gauges(("lmray_sweep_best",), ("run",))

    def report(self, states: Iterable[str], best: float | None) -> None:
        """The state of each trial, and the best objective so far."""
        counts = Counter(states)
        self._states |= counts.keys()  # one that no trial is in any more is told as 0
        for state in self._states:
            self._trials.set("lmray_sweep_trials", counts[state], {"run": self._run, "state": state})
        if best is not None:
            self._best.set("lmray_sweep_best", best, {"run": self._run})


def waiting(jobs: Iterable[JobDetails]) -> set[tuple[str, str]]:
    """Name and kind of those of lmray's submissions that have no driver yet."""
    there = (one.metadata or {} for one in jobs if not one.status.is_terminal() and one.driver_info is None)
    return {(told["lmray.name"], told["lmray.kind"]) for told in there if {"lmray.name", "lmray.kind"} <= told.keys()}


class JobGauges:
    """Tells of jobs by name, kind and state, in the driver of one of them: those that wait have none that could."""

    def __init__(self, look: Callable[[], Iterable[JobDetails]]):
        """`look` gives the cluster's submissions."""
        self._jobs = Gauges(("lmray_jobs",), ("run", "kind", "state"))
        self._ended = _made(ray_metrics.Counter, "lmray_jobs_ended_total", ("kind", "state"))
        self._look, self._waiting = look, set[tuple[str, str]]()

    def tell_waiting(self) -> None:
        """A cluster that does not say is asked again."""
        with suppress(Exception):
            found = waiting(self._look())
            for name, kind in self._waiting | found:
                self._tell(name, kind, "waiting", is_there=(name, kind) in found)
            self._waiting = found

    def _tell(self, name: str, kind: str, state: str, *, is_there: bool = True) -> None:
        self._jobs.set("lmray_jobs", int(is_there), {"run": label(name), "kind": kind, "state": state})

    @contextmanager
    def driven(self, job: Any) -> Iterator[None]:
        """The job of this process runs within the block."""
        self._tell(job.name, job.kind, "running")
        state = "failed"
        try:
            yield
            state = "done"
        except KeyboardInterrupt:
            state = "done"
            raise
        finally:
            self._ended.inc(1, {"kind": job.kind, "state": state})


@contextmanager
def told(job: Any) -> Iterator[None]:
    """Tells of the job that this process drives on a cluster, and of those that wait, for the length of the block."""
    gauges, ends = JobGauges(list_jobs), threading.Event()

    def look() -> None:
        while not ends.wait(LOOK_S):
            gauges.tell_waiting()

    threading.Thread(target=look, name="lmray-jobs", daemon=True).start()
    try:
        with gauges.driven(job):
            yield
    finally:
        ends.set()
