"""Adapters pinned on all replicas. The list is in the store, so it reaches later replicas and survives a restart."""

from __future__ import annotations

import json
from contextlib import suppress

from lmray.errors import ArtifactError
from lmray.store.storage.store import Store


class Pins:
    """Names of artifacts that are pinned at one endpoint."""

    def __init__(self, store: Store, endpoint: str):
        self._store = store
        self._key = f"endpoints/{endpoint}/pins.json"
        self._stamp: object = None
        self._names: tuple[str, ...] = ()

    def names(self) -> tuple[str, ...]:
        """The sorted names, read again if the file changed. Raises ArtifactError for a corrupt file."""
        if (stamp := self._store.stamp(self._key)) != self._stamp:
            self._names = self._decode(self._store.get(self._key))
            self._stamp = stamp
        return self._names

    def change(self, name: str, *, pinned: bool) -> tuple[str, ...]:
        """Adds or removes `name`, and returns all names."""
        while True:
            document = self._store.get(self._key)
            before = set(self._decode(document))
            names = tuple(sorted(before | {name} if pinned else before - {name}))
            content = (json.dumps(names, ensure_ascii=False) + "\n").encode()
            if set(names) == before or self._store.compare_and_swap(self._key, document, content):
                return names

    def _decode(self, document: bytes | None) -> tuple[str, ...]:
        with suppress(ValueError):
            names = json.loads(document or b"[]")
            if isinstance(names, list) and all(isinstance(name, str) for name in names):
                return tuple(names)
        where = f"{self._store.location}/{self._key}"
        raise ArtifactError(where, "is corrupt: not a list of names", hint="remove the file")
