"""On-disk cache of a target's model outputs, so that an interrupted evaluation can resume."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.components.tasks._judge.session import REPLIES
from lmray.models.vision.processor import get_image_processor
from lmray.store.storage.files import sha256_json, write_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

FILES = "measured-*.json"


def result_cache_path(folder: Path, label: str) -> Path:
    """The cache file of target `label` in a run folder."""
    return folder / FILES.replace("*", label)


def clear_result_cache(folder: Path) -> None:
    for path in (*folder.glob(FILES), folder / REPLIES):
        path.unlink(missing_ok=True)


def count_cached_bytes(folder: Path) -> int:
    """The size of all that an interrupted evaluation in `folder` would not have to compute again."""
    num_bytes = 0
    for path in (*folder.glob(FILES), folder / REPLIES):
        with suppress(FileNotFoundError):
            num_bytes += path.stat().st_size
    return num_bytes


def make_processor_key(tokenizer: PreTrainedTokenizerBase) -> list[str]:
    """The part of a cache key for the model's image processor; empty for a text-only model."""
    return [] if (processor := get_image_processor(tokenizer)) is None else [processor.digest]


class ResultCache:
    """Losses, completions and log-likelihoods of one target, each computed once. In memory only if there is no path."""

    def __init__(
        self, path: Path | None = None, key: object = None, *, write: Callable[[Callable[[], None]], None] | None = None
    ):
        """`key` (JSON-serializable) covers everything that the outputs depend on; a different key discards the cache.
        `write` runs each write, for example with retries."""
        self._path = path
        self._key = sha256_json(key)
        self._write = write or (lambda action: action())
        stored = _read(path) if path else {}
        self.values: dict[str, Any] = stored["made"] if stored.get("key") == self._key else {}

    def get_or_compute(self, name: str, compute: Callable[[], Any]) -> Any:
        """The cached value of `name`, or else `compute()`. It is stored as JSON, so tuples may become lists."""
        if name not in self.values:
            self.values[name] = compute()
            if (path := self._path) is not None:
                self._write(lambda: write_json(path, {"key": self._key, "made": self.values}))
        return self.values[name]


def _read(path: Path) -> dict[str, Any]:
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
