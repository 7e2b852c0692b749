"""Training on Ray Train: plans in the driver and trains in a fault-tolerant worker group.

Three kinds of process take part. The driver, which calls `train`, starts Ray Train's controller. The controller starts
the workers, each of which runs `_worker`, and restarts them after a node's preemption or to resize their group. After a
failure, the driver starts a new controller. The run folder alone holds the state to resume from. Ctrl-C asks the
workers to save and exit; a second one kills them. On a cluster, a run of several workers starts a second, smaller group
for its ending; see `narrow_after_handover`.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import ray.train
from ray.exceptions import RayActorError
from ray.train.torch import get_device
from ray.util.placement_group import placement_group_table

from lmray.common.logs import get_logger
from lmray.context import Result
from lmray.errors import CheckpointError, LmrayError, OutOfMemoryError, RemoteError
from lmray.job import Resources, TrainJob
from lmray.job.ending import narrow_to_ending
from lmray.launcher.failures import find_lmray_error, is_retryable, keep_traceback
from lmray.launcher.preamble import TrainPreamble, lock_run
from lmray.launcher.records import decode_record
from lmray.launcher.retries import Ending, FailureCounts, decide_restart
from lmray.launcher.supervisor import STOPPING_MESSAGE
from lmray.on_ray.capacity.reservation import report_waiting, reserve, reserve_workers
from lmray.on_ray.capacity.resources import probe_machines
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.connection.environment import joins_existing_cluster
from lmray.on_ray.dashboard.cluster_state import RECORD_FILE
from lmray.on_ray.dashboard.markers import JobMarkers, find_driver_markers
from lmray.on_ray.leasing.job_leases import count_scoring_progress, offer_workers
from lmray.on_ray.placement import count_workers, remove_leaked_groups, to_bundle
from lmray.on_ray.private import make_trainer
from lmray.on_ray.train.context import RayContext
from lmray.on_ray.train.out_of_memory import AbortOnOom, LogFailures
from lmray.on_ray.train.rendezvous import RendezvousConfig, finish_imports
from lmray.on_ray.train.rollout_workers import RolloutClient, start_rollout_workers
from lmray.on_ray.train.shrinking import Shrinker, count_unpromised_workers
from lmray.on_ray.workers.driver_log import relay_to_driver, relay_worker_logs, skip_repeated_messages
from lmray.on_ray.workers.workdir import call_in_workdir
from lmray.scheduling.queue import ResourceRequest, to_request
from lmray.scheduling.resources.cuda import select_device
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.metrics.progress_state import count_done_items
from lmray.store.run_folder import RunFolder
from lmray.store.runs.marker import StoreMarker, mark_store
from lmray.store.runs.storage import RunStorage, open_run_storage
from lmray.train.ending.handover import Handover
from lmray.train.group import join_process_group
from lmray.train.guards.watchdog import make_hang_error
from lmray.train.planning.plan import TrainPlan
from lmray.train.program import train as train_program
from lmray.train.record import TRIAL_FILE
from lmray.train.trainer import Promote

logger = get_logger(__name__)

RAY_FOLDER = "ray-train"
"""Ray Train's own files, inside the run folder."""
POLL_S = 0.2
WorkerFunction = Callable[[], Result | Handover | LmrayError]


class _StoppedError(Exception):
    """The workers of a job that is stopping were killed for an endpoint, which is no failure of the job."""


@skip_repeated_messages()
def train(
    job: TrainJob,
    *,
    progress: bool = True,
    place: str | None = None,
    until: int | None = None,
    promote: Promote | None = None,
) -> Result:
    """Trains `job` on the cluster, planned for its workers' nodes. Raises planning errors before anything is written or
    a local Ray is started, CapacityError for missing resources, and a worker's error once `resources.max_failures` is
    exceeded. `place`: the run's key in its store. `until`: an optimizer step to stop after, unless `promote` names a
    later one."""
    preamble = TrainPreamble(job, place)  # prepares the data, and reads what an earlier attempt left
    if preamble.result is not None:  # the run has finished already
        return preamble.result
    storage = preamble.storage

    # Nobody could use the workers that a run gives back on a Ray of its own.
    markers = find_own_markers(is_trial=place is not None) if joins_existing_cluster() else None
    remaining = preamble.narrow_to_remaining_work(job)
    if markers is not None:  # an earlier driver may have left another number
        publish_workers(markers, remaining if preamble.is_trained else None)

    # A local Ray has only this machine, so a job that does not fit can fail before Ray is started.
    plan = None
    if not joins_existing_cluster():
        plan = preamble.make_plan(job)
    if job.resources.num_gpus:
        preamble.download_weights(is_local=not joins_existing_cluster())

    with connect_ray(job):
        # The reservation waits for nodes, which an autoscaler may have to add before they can be probed. It ends
        # before training, because Ray Train makes its own. The job that it yields has its cores resolved.
        # It decides how many workers start, and they are given the whole job, which is what the run stores.
        # Each retry of a trial has a new driver, which must wait for a lost node instead of refusing the trial.
        has_fitted = place is not None and bool(read_attempts(storage.folder))
        with reserve_workers(remaining, storage, has_fitted=has_fitted) as placed:
            job = _adopt_placement(placed, job)
            if plan is None:
                machines = probe_machines(on_gpu=job.resources.num_gpus > 0, resources=job.resources)
                plan = preamble.make_plan(job, machines)
            _log_elastic_capacity(placed.resources)
        if progress:
            logger.info(preamble.describe(plan))

        with (
            lock_run(storage, progress=progress, remote=True),
            relay_worker_logs(),
            mark_store(storage) as marker,
        ):
            # An earlier attempt's stop request would end this one at once. That of a trial belongs to its sweep.
            if place is None:
                storage.clear_stop()

            narrowed = None if markers is None else narrow_after_handover(placed)
            make_work = partial(_work, job, plan, place, until=until, marker=marker, promote=promote)
            shrinker = Shrinker(storage)
            failures = FailureCounts()
            with (
                start_rollout_workers(placed, plan) as rollout_names,
                report_waiting(_to_train_request(placed.resources)),
                # A trial's workers are offered by its sweep.
                _offer_workers(placed, storage, shrinker, preamble.is_trained) if place is None else nullcontext(),
            ):
                work = make_work(names=rollout_names, may_hand_over=narrowed is not None)
                result = _fit(placed, work, storage, shrinker, failures)

            if isinstance(result, Handover):
                assert markers is not None and narrowed is not None
                shrinker.take_notice()  # a notice that came as the workers left has nothing more to stop
                publish_workers(markers, narrowed)
                result = _end_on_fewer_workers(narrowed, make_work(handover=result), storage, failures)
                if result.status == "stopped":  # a preempted job's next driver has no handover, and may need the shards
                    publish_workers(markers, narrow_to_ending(placed, plan.loading))
            return result.with_run_folder(storage.folder)  # its paths are those of a worker's node


def _end_on_fewer_workers(job: TrainJob, work: WorkerFunction, storage: RunStorage, failures: FailureCounts) -> Result:
    """Runs the ending on the workers of `job`, after the workers that have trained have left."""
    stopped = Result("stopped", str(storage.folder))
    if storage.is_stop_requested():  # the request came too late for the workers that have trained
        return stopped

    request = _to_train_request(job.resources)
    logger.info(f"the model is saved; its ending keeps {request.describe()}, and the other workers are released")
    shrinker = Shrinker(storage)
    num_items = count_done_items(storage.folder)

    def has_begun() -> bool:
        return count_done_items(storage.folder) != num_items

    try:
        # The queue keeps room for these workers, but borrowed work may have taken it, which a reservation takes back.
        with reserve(request, check=lambda: None, has_fitted=True):
            pass
        with report_waiting(request), _offer_workers(job, storage, shrinker, is_trained=True):
            result = _fit(job, work, storage, shrinker, failures, has_begun)
    except KeyboardInterrupt:
        if storage.is_stop_requested():  # a second Ctrl-C
            raise
        return stopped

    assert isinstance(result, Result)  # these workers may not hand over again
    return result


def _adopt_placement(placed: TrainJob, job: TrainJob) -> TrainJob:
    """`job` with what the reservation of `placed` has resolved: the store, and the size of a worker."""
    size = {name: getattr(placed.resources, name) for name in ("cpus_per_worker", "gpus_per_worker")}
    return placed.model_copy(update={"resources": job.resources.model_copy(update=size)})


def _offer_workers(
    job: TrainJob, storage: RunStorage, shrinker: Shrinker, is_trained: bool
) -> AbstractContextManager[None]:
    """Lets endpoints take an elastic run's extra workers, and all workers of a preemptible one."""

    def count_done() -> int:
        if is_trained:  # an ending takes no step, and would otherwise be exempt as a job that is still starting
            return count_scoring_progress(storage.folder)
        events = read_events(storage.folder / RunFolder.EVENTS)
        return events[-1]["step"] if events else 0

    workers = job.resources.workers
    min_workers = workers.min if workers.elastic else None
    run = None if is_trained else storage.folder  # an ending saves no checkpoint
    return offer_workers(job.priority, count_done, min_workers=min_workers, shrink=shrinker.handle, run=run)


def _to_train_request(resources: Resources) -> ResourceRequest:
    """The request of the worker group alone, without rollout workers."""
    return replace(to_request(resources), workers=resources.workers.min, max_workers=resources.workers.max)


def _log_elastic_capacity(resources: Resources) -> None:
    """Logs a note if an elastic run starts with fewer workers than its maximum."""
    if not resources.workers.elastic:
        return
    capacity = count_workers(to_request(resources)) - resources.rollout_slots
    if capacity < resources.workers.max:
        text = f"note: {resources.workers} workers, capacity for {resources.workers.clamp(capacity)} now"
        logger.info(f"{text}; the run grows as nodes are added or freed")


def _trainer(job: TrainJob, work: WorkerFunction, folder: Path) -> Any:
    """Builds the Ray Train trainer whose workers call `work`."""
    resources = job.resources
    # Ray Train raises every failure, because its own count would begin again with each controller.
    # A preemption is no fault of the job, so restarts after one are not limited (-1).
    failure_config = ray.train.FailureConfig(max_failures=0, max_preemption_failures=-1)

    # Only `work` may hold the job: the controller unpickles all other arguments, and unpickling a job imports torch.
    return make_trainer(
        work,
        count_workers=partial(count_unpromised_workers, _to_train_request(resources)),
        backend_config=RendezvousConfig(),
        scaling_config=_scaling(resources),
        run_config=ray.train.RunConfig(
            name=RAY_FOLDER,  # not the run's name: Ray Train puts this one into metrics that hold ASCII only
            storage_path=str(folder),
            failure_config=failure_config,
            callbacks=[AbortOnOom(), LogFailures()],
        ),
    )


def _work(
    job: TrainJob,
    plan: TrainPlan,
    place: str | None = None,
    *,
    until: int | None = None,
    names: Sequence[str] = (),
    marker: StoreMarker | None = None,
    promote: Promote | None = None,
    may_hand_over: bool = False,
    handover: Handover | None = None,
) -> WorkerFunction:
    """The function that every worker calls. `names` are those of the rollout workers' actors."""
    # Both are looked up here, in the driver, and pickled with the function.
    worker = _worker
    cwd = os.getcwd()
    # The function takes no arguments, or Ray Train would pass it a config.
    return lambda: call_in_workdir(
        cwd, worker, job, plan, place, until, names, marker, promote, may_hand_over, handover
    )


def _scaling(resources: Resources) -> ray.train.ScalingConfig:
    """The job's `resources` as Ray Train's scaling config."""
    workers = resources.workers
    return ray.train.ScalingConfig(
        num_workers=(workers.min, workers.max) if workers.elastic else workers.max,
        elastic_resize_monitor_interval_s=workers.resize_interval_s,
        use_gpu=resources.num_gpus > 0,
        resources_per_worker=to_bundle(to_request(resources)),
        label_selector=resources.label_selector or None,
        # The plan's memory and cores assume these placements.
        placement_strategy="PACK" if resources.num_gpus else "SPREAD",
    )


@keep_traceback()
def _worker(
    job: TrainJob,
    plan: TrainPlan,
    place: str | None,
    until: int | None,
    names: Sequence[str],
    marker: StoreMarker | None,
    promote: Promote | None,
    may_hand_over: bool,
    handover: Handover | None,
) -> Result | Handover | LmrayError:
    """Trains on one rank. The group is restarted after an error that a worker raises, so an error that would
    only recur is returned instead, and the driver raises it."""
    finish_imports()
    rank = ray.train.get_context().get_world_rank()
    relay_to_driver(f"rank {rank}" if place is None else f"rank {rank} of `{job.name}`")
    try:
        is_on_cpu = select_device(job.resources.num_gpus) == "cpu"
        device = "cpu" if is_on_cpu else str(get_device())
    except LmrayError as error:
        return error
    join_process_group(device, job.resources.step_timeout_s)  # the group is destroyed when the process exits

    storage = open_run_storage(job, place)
    context = RayContext(storage.folder, device=device, threads=job.resources.cpus_per_worker or 1, storage=storage)
    context.remote_sampler = RolloutClient(names) if names else None
    if context.world_size == 1 and not names:  # an elastic run at its minimum has nothing to give back
        may_hand_over = False

    failure = None
    try:
        if marker is not None:
            with context.sync_errors():
                marker.check(storage)
            marker.adopt_actor()
        context.open()
        handovers: list[Handover] = []
        on_handover = handovers.append if may_hand_over else None
        result = train_program(
            job, context, plan=plan, until=until, promote=promote, on_handover=on_handover, handover=handover
        )
        return handovers[0] if handovers else result
    except BaseException as error:
        failure = error
        # OOM is raised to end the other workers, which wait for this one in a collective.
        if not isinstance(error, LmrayError) or isinstance(error, OutOfMemoryError) or is_retryable(error):
            raise
        return error
    finally:
        context.close(failure)


def _fit(
    job: TrainJob,
    work: WorkerFunction,
    storage: RunStorage,
    shrinker: Shrinker | None = None,
    failures: FailureCounts | None = None,
    has_begun: Callable[[], bool] | None = None,
) -> Result | Handover:
    """Runs the worker group to its end and returns its result. On Ctrl-C, asks the workers to save and exit, and waits
    for them if they have begun their work. By default, a new attempt in the run's log shows that."""
    shrinker = shrinker or Shrinker(storage)
    folder = storage.folder
    num_earlier_attempts = len(read_attempts(folder))
    future = Future[ray.train.Result]()
    abandoned = threading.Event()

    def fit() -> None:
        try:
            future.set_result(_fit_with_restarts(job, work, folder, shrinker, abandoned, failures))
        except BaseException as error:
            future.set_exception(error)

    def has_begun_training() -> bool:
        return len(read_attempts(folder)) > num_earlier_attempts

    try:
        # In the main thread, Ray Train would install its own handler of Ctrl-C, which aborts without saving.
        threading.Thread(target=fit, name="lmray-fit", daemon=True).start()
        _wait(future)
    except KeyboardInterrupt:
        logger.info(STOPPING_MESSAGE)
        try:
            shrinker.cancel()
            _request_stop(storage)
            # Before the first step there is nothing to save, and the workers are abandoned at once.
            _wait(future, when=has_begun or has_begun_training)
        finally:
            abandoned.set()
        if not future.done():
            return Result("stopped", str(folder))

    return _get_result(future, job, folder)


def _wait(future: Future[ray.train.Result], *, when: Callable[[], bool] = lambda: True) -> None:
    """Waits for `future` while `when()` holds. Polls, since a signal delivered to another thread wakes no one."""
    while wait([future], timeout=POLL_S).not_done and when():
        pass


def _get_result(future: Future[ray.train.Result], job: TrainJob, folder: Path) -> Result | Handover:
    """The result that the workers returned. Raises the error that they returned or raised instead."""
    try:
        result = future.result().return_value
    except _StoppedError:
        return Result("stopped", str(folder))
    except ray.train.WorkerGroupError as error:
        # A hung worker kills its own process, which is all that Ray sees. Its stack dump is in the run folder.
        if find_lmray_error(error) is None:
            hang_error = make_hang_error(job.name, folder)
            if hang_error is not None:
                raise hang_error from None
        raise

    if isinstance(result, LmrayError):
        raise result
    if result is None:
        raise RemoteError(f"run {folder.name}", "ended without a result", hint=f"see the Ray Train log beside {folder}")
    return result


def _request_stop(storage: RunStorage) -> None:
    """Leaves a stop request in the run's storage, which the workers poll."""
    try:
        storage.request_stop()
    except OSError as error:
        found = f"is not writable, so the workers exit without saving: {error.strerror}"
        raise CheckpointError(storage.location, found) from None


def _fit_with_restarts(
    job: TrainJob,
    work: WorkerFunction,
    folder: Path,
    shrinker: Shrinker,
    abandoned: threading.Event,
    failures: FailureCounts | None = None,
) -> ray.train.Result:
    """Runs one Ray Train trainer after another, for as long as `decide_restart` says and the run is not `abandoned`.
    Each trainer resumes from the last checkpoint. Returns the last trainer's result, or raises its error."""
    earlier_groups = set(placement_group_table())
    failures = failures or FailureCounts()
    # Ray Tune retries a sweep's trial, and the sweep counts the failures. Retries here would multiply with those.
    is_sweep_trial = (folder / TRIAL_FILE).is_file()
    max_failures = 0 if is_sweep_trial else job.resources.max_failures

    while True:
        try:
            outcome = _trainer(job, work, folder).fit()
        except Exception as error:
            outcome = error
        if abandoned.is_set():  # Ray may be shut down, and any call would start it again
            break

        ending = _classify_ending(outcome)
        if ending == "controller_died":
            remove_leaked_groups(earlier_groups)  # the dead controller's groups still hold the workers' resources

        if ending == "workers_failed" and shrinker.has_ended_stopping_workers:
            raise _StoppedError

        num_failures = failures.get(job.name)
        decision = decide_restart(ending, shrinker.take_notice(), num_failures=num_failures, max_failures=max_failures)
        failures.record(job.name, decision.num_failures)
        if not decision.restarts:
            break
        if decision.num_failures > num_failures:
            cause = "the run's controller died" if ending == "controller_died" else "a worker failed"
            retry = f"retry {decision.num_failures} of {max_failures}"
            logger.warning(f"{cause}; restarting from the last checkpoint ({retry})")

    if isinstance(outcome, Exception):
        raise _explain_error(outcome, job)
    return outcome


def _classify_ending(outcome: ray.train.Result | Exception) -> Ending:
    """How an attempt has ended, given what its trainer returned or raised."""
    if not isinstance(outcome, Exception):
        has_stopped = isinstance(outcome.return_value, Result) and outcome.return_value.status == "stopped"
        return "stopped" if has_stopped else "finished"

    inner = find_lmray_error(outcome)
    if isinstance(inner, OutOfMemoryError):
        return "final_error" if inner.micro_batch is None else "out_of_memory"
    if isinstance(outcome, RayActorError):
        return "controller_died"
    if isinstance(outcome, ray.train.WorkerGroupError):
        return "workers_failed"
    return "final_error"


def _explain_error(error: Exception, job: TrainJob) -> Exception:
    """The error with which the run ends, given the `error` of its last trainer."""
    inner = find_lmray_error(error)
    if isinstance(inner, OutOfMemoryError):
        return inner
    if isinstance(error, RayActorError):
        hint = "the same command resumes from the last checkpoint; `resources.max_failures` allows more"
        first_line = str(error).strip().partition("\n")[0][:200]
        return RemoteError(f"run {job.name}", f"lost its controller: {first_line}", hint=hint)
    return error


# How a run gives back the workers that its ending does not use.
#
# Ray cannot shrink a placement group, so all workers exit once the model is saved, and the driver starts a smaller
# group. A marker tells the queue how many workers the job still needs, and so the job keeps its place.


def find_own_markers(*, is_trial: bool) -> JobMarkers | None:
    """The markers of this driver's submission, which do nothing if the job was not submitted. None if the training is
    only a part of its submission: the later work of a pipeline or a sweep needs the whole request."""
    if is_trial:
        return None
    markers = find_driver_markers()
    if markers.folder is None:
        return markers

    try:
        record = decode_record((markers.folder / RECORD_FILE.format(markers.id)).read_bytes())
    except OSError:
        return None
    return markers if record is not None and record.kind == "train" else None


def narrow_after_handover(job: TrainJob) -> TrainJob | None:
    """`job` with only the workers that go on after a handover. None if a handover would free no worker, or if the
    ending has too little to do to be worth the start of another group."""
    registers = job.output is not None and job.output.registry
    if not (job.evaluate.tasks or job.quantize or registers):
        return None

    narrowed = narrow_to_ending(job, "whole")  # the shards score their tasks before the handover
    return narrowed if to_request(narrowed.resources) != to_request(job.resources) else None


def publish_workers(markers: JobMarkers, narrowed: TrainJob | None) -> None:
    """Tells the queue that the submission needs only the workers of `narrowed`, or with None all that it asked for."""
    markers.set_workers(None if narrowed is None else to_request(narrowed.resources).workers)
