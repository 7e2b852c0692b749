"""Usage per API key and model by day (UTC).

Each gateway process counts for itself, and overwrites one object a day, `audit/usage/DAY/WRITER.json`, with its totals
so far. When the day or the process ends, the totals move into the audit log as one entry. Totals only grow, so a write
can be repeated, and of several records of one writer and day the largest counts.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass

from lmray.common.logs import get_logger
from lmray.store.audit.log import AuditLog, Entry
from lmray.store.storage.store import Store, read_all

USAGE = "audit/usage"
USAGE_ACTION = "usage.close"
logger = get_logger(__name__)


@dataclass(frozen=True)
class Usage:
    """The usage of one model by one key. The field names are keys in the store."""

    key: str
    """The key's name; empty on an endpoint without keys."""
    model: str
    requests: int = 0
    errors: int = 0
    """Requests that failed or that the client abandoned."""
    prompt_tokens: int = 0
    completion_tokens: int = 0
    training_tokens: int = 0
    """The tokens trained on by the fine-tuning jobs that succeeded; `model` is their base model."""

    def __add__(self, other: Usage) -> Usage:
        return Usage(
            self.key,
            self.model,
            self.requests + other.requests,
            self.errors + other.errors,
            self.prompt_tokens + other.prompt_tokens,
            self.completion_tokens + other.completion_tokens,
            self.training_tokens + other.training_tokens,
        )


def make_usage_entry(endpoint: str, day: str, writer: str, usage: Iterable[Usage]) -> Entry:
    """The totals of one `writer` on `day`."""
    details = {"day": day, "writer": writer, "usage": [asdict(item) for item in usage]}
    return Entry(USAGE_ACTION, endpoint, f"endpoint:{endpoint}", details)


def save_usage(store: Store, entry: Entry) -> None:
    """Stores totals that will still grow."""
    store.put(_to_key(entry), entry.encode())


def close_usage(store: Store, entry: Entry) -> None:
    """Moves final totals into the audit log."""
    AuditLog(store).append(entry)
    store.remove(_to_key(entry))


def close_job_usage(store: Store, endpoint: str, job: str, created_at: float, usage: Usage) -> None:
    """Logs the usage of a batch or a fine-tuning job on the day of its creation, so that it counts once if repeated."""
    close_usage(store, make_usage_entry(endpoint, time.strftime("%Y-%m-%d", time.gmtime(created_at)), job, [usage]))


def close_abandoned_usage(store: Store, *, before_day: str) -> None:
    """Closes the totals that killed gateways left for the days before `before_day`."""
    for entry in _read_open(store, [key for key in store.list(USAGE) if key.split("/")[2] < before_day]):
        close_usage(store, entry)


def read_usage(
    store: Store, read_log: Callable[[], Iterable[Entry]] | None = None
) -> dict[tuple[str, str, str, str], Usage]:
    """The usage by day, endpoint, key and model, sorted. `read_log`: reads a part of the audit log in place of all."""
    read_log = read_log or AuditLog(store).read
    entries = _read_open(store, store.list(USAGE))  # first, or totals that are being closed would be in neither
    entries += [entry for entry in read_log() if entry.action == USAGE_ACTION]
    largest: dict[tuple[str, str, str], list[Usage]] = {}
    for entry in entries:
        if (usage := _parse(entry.details)) is None:
            logger.warning("audit entry %d has no valid usage, and is skipped", entry.sequence)
            continue
        writer = (entry.details["day"], entry.target, entry.details["writer"])
        largest[writer] = max(usage, largest.get(writer, []), key=lambda items: sum(item.requests for item in items))
    totals: dict[tuple[str, str, str, str], Usage] = {}
    for (day, endpoint, _), usage in largest.items():
        for item in usage:
            group = (day, endpoint, item.key, item.model)
            totals[group] = totals[group] + item if group in totals else item
    return dict(sorted(totals.items()))


def _read_open(store: Store, keys: Iterable[str]) -> list[Entry]:
    entries = []
    for key, content in read_all(store, keys).items():
        entry = Entry.decode(content)
        if entry is None or _parse(entry.details) is None or _to_key(entry) != key:
            logger.warning("%s/%s is not a usage record, and is skipped", store.location, key)
        else:
            entries.append(entry)
    return entries


def _parse(details: Mapping) -> list[Usage] | None:
    try:
        usage = [Usage(item["key"], item["model"]) + Usage(**item) for item in details["usage"]]
        return usage if isinstance(details["day"], str) and isinstance(details["writer"], str) else None
    except (KeyError, TypeError):
        return None


def _to_key(entry: Entry) -> str:
    return f"{USAGE}/{entry.details['day']}/{entry.details['writer']}.json"
