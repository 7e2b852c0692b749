"""Keeps the cluster's queue in line with the records of unfinished work.

A submission holds two processes on the head while it waits, so only the next few records of each team are submitted.
The others are held back, and join the end of the queue as those start. That also makes the teams take turns.

A record says what should run, and its job writes the outcome into it. Each attempt has its own submission id, so any
number of gateways may act at once, and any may be killed between two steps. All I/O blocks.
"""

from __future__ import annotations

import json
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import chain, takewhile
from typing import Any, Generic, Literal, Self, TypeVar

from lmray.common.logs import get_logger
from lmray.errors import CheckpointError, LmrayError
from lmray.inference.protocol.failures import RequestError
from lmray.launcher import job_files
from lmray.scheduling.queue import WAIT_PREFIX
from lmray.store.artifacts.stages import decode_document
from lmray.store.runs.listing import RUNS_FOLDER, remove_run_files
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import Store, open_store
from lmray.store.upgrade.formats import split_format, with_format
from lmray.teams.files import make_quota_error
from lmray.teams.queue import JobQueue, Progress, Submission
from lmray.teams.records import Record, Records, get_team_folder

logger = get_logger(__name__)
MAX_LOST_ATTEMPTS = 3
"""Attempts that may end without an outcome, as when their node dies, before the work fails."""
MAX_WAITING = 2
"""Submissions of one team and one class of records that wait on the cluster at a time."""
HELD_BACK = f"{WAIT_PREFIX}the team's earlier jobs to start"
"""The `why` of a record that is not submitted yet. It has no position, which would have to be rewritten in all."""
KEY_LIFETIME_S = 24 * 3600
"""The time for which an `Idempotency-Key` finds finished work."""
RETRY_WINDOW_S = 3600
"""The time for which a client's retry without an `Idempotency-Key` finds finished work."""


class QueuedRecord(Record):
    """Base of the records of work that runs in the queue."""

    attempt: int = 1
    paused: bool = False
    stopping: bool = False
    """The current attempt is to be stopped. The next starts once it has, unless the work is paused or finished."""
    num_lost: int = 0
    why: str = ""
    """Why it waits or was restarted, as its job record last explained it."""
    actor: str = ""
    fingerprint: str = ""
    """Digest of the request that created it."""
    idempotency_key: str | None = None
    """Digest of that request's `Idempotency-Key`."""

    @property
    def submission_id(self) -> str:
        return self.id if self.attempt == 1 else f"{self.id}-{self.attempt}"

    @property
    def key_name(self) -> str:
        """The name of the key under which the work's usage is counted; empty on an endpoint without keys."""
        return self.actor.removeprefix("key:") if self.actor.startswith("key:") else ""

    @property
    def is_finished(self) -> bool:
        raise NotImplementedError

    @property
    def is_settled(self) -> bool:
        """Whether it is finished, and no process of it is still being stopped."""
        return self.is_finished and not self.stopping

    @property
    def file_ids(self) -> Sequence[str]:
        """The files that must stay until it is finished."""
        raise NotImplementedError

    @property
    def will_run(self) -> bool:
        """Whether it goes on to its result without another request."""
        return not (self.is_finished or self.paused)

    @property
    def is_held_back(self) -> bool:
        """Whether it waits to be submitted."""
        return self.why == HELD_BACK and not (self.is_finished or self.paused or self.stopping)

    @property
    def run_name(self) -> str:
        return self.id

    def get_cache_folder(self, store_location: str, endpoint: str) -> str:
        """Where its rows are cached: in the store, which all nodes see, or beside a bucket's local mirror."""
        return str(open_store(store_location).root / self._get_cache_prefix(endpoint))

    def _get_cache_prefix(self, endpoint: str) -> str:
        return f"{get_team_folder(endpoint, self.team)}/cache/{self.id}/"

    def list_leftovers(self, store: Store, endpoint: str) -> list[str]:
        """The keys, and the folders with a final `/`, that the work may have left in the store. Not among them are this
        record, its attempts' empty lock, and the files and models that it gave its team."""
        job_records = [key for key in store.list("jobs") if self.id in key]  # their errors quote rows
        names = store.scan(job_files.FOLDER).folders
        files_and_logs = [f"{job_files.FOLDER}/{name}/" for name in names if self.id in name]  # so do their logs
        return [*job_records, *files_and_logs, self._get_cache_prefix(endpoint), f"{RUNS_FOLDER}/{self.run_name}/"]

    def remove_leftovers(self, store: Store, endpoint: str, *, keep: Collection[str] = ()) -> None:
        """Removes them but for those in `keep`, with this machine's copies of a bucket's. The work must have ended."""
        keys = [key for key in self.list_leftovers(store, endpoint) if key not in keep]
        if (run := f"{RUNS_FOLDER}/{self.run_name}/") in keys:
            keys.remove(run)
            remove_run_files(store, self.run_name)
        store.remove(*keys)
        for key in keys:
            if key.endswith("/"):
                shutil.rmtree(store.root / key, ignore_errors=True)

    def forget_rows(self, store: Store, endpoint: str) -> Self:
        """Removes what it has kept of its files' rows, and returns this record without them. It must be finished."""
        self.remove_leftovers(store, endpoint)
        return self

    def fail(self, message: str) -> Self:
        """This record, failed or about to, for a reason that is not the request's fault."""
        raise NotImplementedError

    def record_external_stop(self) -> Self:
        """This record after `lmray jobs stop`."""
        return self.fail("an administrator stopped it")

    def to_submission(self, store_location: str, endpoint: str) -> Submission:
        """The submission of the current attempt; see `make_arguments`."""
        raise NotImplementedError

    def make_arguments(self, module: str, store_location: str, endpoint: str) -> tuple[str, ...]:
        """The arguments of `python` that run the current attempt in `module`, which calls `open_attempt`."""
        return ("-m", module, store_location, endpoint, self.team, self.id, str(self.attempt))


@dataclass(frozen=True)
class Repeat:
    """What a request's headers say about whether it was sent before."""

    key: str | None = None
    is_retry: bool = False

    @classmethod
    def from_headers(cls, headers: Mapping[str, str]) -> Repeat:
        """OpenAI's clients send no idempotency key, but count their retries."""
        key = headers.get("idempotency-key")
        retries = headers.get("x-stainless-retry-count", "0")
        return cls(sha256_json(key) if key else None, retries != "0")


Q = TypeVar("Q", bound=QueuedRecord)
Entries = list[dict[str, Any]]


class Dispatcher(Generic[Q]):
    """Admits, submits and stops the work of one class of records.

    One document lists the unfinished records of all teams. A record is added there first, with its content: that one
    compare-and-swap decides about quotas and repeated requests."""

    def __init__(self, records: Records[Q], queue: JobQueue):
        self.records = records
        self._queue = queue
        self._store = records.store
        self._key = f"endpoints/{records.endpoint}/active-{records.cls.folder}.json"
        self._location = f"{self._store.location}/{self._key}"

    def admit(self, record: Q, *, max_active: int | None = None, repeat: Repeat | None = None) -> Q:
        """Stores `record`, or returns the one that an earlier copy of its request made. Raises HttpError (429) if the
        team has `max_active` unfinished ones, and RequestError if the idempotency key was used for another request."""
        repeat = repeat or Repeat()
        record = record.replace(idempotency_key=repeat.key)
        while True:
            stored, entries = self._read()
            active = [one for one in self._load(entries, record.team) if not one.is_finished]
            if (earlier := self._find_earlier(record, repeat, active)) is not None:
                return earlier
            if max_active is not None and len(active) >= max_active:
                found = f"the team has {len(active)} unfinished {record.label}(s), and its quota is {max_active}"
                raise make_quota_error(f"{found}; wait for one to finish, or cancel it")
            if self._write(stored, [*entries, record.to_record()]):
                self.records.add(record)
                return record

    def list_active(self, team: str | None = None) -> list[Q]:
        """The records, of one team or all, that are unfinished or still being stopped."""
        return [record for record in self._load(self._read()[1], team) if not record.is_settled]

    def forget_file(self, team: str, file_id: str) -> None:
        """See `QueuedRecord.forget_rows`."""
        for record in self.records.iterate(team):
            if file_id in record.file_ids:
                self.records.update(team, record.id, lambda one: one.forget_rows(self._store, self.records.endpoint))

    def reconcile_all(self) -> None:
        """Stops what is to be stopped, and submits what is next in each team, in the order of the records' creation.
        Raises the first error after trying all."""
        errors = []
        unsubmitted: list[Q] = []
        submitted = defaultdict[tuple[str, bool], list[Q]](list)
        for record in self._load(self._read()[1]):
            try:
                record, state = self._follow(record)
            except (LmrayError, OSError) as error:
                errors.append(error)
                state = "submitted"  # it may be
            if state == "submitted":
                submitted[_get_line(record)].append(record)
            elif state == "unsubmitted":
                unsubmitted.append(record)

        @cache
        def get_progress(id: str) -> Progress:
            return self._queue.get_progress(id)

        for record in unsubmitted:
            line = submitted[_get_line(record)]
            try:
                if self._has_room(record, line, get_progress):
                    line.append(record)
                    self._submit(record)
                elif not record.is_held_back:
                    self._set_held_back(record, True)
            except (LmrayError, OSError) as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _follow(self, record: Q) -> tuple[Q, Literal["submitted", "unsubmitted", "idle"]]:
        """Stops the record's attempt if it demands that, and moves on from one that has ended. Returns the record as it
        is then, and the state of its current attempt, which is `idle` if it is not to run."""
        while record.stopping or not (record.is_finished or record.paused):
            if record.is_held_back:  # there may be thousands, and the cluster knows none of them
                return record, "unsubmitted"

            state = self._queue.get_state(record.submission_id)
            if state == "active":
                if record.stopping:
                    self._queue.stop(record.submission_id)
                return record, "submitted"
            if state == "unknown" and not record.stopping:
                return record, "unsubmitted"
            change = _make_next_attempt(record.attempt, was_stopped=state == "stopped")
            record = self.records.update(record.team, record.id, change)

        if record.is_finished:
            self._remove(record.id)
        return record, "idle"

    def _has_room(self, record: Q, line: Sequence[Q], get_progress: Callable[[str], Progress]) -> bool:
        """Whether `record` may be submitted beside the submitted records of its `line`."""
        if len(line) < MAX_WAITING:
            return True
        if sum(get_progress(other.submission_id) == "waiting" for other in line) >= MAX_WAITING:
            return False

        # A job that cannot fit holds back only those that ask for the same, which could not fit either.
        skipped = [self._to_submission(other) for other in line if get_progress(other.submission_id) == "skipped"]
        own = self._to_submission(record)
        return not any((other.request, other.placement) == (own.request, own.placement) for other in skipped)

    def _submit(self, record: Q) -> None:
        # In this order, a gateway that is killed in between leaves no submission that nobody follows.
        if record.is_held_back:
            self._set_held_back(record, False)

        current = self.records.get(record.team, record.id)  # it may have been cancelled while the others were followed
        if current.attempt == record.attempt and not (current.stopping or current.is_finished or current.paused):
            self._queue.submit(self._to_submission(current))

    def _set_held_back(self, record: Q, is_held_back: bool) -> None:
        why = HELD_BACK if is_held_back else ""

        def change(current: Q) -> Q:
            if current.attempt != record.attempt or current.why != record.why or current.is_finished:
                return current  # another gateway, or its job, was faster
            return current.replace(why=why)

        self.records.update(record.team, record.id, change)

    def _to_submission(self, record: Q) -> Submission:
        return record.to_submission(self._store.location, self.records.endpoint)

    def _find_earlier(self, record: Q, repeat: Repeat, active: Sequence[Q]) -> Q | None:
        since = time.time() - (KEY_LIFETIME_S if repeat.key else RETRY_WINDOW_S)
        recent = self.records.iterate(record.team) if repeat.key or repeat.is_retry else ()
        proceeding = (one for one in active if one.will_run)  # only a retry finds what was paused or cancelled
        for other in chain(
            active if repeat.key else proceeding, takewhile(lambda one: one.created_at >= since, recent)
        ):
            if other.idempotency_key != repeat.key:
                continue
            if other.fingerprint == record.fingerprint:
                return other
            if repeat.key is not None:
                raise RequestError(None, f"its `Idempotency-Key` was used for another request, which made `{other.id}`")
        return None

    def _load(self, entries: Entries, team: str | None = None) -> Iterator[Q]:
        """The current records of `entries`. Writes one whose gateway was killed before it could."""
        for entry in entries:
            with suppress(CheckpointError):  # reported when the record is read, and must not hold up the others
                if team in (None, entry["team"]):
                    if (record := self.records.find(entry["team"], entry["id"])) is None:
                        self.records.add(record := self.records.cls.from_record(entry, self._location))
                    yield record

    def _read(self) -> tuple[bytes | None, Entries]:
        stored = self._store.get(self._key)
        if not stored:
            return stored, []
        _, document = split_format(decode_document(self._store, self._key, stored, "not valid JSON"), self._location)
        return stored, document["records"]

    def _write(self, expected: bytes | None, entries: Entries) -> bool:
        document = {"written": time.time_ns(), "records": entries}  # never equal to an earlier version
        return self._store.compare_and_swap(self._key, expected, json.dumps(with_format(document)).encode())

    def _remove(self, id: str) -> None:
        while True:
            stored, entries = self._read()
            others = [entry for entry in entries if entry["id"] != id]
            if len(others) == len(entries) or self._write(stored, others):
                return


def _get_line(record: QueuedRecord) -> tuple[str, bool]:
    """The key of the records among which `record` waits to be submitted. Work that only has to deliver what it has,
    like a cancelled batch, needs no resources, and does not wait for work that does."""
    return record.team, record.will_run


def _make_next_attempt(ended: int, *, was_stopped: bool) -> Callable[[Q], Q]:
    """The change to a record whose attempt `ended` is not running."""

    def change(record: Q) -> Q:
        if record.attempt != ended or record.is_settled:
            return record
        following = record.replace(attempt=ended + 1, stopping=False)
        if record.stopping:
            return following
        if was_stopped:
            return following.record_external_stop()
        following = following.replace(num_lost=record.num_lost + 1)
        if following.num_lost < MAX_LOST_ATTEMPTS:
            return following
        logger.error("%s failed; `lmray jobs logs %s` shows why", record.id, record.submission_id)
        found = f"its process ended without a result, {MAX_LOST_ATTEMPTS} times"
        return following.fail(
            f"{found}; an administrator finds the cause with `lmray jobs logs {record.submission_id}`"
        )

    return change
