"""The API keys that a gateway accepts; threads poll their files and the store. Runs in the gateway's process.

Polling a file's content works on NFS and through the symlink that Kubernetes swaps, where inotify and mtimes do not.
"""

from __future__ import annotations

import socket
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime

from lmray.common.logs import get_logger
from lmray.errors import ConfigError, LmrayError, RemoteError
from lmray.serve.key_store import KeyStore, StoredKey
from lmray.serve.keys import ApiKey, FileKeys, StoredKeysPlan, find_key, has_names, hash_key, parse_keys, select_listed
from lmray.store.storage.store import open_store

POLL_S = 5.0
"""A change in the store applies within this time. That of a file applies once two reads in a row agree, so within
twice this time; a half-written file never does."""
logger = get_logger(__name__)


class StoredKeyring:
    """Follows an endpoint's keys in the store. While they cannot be read, the last good ones stay in place. If their
    document is deleted, they count as revoked until it is back.

    A poll is one request for the document's stamp, and a lookup one in a dictionary, however many keys there are.
    """

    def __init__(self, plan: StoredKeysPlan):
        """Raises the store's errors, or RemoteError if the keys are gone: a gateway that started without them could not
        tell who is revoked, or whether it needs a key at all."""
        self._key_store = KeyStore(open_store(plan.store, retry=None), plan.endpoint)
        self._has_keys = plan.has_keys
        self._is_required = bool(plan.is_required)
        self._by_hash: dict[str, StoredKey] = {}
        self._refused: set[str] = set()
        self._stamp: tuple[int | str, ...] | None = None
        self._last_error = ""
        self._is_missing = False
        self._is_closed = False
        self.has_admin_keys = False
        """Whether there are any, if only revoked ones."""

        self._reload()
        with suppress(OSError, LmrayError):  # an endpoint can serve from a read-only store
            self._key_store.mark_followed()
        _start_polling(self)

    @property
    def requires_key(self) -> bool:
        """Once true, it stays so."""
        return self._is_required or self._has_keys

    @property
    def keys(self) -> tuple[StoredKey, ...]:
        return tuple(self._by_hash.values())

    def find(self, given: str) -> StoredKey | None:
        """The entry of `given`, whatever its status. The lookup's time can reveal at most a part of a hash."""
        return self._by_hash.get(hash_key(given))

    def find_conflict(self, key: StoredKey, file_keys: tuple[ApiKey, ...]) -> str | None:
        """Why the stored client `key` is refused beside `file_keys`, which is logged once; None if it is not."""
        # The store has checked those that were moved into it.
        remaining = [one for one in file_keys if one.sha256 == key.sha256 or one.sha256 not in self._by_hash]
        conflict = key.find_conflict(remaining)
        if conflict is not None and key.sha256 not in self._refused:
            self._refused.add(key.sha256)
            logger.error("the stored key `%s` is refused: %s", key.name, conflict)
        return conflict

    def poll(self) -> None:
        """Applies a change. A failure is logged once per cause."""
        if self._is_closed:
            return
        try:
            self._reload()
        except (OSError, LmrayError) as error:
            if str(error) != self._last_error:
                effect = "are refused" if self._is_missing else "were not reloaded, so the last good ones stay valid"
                logger.error("the stored keys %s: %s", effect, error)
            self._last_error = str(error)
        else:
            self._last_error = ""

    def close(self) -> None:
        """Stops reading the store."""
        self._is_closed = True

    def _reload(self) -> None:
        # The stamp comes first, so that the next poll sees a change between it and the read.
        stamp = self._key_store.stamp()
        if stamp is None and not self._has_keys:
            return
        if stamp is not None and stamp == self._stamp:
            return

        keys = self._key_store.read()
        self._is_missing = not keys and self._has_keys
        if self._is_missing:  # deleted, or on a file system that is not mounted
            # The entries stay, so that a keys file does not revive a key that the store had revoked.
            revoked = {"revoked": datetime.now(UTC)}
            self._by_hash = {key.sha256: key.model_copy(update=revoked) for key in self.keys}
            self._stamp = None
            hint = "every node that may run a gateway needs the store; if the keys were removed, restart the endpoint"
            raise RemoteError(self._key_store.location, f"is missing on {socket.gethostname()}", hint=hint)
        self._by_hash = {key.sha256: key for key in keys}
        self.has_admin_keys = any(key.admin for key in keys)
        self._has_keys = bool(keys)
        self._stamp = stamp


class Keyring:
    """Follows the file of keys that came from `read_keys`; other keys stay as they are.

    A file that is deleted or has no keys revokes all of them. An unreadable one leaves the last good keys, and an
    invalid one those that it still lists.
    """

    def __init__(self, keys: tuple[ApiKey, ...]):
        self._keys = keys
        self.on_reload: Callable[[str, tuple[ApiKey, ...], tuple[ApiKey, ...]], None] = lambda field, old, new: None
        """Called on the polling thread after a change, with the job's field that names the file."""
        self._source = keys if isinstance(keys, FileKeys) else None
        self._names = {key.sha256: key.name for key in keys}
        self._num_named = len(keys)
        self._last_read: tuple[ApiKey, ...] | None = None
        self._last_error = ""
        if self._source is not None:
            # A restarted gateway gets the keys of the endpoint's start, some of which may be revoked by now.
            self._last_read = self._read(self._source)
            self.poll()
            _start_polling(self)

    @property
    def keys(self) -> tuple[ApiKey, ...]:
        return self._keys

    def find(self, given: str) -> ApiKey | None:
        return find_key(given, self._keys)

    def poll(self) -> None:
        """Reads the file, and applies it if the previous read gave the same keys."""
        if self._source is None:
            return
        previous = self._last_read
        self._last_read = self._read(self._source)
        if self._last_read is None or self._last_read != previous:
            return
        keys = self._last_read if has_names(self._source.path) else tuple(map(self._rename, self._last_read))
        if set(keys) != set(self._keys):
            old = self._keys
            self._keys = keys
            logger.warning("%s: reloaded %s, which has %d key(s)", self._source.field, self._source.path, len(keys))
            self.on_reload(self._source.field, old, keys)

    def _read(self, source: FileKeys) -> tuple[ApiKey, ...] | None:
        """Reads the keys from their file. Returns None if it is unusable, which is logged once per cause."""
        keys = None
        content = b""
        try:
            content = source.path.read_bytes()
            keys = parse_keys(source.path, field=source.field)
        except (FileNotFoundError, NotADirectoryError):
            keys = ()
            cause = f"is missing on {socket.gethostname()}"
            hint = "put it back at this path on the node that runs the gateway"
        except OSError as error:
            cause = f"cannot be read on {socket.gethostname()}: {error.strerror}"
            hint = "it must be at this path on the node that runs the gateway"
        except ConfigError as error:  # its text may quote a key that was pasted in place of a hash
            keys = select_listed(self._keys, content)
            cause = f"is invalid ({error.where})"
            hint = "`lmray check` on the endpoint's job prints the reason"
        else:
            self._last_error = ""
            return keys
        if cause != self._last_error:
            self._last_error = cause
            effect = f"{len(self._keys if keys is None else keys)} of its keys stay valid"
            logger.error("%s: %s %s; %s\n  hint: %s", source.field, source.path, cause, effect, hint)
        return keys

    def _rename(self, key: ApiKey) -> ApiKey:
        """Keeps a text file's key under its first name when lines move: metrics and the prefix cache go by name."""
        if key.sha256 not in self._names:
            self._num_named += 1
            self._names[key.sha256] = f"key-{self._num_named}"
        return key.model_copy(update=dict.fromkeys(("name", "team"), self._names[key.sha256]))


def _start_polling(keyring: Keyring | StoredKeyring) -> None:
    """Each keyring has its own thread, so that a store that hangs delays no change of a file."""
    threading.Thread(target=_watch, args=(weakref.ref(keyring),), name="lmray-keys", daemon=True).start()


def _watch(reference: weakref.ref[Keyring | StoredKeyring]) -> None:
    """Polls until the keyring is garbage collected."""
    while True:
        time.sleep(POLL_S)
        if (keyring := reference()) is None:
            return
        try:
            keyring.poll()
        except Exception:  # otherwise no key could be revoked anymore
            logger.exception("the keys were not reloaded")
        del keyring
