"""Runs the training program under Ray Train: plans in the driver, trains in a worker group that outlives failures.

The run folder alone says where a run stands (see `lmray.on_ray.train.context`), so the same command goes on from the
last committed checkpoint. Ctrl-C asks the workers to save and end; a second one ends them at once.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import ray.train
from ray.exceptions import RayActorError
from ray.train.torch import get_device
from ray.util.placement_group import placement_group_table

from lmray.context import Result
from lmray.errors import CheckpointError, LmrayError, OutOfMemoryError, RemoteError
from lmray.job import Resources, TrainJob
from lmray.launcher.failures import error_inside, is_retryable
from lmray.launcher.preamble import TrainPreamble, lock_run
from lmray.launcher.supervisor import STOPPING
from lmray.logs import get_logger
from lmray.metrics.events import read_attempts
from lmray.on_ray.cluster import connected, joins
from lmray.on_ray.driver_log import heard
from lmray.on_ray.placement import count_workers, free_bundles, to_bundle
from lmray.on_ray.private import make_trainer
from lmray.on_ray.reservation import report_waiting, reserve_workers
from lmray.on_ray.resources import cluster_machines
from lmray.on_ray.train.context import RayContext
from lmray.on_ray.train.out_of_memory import EndsOutOfMemory, with_new_workers
from lmray.on_ray.train.rendezvous import Rendezvous
from lmray.on_ray.train.rollout_workers import Asks, answer_workers
from lmray.on_ray.workdir import in_folder
from lmray.resources.cuda import device_for
from lmray.runs.storage import Home, run_home
from lmray.scheduling.queue import Needs, to_needs
from lmray.train.group import join_process_group
from lmray.train.planning.plan import TrainPlan
from lmray.train.program import train as train_program
from lmray.train.watchdog import hang_error

logger = get_logger(__name__)

RAY_FOLDER = "ray-train"
"""In the run folder: what Ray Train writes for itself."""
LOOK_S = 0.2
Work = Callable[[], Result | LmrayError]
"""What each worker does."""


def train(job: TrainJob, *, progress: bool = True, place: str | None = None, until: int | None = None) -> Result:
    """Trains `job` on the cluster, by a plan for the machines that its workers run on. Raises what planning raises
    before anything is written, and before a Ray of this machine's own is started; CapacityError for resources that are
    not there, and what a worker raised once its failures exceed `resources.max_failures`. `place`: of its run folder in
    its store, where that is not its own; `until`: an optimizer step after which it stops."""
    preamble = TrainPreamble(job, place)
    if preamble.result is not None:
        return preamble.result
    home, plan = preamble.storage, None if joins() else preamble.make_plan(job)
    with connected(job):
        with reserve_workers(job, home) as job:
            if plan is None:
                machines = cluster_machines(on_gpu=job.resources.gpus_per_worker > 0, resources=job.resources)
                plan = preamble.make_plan(job, machines)
            _say_room(job.resources)
        if progress:
            logger.info("\n".join(plan.head()))
        with lock_run(home, progress=progress, remote=True), heard(home.place):
            if place is None:  # else the request is its sweep's
                home.forget_stop()
            with answer_workers(job, plan) as names, report_waiting(_to_train_needs(job.resources)):
                return _fit(job, _work(job, plan, place, until=until, names=names), home).seen_in(home.folder)


def _to_train_needs(resources: Resources) -> Needs:
    """Of the worker group alone, without the workers that only generate."""
    return replace(to_needs(resources), workers=resources.workers.min, most=resources.workers.max)


def _say_room(resources: Resources) -> None:
    """Says on stderr where an elastic run starts with fewer workers than it may have."""
    room = count_workers(to_needs(resources)) - resources.answer_workers
    if resources.workers.elastic and room < resources.workers.max:
        text = f"note: {resources.workers} workers, room for {resources.workers.within(room)} now"
        logger.info(f"{text}; the run grows as nodes come or are freed")


def _trainer(job: TrainJob, work: Work, folder: Path) -> Any:
    """The controller unpickles all of it but the workers' function, which it hands on: the job is bound to that, for
    unpickling a job imports torch, transformers and peft."""
    resources = job.resources
    return make_trainer(
        work,
        count_workers=partial(count_workers, _to_train_needs(resources)),
        backend_config=Rendezvous(),
        scaling_config=_scaling(resources),
        run_config=ray.train.RunConfig(
            name=RAY_FOLDER,  # not the run's: Ray Train puts it into metrics that hold ASCII only
            storage_path=str(folder),
            failure_config=ray.train.FailureConfig(max_failures=resources.max_failures, max_preemption_failures=-1),
            callbacks=[EndsOutOfMemory()],
        ),
    )


def _work(
    job: TrainJob,
    plan: TrainPlan,
    place: str | None = None,
    *,
    until: int | None = None,
    names: Sequence[str] = (),
) -> Work:
    """What each worker does; `names`: of those that answer for it. (Ray Train gives its configuration to what takes
    arguments.)"""
    worker, here = _worker, os.getcwd()
    return lambda: in_folder(here, worker, job, plan, place, until, names)


def _scaling(resources: Resources) -> ray.train.ScalingConfig:
    workers = resources.workers
    return ray.train.ScalingConfig(
        num_workers=(workers.min, workers.max) if workers.elastic else workers.max,
        elastic_resize_monitor_interval_s=workers.resize_interval_s,
        use_gpu=resources.gpus_per_worker > 0,
        resources_per_worker=to_bundle(to_needs(resources)),
        label_selector=resources.label_selector or None,
        placement_strategy="PACK" if resources.gpus_per_worker else "SPREAD",  # as memory and cores are planned
    )


def _worker(
    job: TrainJob, plan: TrainPlan, place: str | None, until: int | None, names: Sequence[str]
) -> Result | LmrayError:
    try:
        device = "cpu" if device_for(job.resources.gpus_per_worker) == "cpu" else str(get_device())
    except LmrayError as error:
        return error  # another attempt would find the same
    join_process_group(device, job.resources.step_timeout_s)  # left when the process ends
    home, ended = run_home(job, place), None
    context = RayContext(home.folder, device=device, threads=job.resources.cpus_per_worker or 1, home=home)
    context.answering = Asks(names) if names else None
    try:
        context.open()
        return train_program(job, context, plan=plan, until=until)
    except BaseException as error:
        ended = error
        # OOM is raised to end the other workers, which wait for this one in a collective.
        if not isinstance(error, LmrayError) or isinstance(error, OutOfMemoryError) or is_retryable(error):
            raise
        return error  # Ray Train would retry if it were raised
    finally:
        context.close(ended)


def _fit(job: TrainJob, work: Work, home: Home) -> Result:
    """Fits in a thread, so that an interrupt reaches this one: Ray Train's own handler would abort without saving.
    Interrupted before the workers have begun with steps, it leaves them where they are: there is nothing to save."""
    future, left, folder = Future[ray.train.Result](), threading.Event(), home.folder
    earlier = len(read_attempts(folder))

    def fit() -> None:
        try:
            future.set_result(with_new_workers(lambda: _outlasting_controllers(job, work, folder, left=left)))
        except BaseException as error:
            future.set_exception(error)

    try:
        threading.Thread(target=fit, name="lmray-fit", daemon=True).start()
        _wait(future)
    except KeyboardInterrupt:
        logger.info(STOPPING)
        try:
            _ask_to_stop(home)
            _wait(future, when=lambda: len(read_attempts(folder)) > earlier)
        finally:
            left.set()
        if not future.done():
            return Result("stopped", str(folder))
    return _result(future, job, folder)


def _wait(future: Future[Any], *, when: Callable[[], bool] = lambda: True) -> None:
    """Returns once `future` is done, or there is no reason to wait any more. Looks again and again: a signal that
    another thread was given wakes nobody."""
    while wait([future], timeout=LOOK_S).not_done and when():
        pass


def _result(future: Future[ray.train.Result], job: TrainJob, folder: Path) -> Result:
    try:
        result = future.result().return_value
    except ray.train.WorkerGroupError as error:  # a worker that hung has ended its process: Ray knows no more of it
        if error_inside(error) is None and (hung := hang_error(job.name, folder)) is not None:
            raise hung from None
        raise
    if isinstance(result, LmrayError):
        raise result
    if result is None:
        raise RemoteError(f"run {folder.name}", "ended without a result", hint=f"see the Ray Train log beside {folder}")
    return result


def _ask_to_stop(home: Home) -> None:
    try:
        home.ask_to_stop()
    except OSError as error:
        found = f"cannot be written to, so the workers end unasked: {error.strerror}"
        raise CheckpointError(home.place, found) from None


def _outlasting_controllers(
    job: TrainJob, work: Work, folder: Path, *, left: threading.Event | None = None
) -> ray.train.Result:
    """Fits; where Ray Train's controller dies, its workers do too, and another one goes on from the last checkpoint,
    unless the run is `left`."""
    taken = set(placement_group_table())
    for attempt in range(job.resources.max_failures + 1):
        try:
            return _trainer(job, work, folder).fit()
        except RayActorError as error:
            if left is not None and left.is_set():  # asking Ray for anything would start another one
                raise
            free_bundles(taken)
            if attempt == job.resources.max_failures:
                hint = "the same command goes on from the last checkpoint; `resources.max_failures` allows more"
                raise RemoteError(f"run {job.name}", f"lost its controller: {_first_line(error)}", hint=hint) from None
            logger.warning("the run's controller died; going on from the last checkpoint")
    raise AssertionError("unreachable")


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0][:200]
