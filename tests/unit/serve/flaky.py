"""A store that counts its operations, and fails or hangs on demand."""

from __future__ import annotations

import threading
from pathlib import Path

from lmray.store.storage.file_store import FileStore


class FlakyStore(FileStore):
    def __init__(self, root: Path):
        super().__init__(root)
        self.is_down, self.responds = False, threading.Event()
        self.responds.set()
        self.num_reads = self.num_writes = 0

    def get(self, key: str) -> bytes | None:
        self.num_reads += 1
        self._check()
        return super().get(key)

    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool:
        self.num_writes += 1
        self._check()
        return super().compare_and_swap(key, expected, content)

    def _check(self) -> None:
        assert self.responds.wait(60)
        if self.is_down:
            raise OSError(5, "Input/output error")
