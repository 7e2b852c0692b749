"""Job records in the store, at `jobs/TIME-ID.json`.

The time orders the records, and tells apart jobs that had the same id on two clusters.
"""

from __future__ import annotations

import json
import os
import re
import socket
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, TypeVar

from lmray import __version__
from lmray.common.logs import get_logger
from lmray.launcher.state import DriverAttempt, Ended, JobRecord, transition
from lmray.store.metrics.progress_state import ProgressState
from lmray.store.upgrade.formats import split_format, with_format
from lmray.store.upgrade.job_records import upgrade_job_record

if TYPE_CHECKING:
    from lmray.store.storage.store import Store

T = TypeVar("T")
FOLDER = "jobs"
HEARTBEAT_S = 30.0
"""An unfinished record is written at least this often."""
LOST_AFTER_S = 180.0
"""A job counts as lost when its unfinished record has not been written for this long."""
RESUMES_KEY = "lmray.resumes"
"""The key of a submission's metadata that holds the `TIME-ID` of the job that the submission resumes."""
PREEMPTED_KEY = "lmray.preempted_by"
"""The key of a submission's metadata that names the endpoint or job that had preempted the resumed job."""
logger = get_logger(__name__)


def make_record(id: str, *, retries: int = 0) -> JobRecord:
    """Creates the record of a job that this process runs or supervises."""
    host = socket.gethostname()
    return JobRecord(
        id,
        time.time(),
        retries=retries,
        host=host,
        pid=os.getpid(),
        pid_namespace=_get_pid_namespace(),
        lmray_version=__version__,
    )


def encode_record(record: JobRecord) -> bytes:
    return json.dumps(with_format(asdict(record)), default=str).encode() + b"\n"


def decode_record(content: Any) -> JobRecord | None:
    """Decodes a record from JSON text or from parsed JSON. Returns None if `content` is not a valid record."""
    try:
        tree = upgrade_job_record(json.loads(content) if isinstance(content, bytes | str) else content)
        tree["attempts"] = tuple(_build(DriverAttempt, attempt) for attempt in tree["attempts"])
        tree["progress"] = tree["progress"] and _build(ProgressState, tree["progress"])
        return _build(JobRecord, tree)
    except (ValueError, TypeError, KeyError, AttributeError):
        return None


def _build(cls: type[T], tree: Mapping[str, Any]) -> T:
    """Builds the dataclass `cls` from `tree`. Unknown fields are skipped; see `upgrade_job_record`."""
    names = {field.name for field in fields(cls)}  # type: ignore[arg-type]  # it is a dataclass
    return cls(**{name: value for name, value in tree.items() if name in names})


def save_record(record: JobRecord, location: str, *, creates_store: bool) -> bool:
    """Writes `record` to the store at `location`, without retries.

    Returns False if the store's folder does not exist and `creates_store` is False.
    """
    store = open_record_store(location, creates_store=creates_store)
    if store is None:
        return False
    store.put(get_record_key(record), encode_record(record))
    return True


def open_record_store(location: str, *, creates_store: bool) -> Store | None:
    """Opens the store at `location`, without retries.

    Returns None if the store's folder does not exist and `creates_store` is False. So a job that is refused leaves no
    new store behind.
    """
    from lmray.store.storage.store import open_store

    store = open_store(location, retry=None)
    if not creates_store and "://" not in store.location and not store.root.is_dir():
        return None
    return store


def get_record_name(record: JobRecord) -> str:
    """`TIME-ID`, which is unique in the store. An id alone is unique only on its cluster."""
    moment = datetime.fromtimestamp(record.created_at, UTC).strftime("%Y%m%dT%H%M%S%f")
    return f"{moment}-{_to_key_part(record.id)}"


def get_record_key(record: JobRecord) -> str:
    return f"{FOLDER}/{get_record_name(record)}.json"


def list_record_keys(store: Store) -> list[str]:
    """Returns the keys of the records, oldest first."""
    return list(store.list(FOLDER))


def select_record_keys(keys: Sequence[str], id_prefix: str, *, is_exact: bool = False) -> list[str]:
    """Returns the `keys` whose job id may start with `id_prefix`, or may equal it if `is_exact`. A key holds a
    simplified id, so only the record can confirm a match."""
    start = _to_key_part(id_prefix) + (".json" if is_exact else "")
    return [key for key in keys if key.partition("-")[2].startswith(start)]


def read_records(store: Store, keys: Sequence[str]) -> list[JobRecord]:
    """Reads the records at `keys`, in that order.

    An unfinished job whose process is gone is returned as `lost`. A corrupt record is left out, with a warning.
    """
    from lmray.store.storage.store import read_all

    records = []
    for key, content in read_all(store, keys).items():
        if (record := decode_record(content)) is None:
            logger.warning(f"{store.location}/{key} is not a job record, and is left out")
        else:
            records.append(record if _is_alive(record) else mark_lost(record))
    return records


def mark_lost(record: JobRecord) -> JobRecord:
    """The record as it stands once its process is known to be gone."""
    return transition(record, Ended(is_lost=True), record.updated_at)


def replace_record(store: Store, record: JobRecord, changed: JobRecord) -> bool:
    """Writes `changed` in place of `record`, the record of a job whose process is gone.

    Returns False if the stored record has changed since `record` was read. Another caller may have written it, or the
    job's process may be alive after all. Raises ArtifactError if the stored record has an unknown format.
    """
    key = get_record_key(record)
    content = store.get(key)
    stored = decode_record(content)
    if stored is None or (stored.updated_at, stored.resumed_at) != (record.updated_at, record.resumed_at):
        return False
    if stored.has_ended and stored.state != record.state:
        return False

    split_format(json.loads(content or b"{}"), f"{store.location}/{key}")  # the write would drop its unknown fields
    return store.compare_and_swap(key, content, encode_record(changed))


def is_on_this_machine(record: JobRecord) -> bool:
    """Whether this process can see if the job's process exists."""
    return (record.host, record.pid_namespace) == (socket.gethostname(), _get_pid_namespace())


def _is_alive(record: JobRecord) -> bool:
    if is_on_this_machine(record):
        try:
            os.kill(record.pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:  # the process exists, and belongs to another user
            pass
    return time.time() - record.updated_at < LOST_AFTER_S


def _get_pid_namespace() -> int:
    """Returns the id of this process's PID namespace, or 0 if that is unknown.

    A container may have its host's name, but has other process ids.
    """
    return os.stat("/proc/self/ns/pid").st_ino if os.path.exists("/proc/self/ns/pid") else 0


def _to_key_part(id: str) -> str:
    return re.sub(r"[^\w.\-]", "_", id, flags=re.ASCII)[:100]
