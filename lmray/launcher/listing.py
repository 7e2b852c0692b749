"""What `lmray jobs` shows: one row per job, from its record and from Ray's entry for it. Either may be missing."""

from __future__ import annotations

import heapq
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from operator import itemgetter
from typing import Any, Protocol, TypeVar

from lmray.errors import ConfigError
from lmray.launcher.records import list_record_keys, mark_lost, read_records, select_record_keys
from lmray.launcher.resumption import skip_abandoned_copy
from lmray.launcher.state import JobRecord, explain
from lmray.scheduling.queue import parse_request
from lmray.store.audit.log import ACTOR_VARIABLE
from lmray.store.storage.store import Store

T = TypeVar("T")
CLOCK_SKEW_S = 60.0
COMMAND_ID = re.compile(r"command-[0-9a-f]{12}")
PAGE_SIZE = 200
"""How many records a lookup reads at a time."""
MAX_NAMED = 20
"""How many ids an error lists."""
STATUSES = {"waiting": "running", "stopping": "running", "lost": "failed"}
"""Ray's status for each state of a record that Ray calls by another name."""


class SubmissionStatus(Protocol):
    """The members of Ray's `JobStatus` that a list of jobs reads."""

    @property
    def value(self) -> str: ...

    def is_terminal(self) -> bool: ...


class SubmissionInfo(Protocol):
    """Ray's entry for a submission, a `JobDetails`. Its times are milliseconds since the epoch."""

    @property
    def submission_id(self) -> str | None: ...

    @property
    def status(self) -> SubmissionStatus: ...

    @property
    def metadata(self) -> Mapping[str, str] | None: ...

    @property
    def start_time(self) -> int | None: ...

    @property
    def end_time(self) -> int | None: ...


def read_stored_jobs(store: Store, *, limit: int | None) -> tuple[list[JobRecord], int]:
    """Returns the latest `limit` records, and the number of older records. The older records are not read."""
    keys = list_record_keys(store)
    num_older = max(0, len(keys) - limit) if limit else 0
    return read_records(store, keys[num_older:]), num_older


def find_stored_job(store: Store, id: str, *, since: float | None = None) -> JobRecord | None:
    """Returns the latest record of a job, or None if no job matches.

    Args:
        store: The store that holds the records.
        id: The job's id, its name, or a prefix of its id, tried in this order.
        since: When Ray started the job with exactly this id. An older record is from an earlier cluster, and does not
            match.

    Raises:
        ConfigError: Several active jobs have the name, or several ids have the prefix.
    """
    keys = list_record_keys(store)
    exact_keys = select_record_keys(keys, id, is_exact=True)
    record = next((one for one in reversed(read_records(store, exact_keys[-PAGE_SIZE:])) if one.id == id), None)
    if since is not None:
        is_current = record is not None and record.created_at >= since - CLOCK_SKEW_S
        return record if is_current else None
    if record is not None:
        return record

    # A job's name is not part of its key, so the records must be read. Most lookups end on the newest page.
    for end in range(len(keys), 0, -PAGE_SIZE):
        page = read_records(store, keys[max(0, end - PAGE_SIZE) : end])
        named = [one for one in page if one.name == id]
        if named:
            active_ids = [one.id for one in named if not one.has_ended]
            by_id = dict[str, JobRecord]()
            for one in named:
                by_id.pop(one.id, None)  # another cluster may reuse an id, and its job must come last
                by_id[one.id] = one
            chosen = choose_by_name(id, by_id, active_ids)
            return skip_abandoned_copy(store, chosen)

    prefixed = read_records(store, select_record_keys(keys, id)[-PAGE_SIZE:])
    latest = {one.id: one for one in prefixed if one.id.startswith(id)}
    if len(latest) > 1:
        raise make_ambiguity_error(id, list(latest))
    return next(iter(latest.values()), None)


def choose_by_name(name: str, jobs: Mapping[str, T], active_ids: Sequence[str]) -> T:
    """Returns the active job called `name`, or else the latest job of that name.

    Args:
        name: The name that the user gave.
        jobs: The jobs of that name by id, oldest first.
        active_ids: The ids of the jobs that have not ended.

    Raises:
        ConfigError: Several of the jobs are active.
    """
    if len(active_ids) > 1:
        hint = "give the id of one"
        raise ConfigError(
            f"job `{name}`", f"matches {len(active_ids)} active jobs", allowed=", ".join(active_ids), hint=hint
        )
    if active_ids:
        return jobs[active_ids[0]]
    return list(jobs.values())[-1]


def make_ambiguity_error(prefix: str, ids: Sequence[str]) -> ConfigError:
    return ConfigError(f"job `{prefix}`", f"matches {len(ids)} jobs", allowed=", ".join(ids[-MAX_NAMED:]))


def is_same_job(record: JobRecord, info: SubmissionInfo) -> bool:
    """Whether Ray's entry `info` and `record` describe the same job.

    An earlier cluster may have had a job with the same id.
    """
    return info.submission_id == record.id and record.created_at >= (info.start_time or 0) / 1000 - CLOCK_SKEW_S


def is_control_job(info: SubmissionInfo) -> bool:
    """Whether Ray's entry is a short job that carries a command, such as `lmray endpoints update`, to the cluster."""
    # If an entry is deleted within a second of its job's end, Ray's monitor writes it again without metadata.
    if not info.metadata:
        return COMMAND_ID.fullmatch(info.submission_id or "") is not None
    return info.metadata.get("lmray.kind") == "command"


def merge_jobs(
    infos: Sequence[SubmissionInfo],
    published: Mapping[str, JobRecord],
    stored: Sequence[JobRecord],
    *,
    shows_control_jobs: bool = False,
) -> list[dict[str, Any]]:
    """Merges Ray's entries and the job records into one row for each job, ordered by start time.

    Args:
        infos: Ray's entry for each submission.
        published: The copies of the submissions' records that the cluster serves, by id.
        stored: The records in the store, oldest first.
        shows_control_jobs: Whether to list the short jobs that only carry a command to the cluster.
    """
    by_id = {info.submission_id or "": info for info in infos if shows_control_jobs or not is_control_job(info)}
    latest = {record.id: record for record in stored}
    records = dict(published)
    others = []
    for record in stored:
        info = by_id.get(record.id)
        if info is None or not is_same_job(record, info) or record is not latest[record.id]:
            others.append((record.created_at, _make_row(record, None)))
        elif record.id not in published or record.resumed_as or record.state == "stopped":
            records[record.id] = record  # the cluster's copy is fresher, but lacks what was written after the job's end
    rows = [((info.start_time or 0) / 1000, _make_row(records.get(id), info)) for id, info in by_id.items()]
    return [row for _, row in heapq.merge(rows, sorted(others, key=itemgetter(0)), key=itemgetter(0))]


def _combine(record: JobRecord, info: SubmissionInfo) -> JobRecord:
    """The record with the state that Ray's entry implies. Ray knows best whether a submission has ended, and the record
    knows how."""
    status = info.status.value.lower()
    if not info.status.is_terminal():
        return replace(record, state="running") if record.has_ended else record

    ended = mark_lost(record)
    if status == "failed" and ended.state in ("lost", "stopped"):  # to Ray, any exit code but 0 is a failure
        return ended
    return replace(ended, state=status)


def _get_submitter(info: SubmissionInfo | None) -> str | None:
    """Returns the user that `lmray submit` has named in Ray's entry, if any, for a job that has no record yet."""
    runtime_env = getattr(info, "runtime_env", None) or {}
    return (runtime_env.get("env_vars") or {}).get(ACTOR_VARIABLE) or None


def _make_row(record: JobRecord | None, info: SubmissionInfo | None) -> dict[str, Any]:
    """Builds a job's row in the list, with None for each unknown value.

    `state` is the word that people read. `status` is Ray's coarser word, for scripts.
    """
    if info is None:
        assert record is not None
        status = STATUSES.get(record.state, record.state)
        state = record.state
        metadata = {}
        started = record.created_at
        ended = record.updated_at if record.has_ended else None
    else:
        status = info.status.value.lower()
        metadata = info.metadata or {}
        started = (info.start_time or 0) / 1000
        ended = info.end_time and info.end_time / 1000
        if record is None:
            record = JobRecord(info.submission_id or "", started)
            state = status
        else:
            record = _combine(record, info)
            state = record.state
    is_active = status in ("pending", "running")
    progress = record.progress
    request = parse_request(record.resources or metadata)
    return {
        "id": record.id,
        "status": status,
        "kind": record.kind or metadata.get("lmray.kind", "-"),
        "name": record.name or metadata.get("lmray.name", "-"),
        "owner": record.owner or _get_submitter(info),
        "lmray_version": record.lmray_version or metadata.get("lmray.version"),
        "needs": request.describe(None) if request and request.workers else None,
        "gpus": record.gpus,
        "borrowed_gpus": None if record.gpus is None else record.borrowed_gpus,
        "started": time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(started)) if started else "-",
        "seconds": round((ended or time.time()) - started) if started else 0,
        "state": state,
        "waits": record.wait_reason if state == "waiting" else None,
        "why": explain(record) or None,
        "preempted_by": (record.preempted_by or None) if is_active else None,
        "doing": progress and progress.what,
        "step": progress and progress.done,
        "steps": progress and progress.total,
        "loss": None if record.loss is None else round(record.loss, 4),
        "left_s": round(progress.left_s, 1) if progress and progress.left_s is not None and is_active else None,
        "attempts": [asdict(attempt) for attempt in record.attempts],
        "resumed_as": record.resumed_as or None,
    }
