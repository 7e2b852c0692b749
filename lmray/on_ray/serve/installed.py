"""Asks the nodes that may run an endpoint's replicas which vLLM or llama.cpp they have. The head
cannot answer for them: it may have another image."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from lmray.common.logs import get_logger
from lmray.errors import RemoteError
from lmray.inference.engines.vllm import Vllm
from lmray.job import ServeJob
from lmray.on_ray.capacity.reservation import reserve
from lmray.on_ray.cluster import is_local_ray, read_cluster
from lmray.on_ray.jobs.queue import check_fits
from lmray.on_ray.placement import list_live_nodes
from lmray.scheduling.queue import ResourceRequest
from lmray.serve.engine_choice import Availability, find_availability, get_preferred_engine
from lmray.serve.plan import ServePlan

PROBE_TIMEOUT_S = 600
"""A new node may have to install the job's runtime environment first."""
GRACE_S = 30
"""The time that the other nodes get once one has answered."""
Installed = Mapping[str, Availability]
"""By the keys of `ServeJob.split`."""
logger = get_logger(__name__)


def survey_engines(
    job: ServeJob,
    *,
    check: Callable[[Installed], object],
    previous: tuple[ServeJob, Mapping[str, ServePlan]] | None = None,
    ended: Callable[[], bool] = lambda: False,
) -> Installed:
    """The `installed` of `prepare_models`; empty if the endpoint runs on this machine.

    For `auto` without a running node, an update keeps what the `previous` plan knew. Otherwise the autoscaler
    is asked for a node, but only after `check` has accepted the job on the assumption that the node has the engine.
    Raises as `check` and `reserve`, and RemoteError if no node answers.
    """
    if not ray.is_initialized() or is_local_ray():
        return {}

    installed = {}
    without_nodes = {}
    running_jobs, running_plans = (previous[0].split(), previous[1]) if previous else ({}, {})
    for key, one in job.split().items():
        request = replace(one.request_resources(), workers=1, max_workers=1)
        if isinstance(one.engine, Vllm) and _list_nodes(request):
            try:
                installed[key] = _ask_nodes("vllm", request, ended, one.engine.python)
            except RemoteError as error:
                logger.warning("%s %s, so only the replicas check its release", error.where, error.found)

        engine = get_preferred_engine(one)
        if engine is None:
            continue
        before = running_jobs[key] if key in running_plans else None
        if _list_nodes(request):
            installed[key] = _ask_nodes(engine, request, ended)
        elif before is not None and before.resources == one.resources and get_preferred_engine(before) == engine:
            installed[key] = running_plans[key].nodes.availability
        else:
            without_nodes[key] = (engine, request)

    if without_nodes:
        check(installed | dict.fromkeys(without_nodes, Availability()))
    for key, (engine, request) in without_nodes.items():
        with reserve(request, check=partial(check_fits, request, read_cluster()), should_stop=ended):
            installed[key] = _ask_nodes(engine, request, ended)
    return installed


def _list_nodes(request: ResourceRequest) -> dict[str, str]:
    """The addresses of the running nodes that are large enough for a replica, by their ids."""
    nodes = [node for node, total in list_live_nodes() if request.count_workers(total)]
    return {node["NodeID"]: node["NodeManagerAddress"] for node in nodes}


def _ask_nodes(
    engine: str, request: ResourceRequest, ended: Callable[[], bool], python: str | None = None
) -> Availability:
    """A replica may start on any of the nodes, so one that lacks the engine decides."""
    nodes = _list_nodes(request)
    pending = []
    for node_id, address in nodes.items():
        pin = NodeAffinitySchedulingStrategy(node_id, soft=False)
        pending.append(_probe.options(scheduling_strategy=pin).remote(engine, f"node {address}", python))

    answers: list[Availability] = []
    left_s = PROBE_TIMEOUT_S
    while pending and left_s and not ended():
        ready, pending = ray.wait(pending, num_returns=len(pending), timeout=1)
        for probe in ready:
            try:
                answers.append(ray.get(probe))
            except RayError as error:  # as when the node has gone since it was listed
                logger.warning("a node did not say whether it has `%s`: %s", engine, error)
        left_s = min(left_s - 1, GRACE_S) if answers else left_s - 1

    if not answers:
        hint = "see `ray status`, or name the engine: `engine=vllm` or `engine=native`"
        raise RemoteError(f"node {', '.join(nodes.values())}", f"did not say whether it has `{engine}`", hint=hint)
    problem = next((answer.problem for answer in answers if answer.problem), None)
    installations = dict.fromkeys(one for answer in answers for one in answer.installations)
    return Availability(problem, tuple(installations), all(answer.can_quantize for answer in answers))


@ray.remote(num_cpus=0, max_retries=1)  # it reserves nothing, since jobs and replicas may hold the whole node
def _probe(engine: str, where: str, python: str | None) -> Availability:
    return find_availability(engine, where, python)
