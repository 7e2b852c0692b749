"""The API keys that a gateway accepts; a thread polls their file and reloads it. Runs in the gateway's process.

Polling the content works on NFS and through the symlink that Kubernetes swaps, where inotify and mtimes do not.
"""

from __future__ import annotations

import socket
import threading
import time
import weakref
from collections.abc import Callable

from lmray.errors import ConfigError
from lmray.logs import get_logger
from lmray.serve.keys import ApiKey, FileKeys, find_key, has_names, parse_keys

POLL_S = 5.0
"""A change applies once two reads in a row agree, so within twice this time; a half-written file never does."""
logger = get_logger(__name__)


class Keyring:
    """Follows the file of keys that came from `read_keys`; other keys stay as they are.

    A file that is missing or invalid leaves the last good keys in place. A file without keys revokes all of them.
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
            threading.Thread(target=_watch, args=(weakref.ref(self),), name="lmray-keys", daemon=True).start()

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
        try:
            with open(source.path, "rb"):
                keys = parse_keys(source.path, field=source.field)
        except OSError as error:
            cause = f"cannot be read on {socket.gethostname()}: {error.strerror}"
            hint = "it must be at this path on the node that runs the gateway"
        except ConfigError as error:  # its text may quote a key that was pasted in place of a hash
            cause = f"is invalid ({error.where})"
            hint = "`lmray check` on the endpoint's job prints the reason"
        else:
            self._last_error = ""
            return keys
        if cause != self._last_error:
            self._last_error = cause
            message = "%s: %s %s; the last %d good key(s) stay valid\n  hint: %s"
            logger.error(message, source.field, source.path, cause, len(self._keys), hint)
        return None

    def _rename(self, key: ApiKey) -> ApiKey:
        """Keeps a text file's key under its first name when lines move: metrics and the prefix cache go by name."""
        if key.sha256 not in self._names:
            self._num_named += 1
            self._names[key.sha256] = f"key-{self._num_named}"
        return key.model_copy(update=dict.fromkeys(("name", "team"), self._names[key.sha256]))


def _watch(reference: weakref.ref[Keyring]) -> None:
    """Polls until the keyring is garbage collected."""
    while True:
        time.sleep(POLL_S)
        if (keyring := reference()) is None:
            return
        try:
            keyring.poll()
        except Exception:  # otherwise no key could be revoked anymore
            logger.exception("the keys file was not reloaded")
        del keyring
