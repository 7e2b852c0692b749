"""The canaries that an endpoint has rolled back. They are in the store, so that no gateway tries one again."""

from __future__ import annotations

import json
import time
from contextlib import suppress

from lmray.errors import ArtifactError
from lmray.store.audit.log import record
from lmray.store.storage.store import Store


class Rollbacks:
    """Raises ArtifactError for a corrupt file."""

    def __init__(self, store: Store, endpoint: str):
        self._store = store
        self._key = f"endpoints/{endpoint}/canaries.json"
        self.endpoint = endpoint
        self.reasons = self._decode(store.get(self._key))
        """`NAME@VERSION` -> why it was rolled back, as far as this gateway knows."""

    def sync(self, version: str, reason: str | None) -> dict[str, str]:
        """Stores the rollback of `version` if there is a `reason` and it is new. Returns all stored reasons."""
        while True:
            document = self._store.get(self._key)
            reasons = self._decode(document)
            if reason is None or version in reasons:
                return reasons
            records = {**json.loads(document or b"{}"), version: {"why": reason, "time": round(time.time(), 3)}}
            content = (json.dumps(records, indent=2, ensure_ascii=False) + "\n").encode()
            if self._store.compare_and_swap(self._key, document, content):
                record(self._store, "canary.rollback", version, actor=f"endpoint:{self.endpoint}", reason=reason)
                return reasons | {version: reason}

    def _decode(self, document: bytes | None) -> dict[str, str]:
        with suppress(ValueError, TypeError, KeyError, AttributeError):
            return {version: entry["why"] for version, entry in json.loads(document or b"{}").items()}
        where = f"{self._store.location}/{self._key}"
        raise ArtifactError(where, "is corrupt: not a valid canary record", hint="remove the file")
