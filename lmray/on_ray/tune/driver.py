"""Runs a sweep on Ray Tune: validates it, connects to Ray, and gives `lmray.sweep.program` its engine."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Any

import ray
from ray import tune

from lmray.context import Result
from lmray.job import EvaluateJob, Resources, SweepJob
from lmray.on_ray.cluster import check_resources, connected, joins, read_cluster
from lmray.on_ray.driver_log import heard
from lmray.on_ray.metrics import SweepGauges
from lmray.on_ray.placement import to_options
from lmray.on_ray.reservation import report_waiting, reserve
from lmray.on_ray.resources import cluster_machines
from lmray.on_ray.tune import tuner
from lmray.on_ray.tune.searchers import check_searcher, make_proposer
from lmray.on_ray.tune.trainable import Program, SweepTrial, needs_ray_train
from lmray.on_ray.workdir import in_folder
from lmray.programs import placed_here, run
from lmray.resources.hardware import Machine, this_machine
from lmray.runs.storage import run_home
from lmray.scheduling.queue import Needs, to_needs
from lmray.storage.files import check_writable
from lmray.storage.retry import Patience
from lmray.storage.store import open_store
from lmray.sweep.jobs import check_sweep, job_of
from lmray.sweep.pareto import picked
from lmray.sweep.program import finished
from lmray.sweep.program import sweep as sweep_program
from lmray.sweep.record import Trial, read_trials
from lmray.sweep.search import Propose, Search
from lmray.sweep.trials import Trials
from lmray.train.planning.plan import make_plan


@dataclass(frozen=True)
class SweepResult(Result):
    """The result of a sweep, with Tune's view of its trials."""

    load_grid: Callable[[], tune.ResultGrid] = field(kw_only=True, repr=False, compare=False)

    @cached_property
    def result_grid(self) -> tune.ResultGrid:
        """One result per trial, including those of earlier attempts. Unless this attempt ran them all to the end, the
        first access replays them on Ray, without training."""
        return self.load_grid()

    def __reduce__(self) -> Any:
        """Pickles as a plain Result."""
        return Result, _get_fields(self)


def sweep(job: SweepJob, *, progress: bool = True, train: Program | None = None) -> SweepResult:
    """Runs or resumes the sweep on the cluster, possibly with more trials, and registers the best trial's adapter or
    model. `train` replaces the training program of a trial.

    Raises planning errors before Ray is started or anything is written, CapacityError if the cluster lacks the
    resources, and LmrayError if no trial is eligible.
    """
    storage = run_home(job)
    storage.bring()
    check_sweep(job, storage.folder)
    placed = job.model_copy(update={"storage": open_store(job.storage).place})  # a worker's default store may differ
    if (done := finished(job, storage.folder)) is not None:
        return SweepResult(*_get_fields(done), load_grid=lambda: _replay(placed))
    check_searcher(job)
    machines = () if joins() else (this_machine(),)
    if machines:
        make_plan(job_of(job), machines=machines)
    check_writable(storage.folder)
    with connected(job):
        resources = job.job.resources
        with reserve(to_needs(resources), check=lambda: check_resources(resources), home=storage):
            if not machines:
                machines = cluster_machines(on_gpu=resources.gpus_per_worker > 0, resources=resources)
                make_plan(job_of(job), machines=machines)
            engine, gauges = TuneEngine(placed, machines, train), SweepGauges(job.name)

        def report(trials: Sequence[Trial]) -> None:
            best = picked(job, trials)
            gauges.report([trial.state for trial in trials], best.metrics[next(iter(job.objectives))] if best else None)

        with storage.only_writer(), storage.kept(Patience()), heard(storage.place):
            result = sweep_program(placed, engine, progress=progress, on_change=report)
    grid = engine.grid if engine.grid is not None and len(engine.grid) == result.details["trials"] else None
    return SweepResult(*_get_fields(result), load_grid=lambda: _replay(placed) if grid is None else grid)


class TuneEngine:
    """Implements `lmray.sweep.program.SweepEngine` with Ray Tune."""

    def __init__(self, job: SweepJob, machines: Sequence[Machine], program: Program | None = None):
        self._job, self._machines, self._program = job, machines, program
        resources, nodes = job.job.resources, read_cluster().machines
        needs = to_needs(resources)
        smallest = min((node.cpus for node in nodes if needs.count_workers(node)), default=1.0)
        self._cpus = resources.cpus_per_worker or max(1, int(smallest // job.max_concurrent_trials))
        self.grid: tune.ResultGrid | None = None
        """Tune's result, as long as it agrees with the trial folders."""

    def _to_needs(self, resources: Resources) -> Needs:
        return replace(to_needs(resources), cpus=self._cpus)

    def make_proposer(self, log: Callable[[str], None]) -> Propose:
        return make_proposer(self._job, log)

    def fit(self, search: Search) -> None:
        attributes = {"sweep": self._job, "machines": self._machines, "program": self._program}
        attributes |= {"default_cpus": self._cpus, "cwd": os.getcwd()}
        resources = self._job.job.resources  # trials of several workers report their own waiting
        with nullcontext() if needs_ray_train(resources) else report_waiting(self._to_needs(resources)):
            self.grid = tuner.fit(search, type("SweepTrial", (SweepTrial,), attributes))

    def evaluate(self, job: EvaluateJob, place: str) -> Result:
        self.grid, resources = None, job.resources
        task: Any = ray.remote(**to_options(self._to_needs(resources)), max_retries=resources.max_failures)(in_folder)
        return ray.get(task.remote(os.getcwd(), _evaluate_here, job, place, self._cpus))


def _evaluate_here(job: EvaluateJob, place: str, cpus: int) -> Result:
    with placed_here(job, place, cpus=cpus, has_report=False, waits=True) as context:
        return run(job, context)


def _replay(job: SweepJob) -> tune.ResultGrid:
    Trials(job).bring()
    with connected():
        return tuner.replay(job, read_trials(run_home(job).folder))


def _get_fields(result: Result) -> tuple[Any, ...]:
    return tuple(getattr(result, one.name) for one in fields(Result))
