"""Runs a sweep on Ray Tune: validates it, connects to Ray, and gives `lmray.sweep.program` its engine.

Tune only runs the trials. Their state is in the trial folders, from which the sweep resumes and picks the best.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, fields, replace
from functools import cached_property, partial
from typing import Any, cast

import ray
from ray import tune
from ray.exceptions import RayTaskError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from lmray.common.logs import get_logger
from lmray.context import Result
from lmray.errors import CapacityError
from lmray.job import EvaluateJob, Resources, SweepJob
from lmray.job.space import with_values
from lmray.models.registration import Verification
from lmray.on_ray.capacity.reservation import read_capacity, report_waiting, reserve
from lmray.on_ray.capacity.resources import probe_machines
from lmray.on_ray.cluster import check_resources, connect_ray
from lmray.on_ray.connection.environment import joins_existing_cluster
from lmray.on_ray.dashboard.worker_logs import WORKERS_VARIABLE
from lmray.on_ray.leasing.held_gpus import post_task_gpus
from lmray.on_ray.metrics import SweepGauges
from lmray.on_ray.placement import to_options
from lmray.on_ray.tune import tuner
from lmray.on_ray.tune.borrowing import borrow
from lmray.on_ray.tune.searchers import check_searcher, make_proposer
from lmray.on_ray.tune.trainable import Program, SweepTrial, needs_ray_train
from lmray.on_ray.workers.driver_log import relay_to_driver, relay_worker_logs, skip_repeated_messages
from lmray.on_ray.workers.workdir import call_in_workdir
from lmray.programs import open_local_context, run_program
from lmray.result_details import SweepDetails
from lmray.scheduling.admission import DRIVER_BYTES, count_max_drivers
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest, count_cores, to_request
from lmray.scheduling.resources.hardware import Machine, get_local_machine
from lmray.store.runs.marker import StoreMarker, mark_store
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import check_writable
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import open_store
from lmray.sweep.concurrency import CPU_TRIALS_PER_NODE, estimate_concurrency
from lmray.sweep.curve.jobs import check_curve
from lmray.sweep.estimate import find_largest_trial
from lmray.sweep.jobs import check_sweep, get_train_job, is_timing_job, localize_timing_job
from lmray.sweep.pareto import pick_best
from lmray.sweep.program import read_finished_result, run_sweep
from lmray.sweep.record import Trial, read_trials
from lmray.sweep.search import Propose, SearchState
from lmray.sweep.trials import TrialStore
from lmray.sweep.weights import verify_trial
from lmray.train.choices import complete_job
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training

logger = get_logger(__name__)


@dataclass(frozen=True)
class SweepResult(Result):
    """The result of a sweep, with Tune's view of its trials."""

    load_grid: Callable[[], tune.ResultGrid] = field(kw_only=True, repr=False, compare=False)
    """Builds `result_grid` on its first use, since that may have to start Ray."""

    @cached_property
    def result_grid(self) -> tune.ResultGrid:
        """Tune's results of all trials, including the trials of earlier attempts. Unless this attempt ran all trials to
        their end, the first access replays their reports on Ray, without training."""
        return self.load_grid()

    def __reduce__(self) -> Any:
        """Pickles as a plain Result, because `load_grid` is a closure, which cannot be pickled."""
        return Result, _get_fields(self)


@skip_repeated_messages()
def sweep(job: SweepJob, *, progress: bool = True, train: Program | None = None) -> SweepResult:
    """Runs or resumes the sweep on the cluster, possibly with more trials, and registers the best trial's adapter or
    model. `train` replaces the training program of a trial.

    Raises planning errors before Ray is started or anything is written, CapacityError if the cluster lacks the
    resources, and LmrayError if no trial is eligible.
    """
    storage = open_run_storage(job)
    storage.pull()
    job = complete_job(job, storage.folder)
    check_sweep(job, storage.folder)
    if job.is_learning_curve:
        check_curve(job, storage.folder)

    # The workers get the store's location spelled out, since their default store may be another.
    resolved = job.model_copy(update={"storage": open_store(job.storage).location})
    finished = read_finished_result(job, storage.folder)
    if finished is not None:
        return SweepResult(*_get_fields(finished), load_grid=lambda: _replay(resolved))

    check_searcher(job)
    machines = _prepare_before_ray(job)
    check_writable(storage.folder)

    with connect_ray(job):
        # The reservation waits for nodes that fit one trial, so that they can be probed. Tune then makes its own.
        resources = job.job.resources
        with reserve(to_request(resources), check=lambda: check_resources(resources), storage=storage):
            if not machines:
                machines = probe_machines(on_gpu=resources.num_gpus > 0, resources=resources)
                make_plan(get_train_job(job), machines=machines)
            engine = TuneEngine(resolved, machines, train)
            gauges = SweepGauges(job.name)

        with storage.write_lock(), storage.syncing_up(Retry()), relay_worker_logs():
            result = run_sweep(
                resolved,
                engine,
                verify=engine.verify,
                progress=progress,
                on_change=partial(_update_gauges, gauges, job),
            )

    # Tune's grid may lack trials of an earlier attempt; then it is rebuilt from the trial folders.
    grid = engine.grid
    if grid is not None and len(grid) == SweepDetails.from_json(result.details).trials:
        return SweepResult(*_get_fields(result), load_grid=lambda: grid)
    return SweepResult(*_get_fields(result), load_grid=lambda: _replay(resolved))


def _prepare_before_ray(job: SweepJob) -> tuple[Machine, ...]:
    """Prepares the training job as far as is possible without Ray, to raise its errors early. Returns the machines that
    will run the trials, or none on a cluster, whose nodes have yet to be probed."""
    if joins_existing_cluster():
        prepare_training(get_train_job(job))  # while no core is reserved; the plan and the trials find it cached
        return ()

    machines = (get_local_machine(),)
    make_plan(get_train_job(job), machines=machines)  # only for its errors: each trial makes its own plan
    return machines


def _update_gauges(gauges: SweepGauges, job: SweepJob, trials: Sequence[Trial]) -> None:
    """Exports the trials' states, and the best trial's value of the first objective, as metrics."""
    best = pick_best(job, trials)
    first_objective = next(iter(job.objectives))
    best_value = best.metrics[first_objective] if best else None
    gauges.report([trial.state for trial in trials], best_value)


def _limit_concurrency(job: SweepJob, machines: Sequence[Machine], cluster: Cluster) -> int:
    """The most trials at once. `auto` also stays within the memory that Ray does not reserve."""
    limit = job.concurrency_limit
    resources = job.job.resources
    if job.max_concurrent_trials != "auto":
        return limit

    if not resources.num_gpus and not cluster.is_autoscaled:
        nodes = [NodeSpec(machine.cpus, machine.gpus, machine.memory_bytes) for machine in machines]
        try:
            largest = with_values(get_train_job(job), find_largest_trial(job, tuple(machines)))
            limit = estimate_concurrency(job, nodes, make_plan(largest, machines=machines).memory_bytes["total"])
        except CapacityError:  # the largest trial does not even fit alone; the smaller ones may
            limit = 1
    if needs_ray_train(resources):  # each trial has an actor and a driver beside the sweep's driver
        on_head = max(1, int(min(limit, (count_max_drivers(cluster) - 1) / 2)))
        if on_head < limit:
            found = f"the head's memory holds the drivers of {on_head} trial(s) at a time"
            remedy = f"give it {2 * DRIVER_BYTES / 2**30:g} GiB more for each further trial"
            logger.info(f"note: {found}: {remedy}, or set `max_concurrent_trials` to a number")
        limit = on_head
    return limit


class TuneEngine:
    """Implements `lmray.sweep.program.SweepEngine` with Ray Tune."""

    def __init__(self, job: SweepJob, machines: Sequence[Machine], program: Program | None = None):
        self._job = job
        self._machines = machines
        self._program = program

        # By default a trial gets its GPUs' share of the cores. Without GPUs, it gets so few that all concurrent trials
        # fit on the smallest usable node. Either way the trials fit beside the cluster's endpoints.
        resources = job.job.resources
        capacity = read_capacity()
        nodes = capacity.cluster.nodes
        request = to_request(resources)
        self._limit = _limit_concurrency(job, machines, capacity.cluster)
        if request.gpus:
            max_cpus = count_cores(request, nodes)
        else:
            fewest_cpus = min((node.cpus for node in nodes if request.count_workers(node)), default=1.0)
            per_node = min(self._limit, CPU_TRIALS_PER_NODE) if job.max_concurrent_trials == "auto" else self._limit
            max_cpus = max(1, int(fewest_cpus // per_node))
        self._cpus = resources.cpus_per_worker or capacity.share_cores(job.request_resources(), max_cpus)

        cores = self._cpus
        if needs_ray_train(resources):  # such a trial chooses its cores as a training job does
            cores = resources.cpus_per_worker or capacity.choose_cores(request)
        self._trial = replace(request, cpus=cores, priority=job.priority)

        self.grid: tune.ResultGrid | None = None
        """Tune's result, as long as it agrees with the trial folders."""

    def _to_request(self, resources: Resources) -> ResourceRequest:
        return replace(to_request(resources), cpus=self._cpus)

    def make_proposer(self, log: Callable[[str], None]) -> Propose:
        return make_proposer(self._job, log)

    def fit(self, search: SearchState) -> None:
        # Tune constructs the trainable itself, so what all trials share goes into the attributes of a new subclass.
        attributes = {
            "sweep": search.job,
            "machines": self._machines,
            "program": self._program,
            "default_cpus": self._cpus,
            "cwd": os.getcwd(),
            "workers_file": os.environ.get(WORKERS_VARIABLE, ""),
        }

        resources = self._job.job.resources
        if needs_ray_train(resources):  # trials of several workers report their own waiting
            waiting = nullcontext()
        else:
            waiting = report_waiting(self._to_request(resources))
        with waiting, mark_store(open_run_storage(self._job)) as marker:
            attributes["marker"] = marker
            trainable = type("SweepTrial", (SweepTrial,), attributes)
            with borrow(search, self._trial, limit=self._limit) as borrower:
                self.grid = tuner.fit(search, trainable, borrower)

    def evaluate(self, job: EvaluateJob, place: str) -> Result:
        if is_timing_job(job):
            self.grid = None  # it adds metrics to a trial, which Tune's result lacks
        resources = job.resources
        options = to_options(self._to_request(resources))
        task: Any = ray.remote(**options, max_retries=resources.max_failures)(call_in_workdir)
        with mark_store(open_run_storage(job, place)) as marker:
            return ray.get(task.remote(os.getcwd(), _evaluate_here, job, place, self._cpus, marker))

    def verify(self, job: SweepJob, run_id: str) -> Verification:
        """Runs `verify_trial` on the node with the most memory, which spares a small head node. The task asks for no
        resources: between the phases of a search, Tune's idle actors may hold them all."""
        own_id = ray.get_runtime_context().get_node_id()
        # A node that takes no trials may lack their libraries and their model.
        needed = "GPU" if job.job.resources.num_gpus else "CPU"
        alive = (node for node in ray.nodes() if node["Alive"])
        nodes = [node for node in alive if node["Resources"].get(needed) or node["NodeID"] == own_id]
        largest = max(nodes, key=lambda node: (node["Resources"].get("memory", 0), node["NodeID"] == own_id))
        if largest["NodeID"] == own_id:
            return verify_trial(job, run_id)

        strategy: Any = NodeAffinitySchedulingStrategy(largest["NodeID"], soft=True)
        task: Any = ray.remote(num_cpus=0, max_calls=1, scheduling_strategy=strategy)(call_in_workdir)
        try:
            verification = cast(
                "Verification | None", ray.get(task.remote(os.getcwd(), _verify_here, job, run_id, self._cpus))
            )
        except RayTaskError as error:
            raise error.cause from error
        if verification is None:
            return verify_trial(job, run_id)
        if verification.difference is None:  # the task's own warning says why, and this one what follows
            logger.warning(f"trial {run_id} is registered without a comparison with the model that it trained")
        return verification


def _verify_here(job: SweepJob, run_id: str, cpus: int) -> Verification | None:
    """None if this node does not see the store."""
    import torch

    relay_to_driver(f"trial {run_id}", is_subject=True)
    if not TrialStore(job).get_storage(run_id).exists():
        return None
    torch.set_num_threads(cpus)
    return verify_trial(job, run_id)


def _evaluate_here(job: EvaluateJob, place: str, cpus: int, marker: StoreMarker) -> Result:
    """Runs the evaluation in this process, which is a Ray task."""
    relay_to_driver(f"evaluation `{job.name}`", is_subject=True)
    marker.check(open_run_storage(job, place))
    marker.adopt_actor()
    with post_task_gpus(), open_local_context(job, place, cpus=cpus, has_report=False, as_worker=True) as context:
        return run_program(localize_timing_job(job) if is_timing_job(job) else job, context)


def _replay(job: SweepJob) -> tune.ResultGrid:
    """Builds Tune's result from the trial folders, without training."""
    TrialStore(job).pull()
    with connect_ray():
        return tuner.replay(job, read_trials(open_run_storage(job).folder))


def _get_fields(result: Result) -> tuple[Any, ...]:
    """The values of the fields that `Result` declares, in the order of its constructor."""
    return tuple(getattr(result, entry.name) for entry in fields(Result))
