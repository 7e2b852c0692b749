"""Records that belong to a team, as JSON in the store: `endpoints/ENDPOINT/teams/team-NAME/FOLDER/ID.json`.

The team is part of the key, so a record of another team cannot be told from one that does not exist. All I/O blocks.
"""

from __future__ import annotations

import json
import re
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, ClassVar, Generic, Self, TypeVar

from pydantic import BaseModel, ConfigDict, Field

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, CheckpointError
from lmray.inference.protocol.failures import HttpError, error_body
from lmray.store.storage.files import sha256_json
from lmray.store.storage.listings import NewestKeys
from lmray.store.storage.store import Store
from lmray.store.upgrade.endpoints import upgrade_team_record
from lmray.store.upgrade.formats import with_format
from lmray.teams.paging import PageQuery

logger = get_logger(__name__)
TIME_DIGITS = 14
"""Hexadecimal digits with which an id begins: microseconds since the epoch."""
RANDOM_DIGITS = 14
"""Random hexadecimal digits that follow them."""
_TEAM_PREFIX = "team-"
"""A team's name may be `..`."""


def format_time(seconds: float) -> str:
    """The leading digits of the ids made at that time."""
    return f"{round(seconds * 1e6):0{TIME_DIGITS}x}"


def get_team_folder(endpoint: str, team: str) -> str:
    return f"endpoints/{endpoint}/teams/{_TEAM_PREFIX}{team}"


def list_teams(store: Store, endpoint: str) -> list[str]:
    """The teams that have stored anything."""
    folders = store.scan(f"endpoints/{endpoint}/teams").folders
    return [name.removeprefix(_TEAM_PREFIX) for name in folders if name.startswith(_TEAM_PREFIX)]


class StoredDocument(BaseModel):
    """Base of what the team service stores as JSON."""

    def to_record(self) -> dict[str, Any]:
        """The document as it is stored."""
        return with_format(json.loads(self.model_dump_json()))  # which, unlike `model_dump`, turns NaN into null

    def encode(self) -> bytes:
        return json.dumps(self.to_record(), separators=(",", ":"), ensure_ascii=False).encode()

    @classmethod
    def from_record(cls, record: Mapping[str, Any], where: str) -> Self:
        """Raises ValueError or TypeError if `record` is corrupt, and ArtifactError if its format is unknown."""
        return cls.model_validate(upgrade_team_record(record, where))


class Record(StoredDocument):
    """Base of the records."""

    model_config = ConfigDict(frozen=True, protected_namespaces=())
    folder: ClassVar[str]
    prefix: ClassVar[str]
    """Start of every id, like `file-`."""
    label: ClassVar[str]
    """What messages call it."""

    id: str
    team: str
    created_at: int = Field(default_factory=lambda: int(time.time()))

    @classmethod
    def make_id(cls) -> str:
        """A new id. Ids sort by time."""
        return f"{cls.prefix}{format_time(time.time())}{secrets.token_hex(RANDOM_DIGITS // 2)}"

    @classmethod
    def derive_id(cls, parent: str, role: str) -> str:
        """An id that depends only on the id `parent` and on `role`, so that a repeated write makes one record."""
        time_digits = parent[-TIME_DIGITS - RANDOM_DIGITS : -RANDOM_DIGITS]
        return f"{cls.prefix}{time_digits}{sha256_json([parent, role])[:RANDOM_DIGITS]}"

    @classmethod
    def is_id(cls, text: str) -> bool:
        return re.fullmatch(f"{cls.prefix}[0-9a-f]{{{TIME_DIGITS + RANDOM_DIGITS}}}", text) is not None

    def replace(self, **changes: object) -> Self:
        return self.model_copy(update=changes)


R = TypeVar("R", bound=Record)


class Records(Generic[R]):
    """The records of one class at one endpoint. A corrupt record raises CheckpointError, and is left out of lists."""

    def __init__(self, store: Store, endpoint: str, cls: type[R]):
        self.store = store
        self.endpoint = endpoint
        self.cls = cls
        self._newest_keys = NewestKeys(store)

    def add(self, record: R) -> bool:
        """Writes `record` unless its id exists; returns whether it did."""
        return self.store.compare_and_swap(self._key(record.team, record.id), None, record.encode())

    def find(self, team: str, id: str) -> R | None:
        return self._read(team, id)[0]

    def get(self, team: str, id: str, *, param: str | None = None) -> R:
        """Raises HttpError (404), which names the request's field `param`, if the team has no such record."""
        if (record := self.find(team, id)) is None:
            raise self.make_not_found(id, param=param)
        return record

    def update(self, team: str, id: str, change: Callable[[R], R]) -> R:
        """Replaces the record by `change` of it, which is called again after a conflict. Raises like `get`."""
        while True:
            record, stored = self._read(team, id)
            if record is None:
                raise self.make_not_found(id)
            changed = change(record)
            if changed == record or self.store.compare_and_swap(self._key(team, id), stored, changed.encode()):
                return changed

    def remove(self, record: R) -> None:
        self.store.remove(self._key(record.team, record.id))

    def iterate(
        self, team: str, query: PageQuery | None = None, *, on_corrupt: Callable[[CheckpointError], None] = logger.error
    ) -> Iterator[R]:
        """The team's records after the cursor of `query`, by default all, newest first. Reads them on demand."""
        query = query or PageQuery()
        keys = self._newest_keys.iterate(f"{get_team_folder(self.endpoint, team)}/{self.cls.folder}")
        ids = (key.rpartition("/")[2].removesuffix(".json") for key in keys)
        selected = query.select(ids) if query.is_ascending else filter(query.follows, ids)
        for id in selected:
            try:
                if (record := self.find(team, id)) is not None:
                    yield record
            except CheckpointError as error:
                on_corrupt(error)

    def make_not_found(self, id: str, *, param: str | None = None) -> HttpError:
        return HttpError(404, error_body(f"no such {self.cls.label}: `{id}`", code="not_found", param=param))

    def _key(self, team: str, id: str) -> str:
        return f"{get_team_folder(self.endpoint, team)}/{self.cls.folder}/{id}.json"

    def _read(self, team: str, id: str) -> tuple[R | None, bytes | None]:
        stored = self.store.get(self._key(team, id)) if self.cls.is_id(id) else None
        if stored is None:
            return None, None

        where = f"{self.store.location}/{self._key(team, id)}"
        try:
            return self.cls.from_record(json.loads(stored), where), stored
        except ArtifactError as error:
            raise CheckpointError(where, error.found, allowed=error.allowed, hint=error.hint) from None
        except (ValueError, TypeError):
            hint = "restore it from a backup, or remove it"
            raise CheckpointError(where, f"the record of `{id}` is corrupt", hint=hint) from None
