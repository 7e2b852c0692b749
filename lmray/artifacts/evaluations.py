"""Evaluation history of an artifact: one object per evaluation in `artifacts/NAME/evaluations/`."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field

from lmray.artifacts.stages import encode_document
from lmray.errors import ArtifactError
from lmray.storage.store import Store


@dataclass(frozen=True)
class Evaluation:
    """One evaluation of one version."""

    version: str
    """`NAME@VERSION`."""
    asked: str
    """Digest of the tasks and their data; only evaluations with the same digest are comparable."""
    metrics: Mapping[str, float]
    run: str
    """Folder of the run."""
    worse: Mapping[str, float] = field(default_factory=dict)
    """Metrics that regressed by more than allowed, each with its previous value."""
    time: float = 0.0
    """Seconds since the epoch."""


class Evaluations:
    """The evaluation history of all artifacts in a store."""

    def __init__(self, store: Store):
        self._store = store

    def add(self, evaluation: Evaluation) -> None:
        name = evaluation.version.partition("@")[0]
        content = {**asdict(evaluation), "time": round(time.time(), 3)}
        key = f"artifacts/{name}/evaluations/{time.time_ns()}.json"
        self._store.put(key, encode_document(content))

    def history(self, name: str) -> list[Evaluation]:
        """Evaluations of all versions of `name`, oldest first. Raises ArtifactError for a corrupt record."""
        return [self._read(key) for key in self._store.list(f"artifacts/{name}/evaluations")]

    def newest_first(self, name: str) -> Iterator[Evaluation]:
        """Like `history`, newest first and read lazily."""
        for key in reversed(list(self._store.list(f"artifacts/{name}/evaluations"))):
            yield self._read(key)

    def _read(self, key: str) -> Evaluation:
        try:
            return Evaluation(**json.loads(self._store.get(key) or b""))
        except (ValueError, TypeError):
            where = f"{self._store.location}/{key}"
            raise ArtifactError(where, "is not an evaluation record", hint="remove the file") from None
