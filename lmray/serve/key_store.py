"""The keys of `lmray keys`: their hashes and limits in the store, one document for each endpoint.

`keys/ENDPOINT/keys.json` is changed by compare-and-swap. A key that is revoked or has expired stays in it: that keeps
its endpoint closed, and refuses the key even if a keys file still lists it.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Literal

from pydantic import AwareDatetime

from lmray.config import Config, dump
from lmray.errors import ArtifactError, ConfigError, did_you_mean
from lmray.serve.keys import ApiKey, hash_key
from lmray.store.audit.log import record
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import Store
from lmray.store.upgrade.formats import split_format

FOLDER = "keys"
SECRET_PREFIX = "lmray_"
"""Lets people and secret scanners recognize a key."""
SECRET_BYTES = 24


class StoredKey(ApiKey):
    """The field names are keys in the store."""

    admin: bool = False
    """Whether the key is for `/admin` and the console's views of the store, in place of the API."""
    created: AwareDatetime
    expires: AwareDatetime | None = None
    revoked: AwareDatetime | None = None

    def get_status(self, now: datetime) -> Literal["active", "expired", "revoked"]:
        if self.revoked is not None:
            return "revoked"
        if self.expires is not None and self.expires <= now:
            return "expired"
        return "active"

    def find_conflict(self, file_keys: Sequence[ApiKey]) -> str | None:
        """Why this client key may not be used beside the keys of a file, which `lmray keys create` does not see."""
        others = [key for key in file_keys if key.sha256 != self.sha256]
        if any(key.name == self.name for key in others):
            return "another key in the endpoint's keys file has its name; create it again under another name"

        is_member = any(key.sha256 == self.sha256 and key.team == self.team for key in file_keys)
        if "team" not in self.model_fields_set and not is_member and any(key.team == self.team for key in others):
            return "it has no team, and the endpoint's keys file has a team of its name; create it again with --team"
        return None


class _KeysDocument(Config):
    keys: tuple[StoredKey, ...]


def generate_secret() -> str:
    """A new key. It is random enough that its unsalted hash reveals nothing."""
    return SECRET_PREFIX + secrets.token_hex(SECRET_BYTES)


def list_key_stores(store: Store) -> list[KeyStore]:
    """One for each endpoint that has keys in `store`, or has run on it."""
    return [KeyStore(store, endpoint) for endpoint in store.folders(FOLDER)]


class KeyStore:
    """The stored keys of one endpoint. Changes are also recorded in the audit log."""

    def __init__(self, store: Store, endpoint: str):
        self.store = store
        self.endpoint = endpoint
        self._path = f"{FOLDER}/{endpoint}/keys.json"
        self._marker = f"{FOLDER}/{endpoint}/gateway.json"

    @property
    def location(self) -> str:
        return f"{self.store.location}/{self._path}"

    def read(self) -> tuple[StoredKey, ...]:
        """All keys that the endpoint has ever had, oldest first. Raises ArtifactError if the document is corrupt."""
        return self._decode(self.store.get(self._path))

    def stamp(self) -> tuple[int | str, ...] | None:
        """A value that changes with the keys, for one request however many they are. None if there are none."""
        if isinstance(self.store, FileStore):
            # NFS may answer `stat` from its cache for a minute, but asks the server when a file is opened.
            with suppress(FileNotFoundError):
                (self.store.root / self._path).open("rb").close()
        return self.store.stamp(self._path)

    def add(self, key: StoredKey) -> None:
        """Raises ConfigError if `key` conflicts with another one."""
        while True:
            document = self.store.get(self._path)
            keys = self._decode(document)
            if any(dump(other) == dump(key) for other in keys):  # written, but the store's response was lost
                break
            self._check_new_key(key, keys)
            if self._swap(document, [*keys, key]):
                break

        settings = key.model_dump(mode="json", exclude={"name", "sha256", "created"}, exclude_defaults=True)
        record(self.store, "keys.create", key.name, endpoint=self.endpoint, **settings)

    def revoke(self, name: str) -> StoredKey:
        """Revokes the newest key of that name, unless it is revoked already, and returns it. Raises ConfigError if
        there is none."""
        now = datetime.now(UTC)
        while True:
            document = self.store.get(self._path)
            keys = list(self._decode(document))
            index = self._find_newest(name, keys)
            if keys[index].revoked is not None:
                break
            keys[index] = keys[index].model_copy(update={"revoked": now})
            if self._swap(document, keys):
                break

        if keys[index].revoked == now:
            record(self.store, "keys.revoke", name, endpoint=self.endpoint)
        return keys[index]

    def mark_followed(self) -> None:
        """Records that a gateway of the endpoint follows these keys."""
        if not self.is_followed():
            self.store.put(self._marker, b"{}\n")

    def is_followed(self) -> bool:
        """Whether a gateway has ever followed these keys. If not, they may be in another store than their endpoint, or
        under a misspelled name."""
        return self.store.stamp(self._marker) is not None

    def _check_new_key(self, key: StoredKey, others: Sequence[StoredKey]) -> None:
        where = f"key `{key.name}` of the endpoint `{self.endpoint}`"
        if key.sha256 == hash_key(""):
            raise ConfigError(where, "has the hash of an empty key", hint="check the command that computed the hash")

        for other in others:
            status = other.get_status(key.created)
            if other.sha256 == key.sha256:
                found = f"has the hash of the key `{other.name}`, which is {status}"
                raise ConfigError(where, found, hint="leave out --sha256, to get a new key")
            if other.name == key.name and status == "active":
                hint = f"choose another name, or first run: lmray keys revoke {key.name} --endpoint {self.endpoint}"
                raise ConfigError(where, "exists already", hint=hint)

        # A team sees its members' files and models, so nobody may join one by accident.
        members = {other.name for other in others if other.team == key.name and not other.admin}
        has_default_team = not key.admin and "team" not in key.model_fields_set
        if has_default_team and members and key.name not in members:
            hint = f"add `--team {key.name}` if it belongs to that team, else another --team"
            raise ConfigError(where, "has no team, so it would join the team of its name", hint=hint)

    def _find_newest(self, name: str, keys: Sequence[StoredKey]) -> int:
        """The index of the last key called `name`. Earlier ones were not active anymore when it was created."""
        indices = {key.name: index for index, key in enumerate(keys)}
        if name not in indices:
            found = f"is not in {self.store.location}"
            hint = did_you_mean(name, indices) or "`lmray keys list` shows them; to revoke a file's key, edit the file"
            raise ConfigError(f"key `{name}` of the endpoint `{self.endpoint}`", found, hint=hint)
        return indices[name]

    def _swap(self, document: bytes | None, keys: Sequence[StoredKey]) -> bool:
        # A team that was not given stays out, so that gateways can tell who has joined one on purpose.
        entries = [key.model_dump(mode="json", exclude_defaults=True, exclude_unset=True) for key in keys]
        content = json.dumps({"keys": entries}, indent=2, ensure_ascii=False) + "\n"
        return self.store.compare_and_swap(self._path, document, content.encode())

    def _decode(self, document: bytes | None) -> tuple[StoredKey, ...]:
        if document is None:
            return ()
        try:
            _, fields = split_format(json.loads(document), self.location)
            return _KeysDocument.model_validate(fields).keys
        except (ValueError, TypeError):  # its text would quote the document
            hint = "restore it from a backup of the store, or remove it and create the keys again"
            raise ArtifactError(self.location, "is corrupt", hint=hint) from None
