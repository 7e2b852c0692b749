"""What lists and promotions show beside a version: its main score, and the endpoints that serve it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import islice

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact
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
    """Whether the two scores are known to be of the same metric and the same rows."""

    def __str__(self) -> str:
        new = f"{self.new or 'no score'} ({self.new_version})"
        if self.old_version is None:
            return f"score: {new}"

        change = f"score: {self.old or 'no score'} ({self.old_version}) -> {new}"
        if self.old is None or self.new is None:
            return change
        if self.is_comparable:
            return f"{change}, on the same rows"
        if self.old.metric != self.new.metric:
            return f"{change}; not comparable: they are different metrics, and may be of different rows"
        if self.old.digest is None or self.new.digest is None:
            return f"{change}; not comparable: they may be of different rows, which were not recorded"
        return f"{change}; not comparable: they are of different rows, or were scored differently"


def choose_main_score(scores: Scores) -> MainScore | None:
    """Returns the first of MAIN_METRICS that is finite in `scores`, or None if there is no such metric."""
    return next(iter(_list_main_scores([scores])), None)


def compare_main_scores(store: Store, old: Artifact | None, new: Artifact) -> ScoreChange | None:
    """Chooses the scores to show when `new` replaces `old`. Returns None if neither version has a score.

    Scores of the same rows are preferred, also if they are of later evaluations, such as a gate's. Raises ArtifactError
    for a corrupt evaluation.
    """
    evaluations = list(islice(Evaluations(store).newest_first(new.name), MAX_EVALUATIONS))

    def list_scores(version: Artifact) -> list[MainScore]:
        evaluated = [evaluation.scores for evaluation in evaluations if evaluation.version == version.ref]
        return _list_main_scores([Scores.from_version(version), *evaluated])

    new_scores = list_scores(new)
    if old is None or old.id == new.id:
        return ScoreChange(None, None, new.ref, new_scores[0]) if new_scores else None

    old_scores = list_scores(old)
    pairs = [(before, after) for after in new_scores for before in old_scores if before.metric == after.metric]
    for before, after in pairs:
        if after.digest is not None and before.digest == after.digest:
            return ScoreChange(old.ref, before, new.ref, after, is_comparable=True)
    if pairs:
        before, after = pairs[0]
        return ScoreChange(old.ref, before, new.ref, after)
    if not old_scores and not new_scores:
        return None
    return ScoreChange(old.ref, next(iter(old_scores), None), new.ref, next(iter(new_scores), None))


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


def find_endpoints(store: Store) -> dict[str, list[str]] | None:
    """The endpoints that serve each version, by its `ref`. None, with a warning, if their leases cannot be read."""
    try:
        return list_served_versions(store)
    except (ArtifactError, PermissionError) as error:
        logger.warning("cannot tell where versions are served: %s", error)
        return None
