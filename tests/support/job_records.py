"""Job records in a store, and Ray's entries for them, without running a job."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

from lmray.launcher.records import encode_record, get_record_key
from lmray.launcher.state import JobRecord
from lmray.store.storage.store import Store

LONG_AGO = 1_700_000_000.0
DURATION_S = 10


def save(store: Store, id: str, started_s: float, **fields: Any) -> JobRecord:
    """A submitted training job on another host, which began `started_s` after LONG_AGO and succeeded."""
    is_active = fields.get("state") in ("running", "waiting")
    defaults = {"kind": "train", "name": id, "state": "succeeded", "origin": "submission", "has_job_file": True}
    defaults["updated_at"] = time.time() if is_active else LONG_AGO + started_s + DURATION_S
    record = JobRecord(id, LONG_AGO + started_s, host="elsewhere", **(defaults | fields))
    store.put(get_record_key(record), encode_record(record))
    return record


def make_info(id: str, started_s: float, status: str, *, metadata=None, message: str = "") -> SimpleNamespace:
    """What `JobDetails` has of a submission."""
    has_ended = status in ("SUCCEEDED", "FAILED", "STOPPED")
    started = LONG_AGO + started_s
    return SimpleNamespace(
        submission_id=id,
        status=SimpleNamespace(value=status, is_terminal=lambda: has_ended),
        metadata=metadata,
        message=message,
        start_time=started * 1000,
        end_time=(started + DURATION_S) * 1000 if has_ended else None,
    )
