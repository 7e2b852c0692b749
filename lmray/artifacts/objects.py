"""Files of artifacts, each kept once under the digest of what it holds: `objects/DIGEST` of a store."""

from __future__ import annotations

from pathlib import Path

from lmray.storage.files import sha256_file
from lmray.storage.store import Store

FOLDER = "objects"


class Objects:
    """All files in a store, whichever artifacts list them."""

    def __init__(self, store: Store):
        self.store = store

    def place(self, digest: str) -> str:
        """Where a person finds the file."""
        return f"{self.store.place}/{_key(digest)}"

    def is_intact(self, digest: str) -> bool:
        """Reads the whole file."""
        return self.store.digest(_key(digest)) == digest

    def keep(self, digest: str, file: Path) -> None:
        """Stores `file`, unless it is there and intact."""
        if not self.is_intact(digest):
            self.store.put(_key(digest), file)

    def fetch(self, digest: str, file: Path) -> bool:
        """Brings what was kept to the new `file`; says whether it is what was kept."""
        return self.store.fetch(_key(digest), file) and sha256_file(file) == digest


def _key(digest: str) -> str:
    return f"{FOLDER}/{digest}"
