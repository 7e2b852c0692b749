"""What the lists of the model registry show beside a version: its main score, and the endpoints that serve it."""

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


def choose_main_score(scores: Scores) -> MainScore | None:
    """Returns the first of MAIN_METRICS that is finite in `scores`, or None if there is no such metric."""
    for pattern in MAIN_METRICS:
        for name, value in scores.metrics.items():
            if fnmatchcase(name, pattern) and isinstance(value, int | float) and math.isfinite(value):
                return MainScore(name, value, scores.digests.get(name))
    return None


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
