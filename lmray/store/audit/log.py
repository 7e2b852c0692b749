"""The audit log: an append-only hash chain in the store, one object per entry.

`audit/log/` holds the entries, numbered from 1, each with the SHA-256 of the one before. A writer claims the next
number by creating its object, which only one can; nothing there is ever overwritten. `audit/head.json` names a recent
entry, so that appending needs no listing.
"""

from __future__ import annotations

import getpass
import hashlib
import json
import os
import re
import secrets
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.errors import ConfigError, LmrayError
from lmray.store.storage.store import Store, read_all
from lmray.store.upgrade.formats import with_format

LOG = "audit/log"
HEAD = "audit/head.json"
ACTOR_VARIABLE = "LMRAY_ACTOR"
"""Names the actor of a process that works for somebody else, such as a submitted job."""
RAY_JOB_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Set by Ray in the entrypoint of a submission."""
ENTRIES_PER_FOLDER = 1000
ENTRIES_PER_READ = 256
_KEY = re.compile(rf"{LOG}/\d+/(\d+)\.json")
logger = get_logger(__name__)


def get_default_actor() -> str:
    """`$LMRAY_ACTOR`, else `user:NAME` of the operating system's user. A plain `ray job submit` is `job:ID`: it runs
    as the user who started the head, and Ray does not know who submitted it."""
    if actor := os.environ.get(ACTOR_VARIABLE):
        return actor
    if submission_id := _get_submission_id():
        return f"job:{submission_id}"
    try:
        return f"user:{getpass.getuser()}"
    except (KeyError, OSError):  # a container's user may have no name
        return f"user:{os.getuid()}"


def _get_submission_id() -> str | None:
    try:
        return json.loads(os.environ[RAY_JOB_VARIABLE])["metadata"]["job_submission_id"]
    except (KeyError, TypeError, ValueError):
        return None


def format_time(moment: datetime) -> str:
    """ISO 8601 in UTC, with milliseconds; such texts sort by time."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


@dataclass(frozen=True)
class Entry:
    """One entry of the audit log. The field names are keys in its object."""

    action: str
    """`NOUN.VERB`."""
    target: str
    actor: str = field(default_factory=get_default_actor)
    """`user:NAME`, `key:NAME`, `endpoint:NAME` or `job:ID`."""
    details: Mapping[str, Any] = field(default_factory=dict)
    """JSON values; never prompts or secrets."""
    time: str = field(default_factory=lambda: format_time(datetime.now(UTC)))
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    """Identifies an entry that was appended twice because the store's response was lost."""
    sequence: int = 0
    previous: str = ""
    """SHA-256 of the object of the entry before."""

    def encode(self) -> bytes:
        return (json.dumps(redact_urls(asdict(self)), default=str) + "\n").encode()

    @classmethod
    def decode(cls, content: bytes) -> Entry | None:
        """The entry that `content` encodes; None if it is not one."""
        types = {name: type(value) for name, value in asdict(cls("", "", "")).items()}
        try:
            fields = json.loads(content)
            is_valid = all(isinstance(fields[name], kind) for name, kind in types.items())
        except (ValueError, TypeError, KeyError):
            return None
        return cls(**{name: fields[name] for name in types}) if is_valid else None


@dataclass(frozen=True)
class Anchor:
    """An entry's number and digest, which covers all entries up to it. Written `NUMBER:SHA256`."""

    sequence: int = 0
    digest: str = "0" * 64

    @classmethod
    def parse(cls, text: str) -> Anchor:
        """Raises ConfigError if `text` is not an anchor."""
        if (match := re.fullmatch(r"([0-9]{1,18}):([0-9a-f]{64})", text.strip())) is None:
            hint = "`lmray audit verify` prints one"
            raise ConfigError(f"anchor `{text}`", "is not valid", allowed="NUMBER:SHA256", hint=hint)
        return cls(int(match[1]), match[2])

    @classmethod
    def of(cls, sequence: int, content: bytes) -> Anchor:
        return cls(sequence, hashlib.sha256(content).hexdigest())

    def __str__(self) -> str:
        return f"{self.sequence}:{self.digest}"


class AuditLog:
    """The audit log of a store."""

    def __init__(self, store: Store):
        self.store = store

    def append(self, entry: Entry) -> None:
        """Appends `entry` after those of all other writers. Raises the store's errors."""
        head = self._read_head() or self._find_head()
        while True:
            sequence = head.sequence + 1
            content = replace(entry, sequence=sequence, previous=head.digest).encode()
            if self.store.compare_and_swap(to_key(sequence), None, content):
                break
            while (taken := self.store.get(to_key(head.sequence + 1))) is not None:
                head = Anchor.of(head.sequence + 1, taken)
        self.store.put(HEAD, json.dumps(with_format(asdict(Anchor.of(sequence, content)))).encode())

    def read(self, *, newest_first: bool = False) -> Iterator[Entry]:
        """All entries, read lazily. A corrupt one is skipped with a warning."""
        seen = set[str]()
        sequences = self._list_sequences()
        for sequence, content in self._read_objects(sequences[::-1] if newest_first else sequences):
            if (entry := Entry.decode(content)) is None:
                logger.warning("%s/%s is not an audit entry, and is skipped", self.store.location, to_key(sequence))
            elif entry.id not in seen:
                seen.add(entry.id)
                yield entry

    def verify(self, anchors: Sequence[Anchor] = ()) -> tuple[Anchor, list[str]]:
        """The anchor of the last entry, and every way in which the chain is broken or contradicts `anchors`."""
        claims = [(anchor, f"the anchor {anchor}") for anchor in anchors]
        claims += [(stored, HEAD)] if (stored := self._read_head()) else []
        sequences = self._list_sequences()
        if sequences and len(sequences) < sequences[-1]:  # a listing may miss an entry that is appended meanwhile
            sequences = [sequence for sequence in self._list_sequences() if sequence <= sequences[-1]]
        head = Anchor()
        problems = list[str]()
        claimed = {anchor.sequence for anchor, _ in claims}
        found = {0: head}
        for sequence, content in self._read_objects(sequences):
            problems += _check_link(head, sequence, Entry.decode(content))
            head = Anchor.of(sequence, content)
            found |= {sequence: head} if sequence in claimed else {}
        for anchor, source in claims:
            if anchor.sequence not in found:
                problems.append(f"entry {anchor.sequence}, which {source} names, is missing")
            elif found[anchor.sequence] != anchor:
                problems.append(f"the entries up to {anchor.sequence} do not match {source}")
        return head, problems

    def _read_head(self) -> Anchor | None:
        try:
            return Anchor.parse("{sequence}:{digest}".format_map(json.loads(self.store.get(HEAD) or b"")))
        except (ValueError, TypeError, KeyError, ConfigError):
            return None

    def _find_head(self) -> Anchor:
        return next((Anchor.of(*last) for last in self._read_objects(self._list_sequences()[-1:])), Anchor())

    def _list_sequences(self) -> list[int]:
        return sorted({int(match[1]) for key in self.store.list(LOG) if (match := _KEY.fullmatch(key))})

    def _read_objects(self, sequences: Sequence[int]) -> Iterator[tuple[int, bytes]]:
        for start in range(0, len(sequences), ENTRIES_PER_READ):
            keys = {to_key(sequence): sequence for sequence in sequences[start : start + ENTRIES_PER_READ]}
            yield from ((keys[key], content) for key, content in read_all(self.store, keys).items())


def _check_link(before: Anchor, sequence: int, entry: Entry | None) -> Iterator[str]:
    """The problems of `entry`, which is stored as number `sequence`, after the entry `before`."""
    first = before.sequence + 1
    last = sequence - 1
    if first <= last:
        yield f"entry {first} is missing" if first == last else f"entries {first} to {last} are missing"
    if entry is None or entry.sequence != sequence:
        yield f"entry {sequence} is corrupt or was moved"
    elif first > last and entry.previous != before.digest:
        yield f"entry {sequence} does not follow entry {before.sequence}: one of them was changed"


def to_key(sequence: int) -> str:
    return f"{LOG}/{sequence // ENTRIES_PER_FOLDER:06d}/{sequence:09d}.json"


def record(store: Store, action: str, target: str, /, *, actor: str | None = None, **details: object) -> None:
    """Appends an entry for something that was done. If the store fails, the entry is logged as a warning instead: an
    error would claim that the action failed, and a read-only store could not be exported from."""
    entry = Entry(action, target, actor or get_default_actor(), details)
    try:
        AuditLog(store).append(entry)
    except (OSError, LmrayError) as error:
        warn_unrecorded(entry, error)


def warn_unrecorded(entry: Entry, reason: object) -> None:
    logger.warning("the audit log may lack this entry (%s): %s", reason, entry.encode().decode().strip())
