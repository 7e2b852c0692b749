"""What `lmray jobs` shows: one row per job, from its record and from Ray's entry for it. Either may be missing."""

from __future__ import annotations

import heapq
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from operator import itemgetter
from typing import Any

from lmray.errors import ConfigError
from lmray.launcher.records import list_record_keys, read_records
from lmray.launcher.state import JobRecord, explain
from lmray.metrics.progress_state import ProgressState
from lmray.runs.listing import RUNS_FOLDER, list_run_names, list_runs
from lmray.scheduling.queue import parse_request
from lmray.storage.store import Store, read_all

CLOCK_SKEW_S = 60.0
STATUSES = {"waiting": "running", "stopping": "running", "lost": "failed"}
"""A record's state -> Ray's word for it, where that differs."""


def read_stored_jobs(store: Store, *, limit: int | None) -> tuple[list[JobRecord], int]:
    """The latest `limit` records with the unfinished runs that have none, and the number of older records."""
    keys = list_record_keys(store)
    num_older = max(0, len(keys) - limit) if limit else 0
    records = read_records(store, keys[num_older:])
    return [*_list_unrecorded_runs(store, {record.name for record in records}), *records], num_older


def _list_unrecorded_runs(store: Store, recorded: set[str]) -> list[JobRecord]:
    """Stand-ins for what an earlier release left unfinished, under the runs' names. `--restart` archives as NAME.N."""
    names = list_run_names(store)
    archived = {name for name in names if (match := re.fullmatch(r"(.+)\.\d+", name)) and match[1] in names}
    results = {f"{RUNS_FOLDER}/{name}/result.json": name for name in set(names) - recorded - archived}
    unfinished = [results[key] for key in sorted(results.keys() - read_all(store, results).keys())]
    if not unfinished:
        return []

    records = []
    for run in list_runs(store, unfinished):
        if run.kind and run.state in ("running", "unfinished"):
            record = JobRecord(
                run.name,
                created_at=run.time,
                updated_at=run.time,
                kind=run.kind,
                name=run.name,
                state="running" if run.state == "running" else "stopped",
                progress=None if run.step is None else ProgressState("step", run.step, None),
                loss=run.loss,
            )
            records.append(record)
    return records


def find_stored_job(store: Store, id: str, *, since: float | None = None) -> JobRecord | None:
    """The latest record of the job `id`, or of the only one with that prefix. Raises ConfigError for several.
    `since`: when Ray started it, which rules out a job of this id on an earlier cluster."""
    records = read_records(store, list_record_keys(store, id))
    latest = {
        record.id: record for record in records or _list_unrecorded_runs(store, set()) if record.id.startswith(id)
    }
    if since is not None:
        return latest[id] if id in latest and latest[id].created_at >= since - CLOCK_SKEW_S else None
    if id not in latest and len(latest) > 1:
        raise ConfigError(f"run `{id}`", f"matches {len(latest)} runs", allowed=", ".join(latest))
    return latest.get(id) or next(iter(latest.values()), None)


def merge_jobs(
    infos: Sequence[Any], published: Mapping[str, JobRecord], stored: Sequence[JobRecord]
) -> list[dict[str, Any]]:
    """Rows in the order of their start. `infos`: Ray's `JobDetails`. `published`: their records, from the cluster."""
    by_id = {info.submission_id: info for info in infos}
    records = {}
    others = []
    active_names = {(info.metadata or {}).get("lmray.name") for info in infos if not info.status.is_terminal()}
    for record in stored:
        info = by_id.get(record.id)
        if info is not None and record.created_at >= (info.start_time or 0) / 1000 - CLOCK_SKEW_S:
            records[record.id] = record
        elif record.pid or record.name not in active_names:  # else it stands in for that submission
            others.append((record.created_at, _make_row(record, None)))
    records |= published
    rows = [((info.start_time or 0) / 1000, _make_row(records.get(id), info)) for id, info in by_id.items()]
    return [row for _, row in heapq.merge(rows, sorted(others, key=itemgetter(0)), key=itemgetter(0))]


def _make_row(record: JobRecord | None, info: Any | None) -> dict[str, Any]:
    """A job's row in the list, with None where a value is unknown. Ray knows best whether a submission has ended."""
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
        is_current = record is not None and not record.has_ended and not info.status.is_terminal()
        state = record.state if record is not None and is_current else status
        started = (info.start_time or 0) / 1000
        ended = info.end_time and info.end_time / 1000
    record = record or JobRecord(info.submission_id, started)  # type: ignore[union-attr]  # one of them is given
    is_active = status in ("pending", "running")
    progress = record.progress
    was_cut_short = status == "stopped" and record.state == "lost"  # Ray killed it before it recorded its stop
    request = parse_request(record.resources or metadata)
    return {
        "id": record.id,
        "status": status,
        "kind": record.kind or metadata.get("lmray.kind", "-"),
        "name": record.name or metadata.get("lmray.name", "-"),
        "owner": record.owner or None,
        "needs": request.describe(None) if request and request.workers else None,
        "started": time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(started)) if started else "-",
        "seconds": round((ended or time.time()) - started) if started else 0,
        "state": state,
        "waits": record.wait_reason if state == "waiting" else None,
        "why": (explain(record) if is_active or (record.has_ended and not was_cut_short) else "") or None,
        "doing": progress and progress.what,
        "step": progress and progress.done,
        "steps": progress and progress.total,
        "loss": None if record.loss is None else round(record.loss, 4),
        "left_s": round(progress.left_s, 1) if progress and progress.left_s is not None and is_active else None,
        "attempts": [asdict(attempt) for attempt in record.attempts],
    }
