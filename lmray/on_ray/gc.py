"""The cluster's part of `lmray gc`: the cache of every node, and Ray's finished submissions with their files."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import ray
from ray.exceptions import RayError
from ray.job_submission import JobDetails, JobType
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from lmray.common.logs import get_logger
from lmray.errors import RemoteError
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.connection.compatibility import COMMAND_KIND
from lmray.on_ray.dashboard.cluster_state import LMRAY_ENTRYPOINT, LOG_FILE, RECORD_FILE, get_log_folder
from lmray.on_ray.dashboard.markers import list_markers
from lmray.on_ray.jobs.client import connect, convert_api_errors
from lmray.store.storage.cache_gc import CacheEntry, CacheSurvey, remove_entries, survey_cache

T = TypeVar("T")
NODE_TIMEOUT_S = 900.0
"""Time for a node to measure or to clean its cache, which may hold millions of images."""
logger = get_logger(__name__)


class ClusterCleaner:
    """Works on the cluster that this process has joined. A node that does not respond is left out, with a warning."""

    def __init__(self) -> None:
        self._address = ray.get_runtime_context().gcs_address
        self._nodes = {node["NodeID"]: node for node in ray.nodes() if node["Alive"]}
        self._submissions: dict[str, JobDetails] = {}

    def survey_caches(self) -> dict[str, CacheSurvey]:
        """By node. A cache that several nodes share is given once."""
        surveys = self._call_on_nodes(survey_cache, dict.fromkeys(self._nodes, ()))
        distinct = {}
        for node, survey in surveys.items():
            contents = tuple((entry.name, entry.used_at) for entry in (*survey.entries, *survey.hub_models))
            distinct.setdefault((survey.root, contents), node)
        return {node: surveys[node] for node in distinct.values()}

    def remove_cache_entries(self, entries: Mapping[str, Sequence[CacheEntry]]) -> list[CacheEntry]:
        """Removes the entries of each node, and returns those that went."""
        arguments = {node: (chosen,) for node, chosen in entries.items() if chosen}
        return [entry for removed in self._call_on_nodes(remove_entries, arguments).values() for entry in removed]

    def list_submissions(self) -> dict[str, float | None]:
        """When each submission ended, by id; None if it has not, or is another program's."""
        try:
            client = connect(self._address)
            with convert_api_errors(client.get_address()):
                jobs = client.list_jobs()
        except RemoteError as error:  # a head may run without the dashboard
            logger.warning("Ray's submissions are left as they are: %s", error)
            return {}

        self._submissions = {str(job.submission_id): job for job in jobs if job.type == JobType.SUBMISSION}
        return {id: _get_end(job) for id, job in self._submissions.items()}

    def remove_submissions(self, ids: Collection[str], *, before: float) -> list[str]:
        """Removes them with their files, and the logs that commands left before `before`. Returns those that went."""
        if not self._submissions:
            return []
        kept = self._submissions.keys() - set(ids)
        arguments = {id: (get_log_folder(node), set(ids), kept, before) for id, node in self._nodes.items()}
        silent = self._nodes.keys() - self._call_on_nodes(remove_submission_files, arguments).keys()

        # Ray appends to a log that exists, so an id is freed only once its files are gone.
        removed = [id for id in ids if self._submissions[id].driver_node_id not in silent]
        client = connect(self._address)
        with convert_api_errors(client.get_address()):
            for id in removed:
                client.delete_job(id)
        return removed

    def _call_on_nodes(self, function: Callable[..., T], arguments: Mapping[str, tuple[object, ...]]) -> dict[str, T]:
        """`function` on each node of `arguments`, at once. It needs no CPU, as all may be taken."""
        tasks = {}
        for node in arguments:
            pin = NodeAffinitySchedulingStrategy(node, soft=False)
            tasks[node] = _call.options(num_cpus=0, scheduling_strategy=pin).remote(function, *arguments[node])
        if tasks:
            ray.wait(list(tasks.values()), num_returns=len(tasks), timeout=NODE_TIMEOUT_S)

        results = {}
        for node, task in sorted(tasks.items()):
            try:
                results[node] = ray.get(task, timeout=1)
            except RayError as error:
                reason = str(error).strip().rpartition("\n")[2]
                logger.warning("node %s is left out: %s", self._nodes[node]["NodeManagerAddress"], reason)
        return results


@contextmanager
def join_cluster() -> Iterator[ClusterCleaner]:
    """Joins the cluster that RAY_ADDRESS names. Raises RemoteError."""
    with connect_ray():
        yield ClusterCleaner()


def remove_submission_files(folder: Path, ids: Collection[str], kept: Collection[str], before: float) -> None:
    """Removes the files of each of `ids` from a node's log `folder`. A command of `--address` removes the submissions
    of earlier ones but not their logs, so those of the commands that are not `kept` go too."""
    for name in list_markers(folder, ids):
        (folder / name).unlink(missing_ok=True)
    for id in ids:
        if "/" in id:  # a user may choose any id
            continue
        for pattern in (LOG_FILE, RECORD_FILE):
            (folder / pattern.format(id)).unlink(missing_ok=True)

    kept_logs = set(map(LOG_FILE.format, kept))
    for log in folder.glob(LOG_FILE.format(f"{COMMAND_KIND}-{'[0-9a-f]' * 12}")):
        with suppress(FileNotFoundError):
            if log.name not in kept_logs and log.stat().st_mtime < before:
                log.unlink()


def _get_end(job: JobDetails) -> float | None:
    is_ours = "lmray.kind" in (job.metadata or {}) or LMRAY_ENTRYPOINT.search(job.entrypoint)
    if not is_ours or not job.status.is_terminal():
        return None
    return (job.end_time or job.start_time or 0) / 1000


@ray.remote(max_retries=0)
def _call(function: Callable[..., Any], *arguments: object) -> Any:
    return function(*arguments)
