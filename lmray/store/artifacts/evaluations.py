"""Evaluation history of an artifact: one object per evaluation in `artifacts/NAME/evaluations/`."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field

from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact
from lmray.store.artifacts.stages import encode_document
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import Store
from lmray.store.upgrade.registry import downgrade_evaluation, upgrade_evaluation

SCORING_RULES = 2
"""The version of the rules that score a generated answer. Raise it with any change that gives the same answer another
score, so that gates evaluate production again, and cached scores are not reused."""


def is_score(metric: str) -> bool:
    """Whether `metric` is measured on rows, unlike a size or a duration."""
    return metric.startswith(("eval.", "base.", "train.unquantized_")) or metric == "train.loss"


def make_digest(inputs: object) -> str:
    """The digest of a score with these `inputs`, which are JSON types; see `lmray.evaluate.score_digests`."""
    return sha256_json(inputs)[:16]


@dataclass(frozen=True)
class Scores:
    """The metrics of one model, and for each score a digest of what the score was measured on."""

    metrics: Mapping[str, float]
    digests: Mapping[str, str] = field(default_factory=dict)
    """The digest of each score, by metric. A score whose digest was not recorded has no entry."""

    @classmethod
    def from_version(cls, version: Artifact) -> Scores:
        """Returns the scores that `version` was registered with."""
        return cls(version.metrics, version.origin.get("score_digests", {}))

    def has(self, other: Scores) -> bool:
        """Whether all of the `other` scores are among these, with the same values and digests."""
        return other.metrics.items() <= self.metrics.items() and other.digests.items() <= self.digests.items()

    def select_comparable(self, digests: Mapping[str, str]) -> dict[str, float]:
        """Returns the metrics that may be compared with another model, whose scores have `digests`. A score must have
        the same digest. Other metrics, such as sizes, are always comparable."""
        same = {name for name, digest in digests.items() if self.digests.get(name) == digest}
        return {name: value for name, value in self.metrics.items() if name in same or not is_score(name)}


@dataclass(frozen=True)
class Evaluation:
    """One evaluation of one version."""

    version: str
    """`NAME@VERSION`."""
    asked: str
    """The digest of the evaluation job's settings. The settings name the data, but say nothing of its content."""
    metrics: Mapping[str, float]
    run: str
    """Folder of the run."""
    worse: Mapping[str, float] = field(default_factory=dict)
    """Metrics that regressed by more than allowed, each with its previous value."""
    time: float = 0.0
    """Seconds since the epoch."""
    digests: Mapping[str, str] = field(default_factory=dict)
    """By metric, the digest of the rows and of how they were scored. Empty if they were not recorded."""

    @property
    def scores(self) -> Scores:
        return Scores(self.metrics, self.digests)


class Evaluations:
    """The evaluation history of all artifacts in a store."""

    def __init__(self, store: Store):
        self._store = store

    def add(self, evaluation: Evaluation) -> None:
        name = evaluation.version.partition("@")[0]
        content = {**asdict(evaluation), "time": round(time.time(), 3)}
        key = f"artifacts/{name}/evaluations/{time.time_ns()}.json"
        for document_key, document in downgrade_evaluation(content, key).items():
            self._store.put(document_key, encode_document(document))

    def history(self, name: str) -> list[Evaluation]:
        """Evaluations of all versions of `name`, oldest first. Raises ArtifactError for a corrupt record."""
        return [self._read(key) for key in self._store.list(f"artifacts/{name}/evaluations")]

    def newest_first(self, name: str) -> Iterator[Evaluation]:
        """Like `history`, newest first and read lazily."""
        for key in reversed(list(self._store.list(f"artifacts/{name}/evaluations"))):
            yield self._read(key)

    def _read(self, key: str) -> Evaluation:
        try:
            record = json.loads(self._store.get(key) or b"")
            return Evaluation(**upgrade_evaluation(record, self._store, key))
        except (ValueError, TypeError):
            where = f"{self._store.location}/{key}"
            raise ArtifactError(where, "is not an evaluation record", hint="remove the file") from None
