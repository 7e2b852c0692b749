"""What lists and promotions show beside a version: its main score, and the endpoints that serve it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import islice

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.evaluations import Evaluations, Scores
from lmray.store.artifacts.leases import list_served_versions
from lmray.store.storage.store import Store

MAIN_METRICS = (
    "eval.accuracy",
    "eval.macro_f1",
    "eval.ndcg_at_10",
    "eval.json_match",
    "eval.judge_score",
    "eval.judge_win_rate",
    "eval.episode_reward",
    "eval.multiple_choice",
    "eval.chrf",
    "eval.bleu",
    "eval.rougeL",
    "eval.f1",
    "eval.exact_match",
    "eval.greedy_reward",
    "eval.reward",
    "eval.preference_accuracy",
    "eval.rollout_loss",
    "eval.loss",
    "eval.lm_eval.*.acc",
)
"""The metrics that can be a version's main score, best first: a task's score, then a method's score, then a loss."""
MAX_EVALUATIONS = 20
"""How many of an artifact's latest evaluations a list reads. An endpoint may add an evaluation every hour."""
SEEN_ROWS = "data.seen_rows"
"""The metric of that name in `lmray.store.metrics.names`, which this package may not import."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class MainScore:
    """The one metric that stands for a version in a list."""

    metric: str
    value: float
    digest: str | None = None
    """The digest of the scored rows, if it was recorded. Only scores with the same digest can be compared."""

    def __str__(self) -> str:
        return f"{self.metric.removeprefix('eval.')}={self.value:.4g}"


@dataclass(frozen=True)
class ScoreChange:
    """The main scores of the version that a stage holds, and of the version that replaces it."""

    old_version: str | None
    """`NAME@VERSION`; None if no other version is replaced."""
    old: MainScore | None
    new_version: str
    new: MainScore | None
    is_comparable: bool = False
    """Whether the two scores are known to be of the same metric and the same rows, without `seen_rows`."""
    seen_rows: Mapping[str, int] = field(default_factory=dict)
    """By `NAME@VERSION`, how many of its scored rows a version was trained on, if any."""

    def __str__(self) -> str:
        seen = [f"{ref} was trained on {count:,} of its scored rows" for ref, count in self.seen_rows.items()]
        return "; ".join([self._describe_scores(), *seen])

    def _describe_scores(self) -> str:
        new = f"{self.new or 'no score'} ({self.new_version})"
        if self.old_version is None:
            return f"score: {new}"

        change = f"score: {self.old or 'no score'} ({self.old_version}) -> {new}"
        if self.old is None or self.new is None:
            return change
        if self.is_comparable:
            return f"{change}, on the same rows"
        if self.seen_rows:
            return f"{change}; not comparable"
        if self.old.metric != self.new.metric:
            return f"{change}; not comparable: they are different metrics, and may be of different rows"
        if self.old.digest is None or self.new.digest is None:
            return f"{change}; not comparable: they may be of different rows, which were not recorded"
        return f"{change}; not comparable: they are of different rows, or were scored differently"


def choose_main_score(scores: Scores) -> MainScore | None:
    """Returns the first of MAIN_METRICS that is finite in `scores`, or None if there is no such metric."""
    return next(iter(_list_main_scores([scores])), None)


def list_validation_scores(metrics: Iterable[str]) -> list[str]:
    """The names of the validation scores among `metrics`, in the order of MAIN_METRICS and then in their own order."""

    def rank(name: str) -> int:
        matches = (index for index, pattern in enumerate(MAIN_METRICS) if fnmatchcase(name, pattern))
        return next(matches, len(MAIN_METRICS))

    return sorted((name for name in metrics if name.startswith("eval.") and name != "eval.seconds"), key=rank)


def compare_main_scores(store: Store, old: Artifact | None, new: Artifact) -> ScoreChange | None:
    """Chooses the scores to show when `new` replaces `old`. Returns None if neither version has a score.

    Scores of the same rows are preferred, also if they are of later evaluations, such as a gate's. Raises ArtifactError
    for a corrupt evaluation.
    """
    evaluations = list(islice(Evaluations(store).newest_first(new.name), MAX_EVALUATIONS))
    seen: dict[tuple[str, MainScore], int] = {}

    def list_scores(version: Artifact) -> list[MainScore]:
        """The version's scores. Those that include seen rows come last."""
        evaluated = [evaluation.scores for evaluation in evaluations if evaluation.version == version.ref]
        measurements = [Scores.from_version(version), *evaluated]
        for scores in measurements:
            if count := scores.metrics.get(SEEN_ROWS):
                seen.update({(version.ref, score): int(count) for score in _list_main_scores([scores])})
        return sorted(_list_main_scores(measurements), key=lambda score: (version.ref, score) in seen)

    def make_change(old_ref: str | None, before: MainScore | None, after: MainScore | None) -> ScoreChange:
        shown = [(old_ref, before), (new.ref, after)]
        seen_rows = {ref: count for (ref, score), count in seen.items() if (ref, score) in shown}
        is_comparable = before is not None and after is not None and _has_same_rows(before, after) and not seen_rows
        return ScoreChange(old_ref, before, new.ref, after, is_comparable, seen_rows)

    new_scores = list_scores(new)
    if old is None or old.id == new.id:
        return make_change(None, None, new_scores[0]) if new_scores else None

    old_scores = list_scores(old)
    pairs = [(before, after) for after in new_scores for before in old_scores if before.metric == after.metric]
    for before, after in pairs:
        if _has_same_rows(before, after):
            return make_change(old.ref, before, after)
    if pairs:
        return make_change(old.ref, *pairs[0])
    if not old_scores and not new_scores:
        return None
    return make_change(old.ref, next(iter(old_scores), None), next(iter(new_scores), None))


def _has_same_rows(before: MainScore, after: MainScore) -> bool:
    return before.metric == after.metric and after.digest is not None and before.digest == after.digest


def _list_main_scores(measurements: Sequence[Scores]) -> list[MainScore]:
    """Returns the finite scores of `measurements` in the order of MAIN_METRICS."""
    found = []
    for pattern in MAIN_METRICS:
        for scores in measurements:
            for name, value in scores.metrics.items():
                if fnmatchcase(name, pattern) and isinstance(value, int | float) and math.isfinite(value):
                    found.append(MainScore(name, value, scores.digests.get(name)))
    return found


def find_main_scores(store: Store, versions: Sequence[Artifact]) -> dict[str, MainScore | None]:
    """Returns the main score of each of one artifact's `versions`, by the version's `ref`.

    A version that was registered without a score, as by an import, gets the score of its latest evaluation.
    """
    scores = {version.ref: choose_main_score(Scores.from_version(version)) for version in versions}
    if all(scores.values()):
        return scores

    name = versions[0].name
    try:
        for evaluation in islice(Evaluations(store).newest_first(name), MAX_EVALUATIONS):
            if evaluation.version in scores and scores[evaluation.version] is None:
                scores[evaluation.version] = choose_main_score(evaluation.scores)
            if all(scores.values()):
                break
    except (ArtifactError, PermissionError) as error:
        logger.warning("scores of `%s` may be missing: %s", name, error)
    return scores


def check_name(registry: Artifacts, name: str) -> None:
    """Raises ArtifactError unless `name` is an artifact's name alone. It reads no version, since one may be damaged."""
    ref = ArtifactRef.parse(name)
    if ref.at is not None:
        raise ArtifactError(f"artifact `{ref}`", "is not a name alone", hint=f"leave out `@{ref.at}`")
    if not registry.store.list(f"artifacts/{name}/versions"):
        registry.find(ref)  # its error lists the names


def find_endpoints(store: Store) -> dict[str, list[str]] | None:
    """The endpoints that serve each version, by its `ref`. None, with a warning, if their leases cannot be read."""
    try:
        return list_served_versions(store)
    except (ArtifactError, PermissionError) as error:
        logger.warning("cannot tell where versions are served: %s", error)
        return None
