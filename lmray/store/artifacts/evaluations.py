"""Evaluation history of an artifact: one object per evaluation in `artifacts/NAME/evaluations/`."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Literal

from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact
from lmray.store.artifacts.stages import encode_document
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import Store
from lmray.store.upgrade.registry import downgrade_evaluation, upgrade_evaluation

SCORING_RULES = 2
"""The version of the rules that score a generated answer. Raise it with any change that gives the same answer another
score, so that gates evaluate production again, and cached scores are not reused."""
SEEN_ROWS = "data.seen_rows"
"""The metric of that name in `lmray.store.metrics.names`, which this package may not import."""
_KEY_VERSION = re.compile(r"/\d+-(\w+)\.json$")
Intervals = Mapping[str, Mapping[str, float]]
"""By metric, a 95 % confidence interval: its `low` and `high`. That of a difference has its `delta` too."""


def is_score(metric: str) -> bool:
    """Whether `metric` is measured on rows, unlike a size or a duration."""
    return metric.startswith(("eval.", "base.", "train.unquantized_")) or metric == "train.loss"


def make_digest(inputs: object) -> str:
    """The digest of a score with these `inputs`, which are JSON types; see `lmray.evaluate.score_digests`."""
    return sha256_json(inputs)[:16]


def select_bounds(intervals: Intervals) -> dict[str, dict[str, float]]:
    """What the registry keeps of the `intervals` or the `deltas` of a result."""
    return {name: {key: one[key] for key in ("delta", "low", "high") if key in one} for name, one in intervals.items()}


def negate_bounds(differences: Intervals) -> dict[str, dict[str, float]]:
    """The intervals of `differences`, as the other model sees them."""
    return {
        name: {"delta": -one["delta"], "low": -one["high"], "high": -one["low"]} for name, one in differences.items()
    }


@dataclass(frozen=True)
class Scores:
    """The metrics of one model, and for each score a digest of what the score was measured on."""

    metrics: Mapping[str, float]
    digests: Mapping[str, str] = field(default_factory=dict)
    """The digest of each score, by metric. A score whose digest was not recorded has no entry."""
    intervals: Intervals = field(default_factory=dict)
    differences: Mapping[str, Intervals] = field(default_factory=dict)
    """By the `NAME@VERSION` of a version that was scored on the same rows: the intervals of these scores minus
    that version's scores. `lmray.evaluate.verdict` adds those from the base model and the most frequent label."""

    @property
    def has_seen_rows(self) -> bool:
        """Whether the scores count rows that the model was trained on. Such scores decide nothing."""
        return bool(self.metrics.get(SEEN_ROWS))

    @classmethod
    def from_version(cls, version: Artifact) -> Scores:
        """Returns the scores that `version` was registered with."""
        return cls(version.metrics, version.origin.get("score_digests", {}), version.origin.get("score_intervals", {}))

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
    intervals: Intervals = field(default_factory=dict)
    differences: Mapping[str, Intervals] = field(default_factory=dict)
    """As in `Scores`."""
    check: Literal["passed", "failed", "accepted"] | None = None
    """The outcome, if the evaluation is a regression check. An acceptance is a copy of the check that has failed."""
    is_unquantized: bool = False
    """Whether the version is known to have run without `model.quantization`, which no digest tells."""

    @classmethod
    def from_scores(
        cls, version: str, asked: str, scores: Scores, run: str, *, is_unquantized: bool = False
    ) -> Evaluation:
        return cls(
            version,
            asked,
            dict(scores.metrics),
            run,
            digests=scores.digests,
            intervals=scores.intervals,
            differences=scores.differences,
            is_unquantized=is_unquantized,
        )

    @property
    def scores(self) -> Scores:
        return Scores(self.metrics, self.digests, self.intervals, self.differences)


class Evaluations:
    """The evaluation history of all artifacts in a store."""

    def __init__(self, store: Store):
        self._store = store

    def add(self, evaluation: Evaluation) -> None:
        name, _, digits = evaluation.version.partition("@")
        content = {**asdict(evaluation), "time": round(time.time(), 3)}
        key = f"artifacts/{name}/evaluations/{time.time_ns()}-{digits}.json"
        for document_key, document in downgrade_evaluation(content, key).items():
            self._store.put(document_key, encode_document(document))

    def history(self, name: str) -> list[Evaluation]:
        """Evaluations of all versions of `name`, oldest first. Raises ArtifactError for a corrupt record."""
        return [self._read(key) for key in self._store.list(f"artifacts/{name}/evaluations")]

    def newest_first(self, name: str) -> Iterator[Evaluation]:
        """Like `history`, newest first and read lazily."""
        for key in reversed(list(self._store.list(f"artifacts/{name}/evaluations"))):
            yield self._read(key)

    def of_version(self, ref: str, *, oldest_first: bool = False) -> Iterator[Evaluation]:
        """The evaluations of the version `ref`, newest first. A record whose key names another version is not read."""
        name, _, digits = ref.partition("@")
        keys = list(self._store.list(f"artifacts/{name}/evaluations"))
        if not oldest_first:
            keys.reverse()

        for key in keys:
            named = _KEY_VERSION.search(key)
            if named is not None and named[1] != digits:
                continue
            evaluation = self._read(key)
            if evaluation.version == ref:
                yield evaluation

    def _read(self, key: str) -> Evaluation:
        try:
            record = json.loads(self._store.get(key) or b"")
            return Evaluation(**upgrade_evaluation(record, self._store, key))
        except (ValueError, TypeError):
            where = f"{self._store.location}/{key}"
            raise ArtifactError(where, "is not an evaluation record", hint="remove the file") from None
