"""The rows of the console's Cluster view: the latest jobs, and the older ones that run, wait or can be resumed."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from lmray.common.redaction import redact
from lmray.launcher.listing import SubmissionInfo, is_control_job, is_same_job, merge_jobs
from lmray.launcher.records import FOLDER, get_record_key, get_record_name, read_records
from lmray.launcher.resumption import explain_refusal, find_successor, get_work, select_lost
from lmray.launcher.state import JobRecord
from lmray.store.storage.listings import PacedListing
from lmray.store.storage.store import Store

NUM_LATEST = 100
"""The records, and the ended submissions, that are shown whatever became of them."""
NUM_CAUGHT_UP = 500
"""The older records that one poll reads, until all have been read once: an endpoint's may be months old."""
MAX_ERROR_CHARS = 2000


@dataclass(frozen=True)
class StoredJobs:
    """A store's jobs, as far as they have been read."""

    records: Sequence[JobRecord]
    """Oldest first."""
    shown: Sequence[JobRecord]
    num_unread: int

    @property
    def num_older(self) -> int:
        return len(self.records) - len(self.shown) + self.num_unread


class RecordFollower:
    """Reads every record of a store once, newest first, and again only those that are shown and can still change.
    Thread-safe."""

    def __init__(self, store: Store):
        self._store = store
        self._lock = threading.Lock()
        self._keys = PacedListing(lambda: store.list(FOLDER))
        self._records: dict[str, JobRecord | None] = {}
        """By key; None for a corrupt one."""
        self._open_keys = set[str]()
        """The jobs that had not ended at the last poll, or waited to be resumed."""

    def read(self) -> StoredJobs:
        with self._lock:
            keys = self._list_keys()
            self._records = {key: self._records[key] for key in keys if key in self._records}

            latest = set(keys[-NUM_LATEST:])
            unread = [key for key in keys if key not in self._records]
            known = {key: record for key in latest | self._open_keys if (record := self._records.get(key))}
            due = [key for key, record in known.items() if record.state != "succeeded"] + unread[-NUM_CAUGHT_UP:]
            self._records |= dict.fromkeys(due)
            for record in read_records(self._store, due):
                # A result may be large, and only that of a failure is shown.
                kept = replace(record, outcome=None) if record.state == "succeeded" else record
                self._records[get_record_key(record)] = kept

            records = {key: record for key in keys if (record := self._records.get(key))}
            self._open_keys = {key for key, record in records.items() if not record.has_ended}
            self._open_keys.update(map(get_record_key, select_lost(list(records.values()))))
            shown = [record for key, record in records.items() if key in latest or key in self._open_keys]
            return StoredJobs(list(records.values()), shown, max(0, len(unread) - NUM_CAUGHT_UP))

    def _list_keys(self) -> list[str]:
        """The newest keys are always current; the others as far as the listing is."""
        older = self._keys.get()[:-NUM_LATEST]
        return [*older, *self._store.list_after(FOLDER, older[-1] if older else "")]


def make_rows(stored: StoredJobs, infos: Sequence[Any], published: Mapping[str, JobRecord]) -> list[dict[str, Any]]:
    """Rows as `lmray jobs list` has them, in the order of their start. `infos`: Ray's `JobDetails`. `published`: the
    records that the cluster has of them."""
    latest = {record.id: record for record in stored.records}
    by_name = defaultdict[str, list[JobRecord]](list)
    for record in stored.records:
        by_name[record.name].append(record)

    # Each job with its record, its entry in Ray's list, or both.
    submitted = {info.submission_id: info for info in infos if not is_control_job(info)}
    jobs: dict[str, tuple[JobRecord | None, Any]] = {get_record_name(one): (one, None) for one in stored.shown}
    ended = sorted((info for info in submitted.values() if info.status.is_terminal()), key=_get_end_ms)
    older = {info.submission_id for info in ended[:-NUM_LATEST]}
    for id, info in submitted.items():
        record = latest.get(id)
        if record is not None and is_same_job(record, info):
            if id not in older or get_record_name(record) in jobs:
                jobs[get_record_name(record)] = record, info
        elif id not in older:
            jobs[id] = None, info

    rows = [(record, _make_row(record, info, published)) for record, info in jobs.values()]
    busy = {get_work(row["kind"], row["name"]) for _, row in rows if row["ended_at"] is None}
    for record, row in rows:
        # An id leads to its latest record.
        if record is not None and record is latest[record.id] and get_work(record.kind, record.name) not in busy:
            current = replace(record, state=row["state"])
            successor = find_successor(current, by_name[record.name], skip_failed=current.state == "lost")
            row["can_resume"] = not explain_refusal(current) and successor is None
    return sorted((row for _, row in rows), key=lambda row: row["started_at"])


def _make_row(record: JobRecord | None, info: Any, published: Mapping[str, JobRecord]) -> dict[str, Any]:
    """`record`: `TIME-ID` of the job's record. `error`: Ray's, for a failure that left no cause in a record."""
    stored = [] if record is None else [record]
    if info is None:
        assert record is not None
        (row,) = merge_jobs([], {}, stored)
        row["started_at"] = record.created_at
        row["ended_at"] = record.updated_at if record.has_ended else None
    else:
        (row,) = merge_jobs([info], published, stored)
        row["started_at"] = (info.start_time or 0) / 1000
        row["ended_at"] = _get_end_ms(info) / 1000 if info.status.is_terminal() else None

    row["record"] = record and get_record_name(record)
    row["is_submitted"] = info is not None
    row["can_resume"] = False
    row["error"] = None
    if info is not None and row["state"] == "failed" and not (record and (record.outcome or {}).get("error")):
        row["error"] = redact((info.message or "").strip())[-MAX_ERROR_CHARS:] or None
    return row


def _get_end_ms(info: SubmissionInfo) -> float:
    return info.end_time or info.start_time or 0
