"""Runs an endpoint's preflight for its driver. The checks of the model import torch, which the driver has no other use
for, so they run in a child process that exits; a local Ray starts meanwhile."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager
from importlib import import_module

import ray

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, LmrayError, RemoteError
from lmray.job import ServeJob
from lmray.launcher.records import RESUMES_KEY
from lmray.launcher.spawn import can_pickle, start_in_subprocess
from lmray.launcher.supervised import pause_gc
from lmray.on_ray.cluster import read_cluster
from lmray.on_ray.connection.environment import joins_existing_cluster
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.on_ray.serve.installed import Installed, survey_engines
from lmray.scheduling.queue import NodeSpec
from lmray.serve.access import check_access
from lmray.serve.engine_choice import describe_engine
from lmray.serve.first_promotion import initialize_stages
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import check_evaluations, plan_promotion, prepare_models
from lmray.serve.tracing.environment import check_tracing, warn_of_local_variables

POLL_S = 0.1
Plans = dict[str, ServePlan]
Nodes = tuple[NodeSpec, ...] | None
logger = get_logger(__name__)


@contextmanager
def start_preflight(
    job: ServeJob, *, is_running: bool, ended: Callable[[], bool] = lambda: False
) -> Iterator[Future[Plans]]:
    """The future result of `prepare_models`. Address and keys are checked before the block, and so is everything else
    if this process has torch already. An error of the preflight takes precedence over one of the block. `is_running`:
    Ray Serve holds the port. `ended` is polled while the cluster's nodes are asked for their engines."""
    check_access(job, is_running=is_running)
    if joins_existing_cluster() and JOB_CONFIG_VARIABLE not in os.environ:
        warn_of_local_variables()
    else:  # a local Ray inherits this environment, and a submitted driver has that of its node
        check_tracing()
    try:
        initialize_stages(job)
    except ArtifactError as error:
        if not _is_resumed():
            raise
        logger.warning("%s: %s", job.name, error)  # one damaged artifact must not keep the others down

    def check(installed: Installed) -> None:
        with _start_preparing(job, installed) as plans:
            await_plans(job, plans, ended)

    with _start_preparing(job, survey_engines(job, check=check, ended=ended)) as plans:
        yield plans


@contextmanager
def _start_preparing(job: ServeJob, installed: Installed) -> Iterator[Future[Plans]]:
    is_resumed = _is_resumed()
    nodes = read_gpu_nodes(job)
    if "torch" in sys.modules or not can_pickle(job):
        plan: Future[Plans] = Future()
        plan.set_result(_prepare(job, is_resumed, nodes, installed))
        yield plan
        return
    with start_in_subprocess(_prepare_in_child, job, is_resumed, nodes, installed) as plan:
        try:
            yield plan
        except LmrayError:
            if (error := plan.exception()) is not None:
                raise error from None
            raise


def prepare_on_cluster(
    job: ServeJob,
    *,
    is_running: bool = True,
    previous: tuple[ServeJob, Mapping[str, ServePlan]] | None = None,
    ended: Callable[[], bool] = lambda: False,
) -> Plans:
    """`prepare_models` in this process, for the nodes of the connected cluster. Also raises as `survey_engines`."""

    def prepare(installed: Installed) -> Plans:
        nodes = read_gpu_nodes(job)
        return prepare_models(job, is_running=is_running, previous=previous, nodes=nodes, installed=installed)

    return prepare(survey_engines(job, check=prepare, previous=previous, ended=ended))


def log_engines(job: ServeJob, plans: Mapping[str, ServePlan]) -> None:
    """Says what `lmray check` says of the engines."""
    for key, one in job.split().items():
        if note := describe_engine(one, plans[key].engine_choice):
            logger.info("%s: `%s`: engine %s", job.name, plans[key].model_name, note)


def read_gpu_nodes(job: ServeJob) -> Nodes:
    """The `nodes` of `prepare_models`. None if no model has a GPU, or a local Ray has yet to start."""
    if not ray.is_initialized() or not any(one.resources.num_gpus for one in job.split().values()):
        return None
    return read_cluster().list_possible_nodes()


def prepare_promotion(
    job: ServeJob, running: Mapping[str, ServePlan], name: str, source: str, *, ended: Callable[[], bool]
) -> Plans:
    """`plan_promotion`, in a child unless this process has torch: a merge that runs out of memory then spares the
    driver. Also raises RemoteError if the child dies, or once `ended` returns True."""
    if "torch" in sys.modules or not can_pickle(job):
        return plan_promotion(job, running, name, source)
    with start_in_subprocess(_plan_promotion_in_child, job, running, name, source) as plans:
        try:
            return await_plans(job, plans, ended)
        except KeyboardInterrupt:  # the child's; this is not the main thread
            raise RemoteError(f"model `{source}`", "its preflight was interrupted") from None


def await_plans(job: ServeJob, plans: Future[Plans], ended: Callable[[], bool]) -> Plans:
    """Raises the preflight's error, and RemoteError once `ended` returns True."""
    while not ended():
        if wait([plans], POLL_S).done:
            return plans.result()
    raise RemoteError(f"endpoint `{job.name}`", "was stopped before it was ready")


def _is_resumed() -> bool:
    """Whether `lmray jobs resume` has submitted this endpoint. A driver inherits the variable from its supervisor."""
    try:
        metadata = json.loads(os.environ.get(JOB_CONFIG_VARIABLE, "{}")).get("metadata") or {}
    except ValueError:
        return False
    return RESUMES_KEY in metadata and metadata.get("lmray.kind") == "serve"


def _prepare_in_child(job: ServeJob, is_resumed: bool, nodes: Nodes, installed: Installed) -> Plans:
    _import_model_code()
    return _prepare(job, is_resumed, nodes, installed)


def _plan_promotion_in_child(job: ServeJob, running: Mapping[str, ServePlan], name: str, source: str) -> Plans:
    _import_model_code()
    return plan_promotion(job, running, name, source)


def _import_model_code() -> None:
    with pause_gc():
        import_module("lmray.models.loading.load")


def _prepare(job: ServeJob, is_resumed: bool, nodes: Nodes, installed: Installed) -> Plans:
    # By now, Ray Serve may hold the port.
    plans = prepare_models(job, is_running=True, is_resumed=is_resumed, nodes=nodes, installed=installed)
    try:
        check_evaluations(job)
    except LmrayError as error:
        if not is_resumed:
            raise
        logger.warning("%s: a scheduled evaluation cannot run: %s", job.name, error)
    return plans
