"""What lists and promotions show beside a version: its main score, and the endpoints that serve it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from itertools import islice
from typing import Any

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.evaluations import SEEN_ROWS, Evaluations, Scores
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
"""How many of the latest evaluations are read: of an artifact by a list, and of each version by a promotion. An
endpoint may add an evaluation every hour."""
PluginScore = Mapping[str, str]
"""Empty, or a plug-in's metric that is a version's main score, with `min` or `max` for the better direction. The
version records it, since whoever promotes may not have the plug-in."""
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
    interval: tuple[float, float] | None = None
    """The 95 % confidence interval of the new score minus the old score, if they are comparable and have intervals."""
    is_worse: bool = False
    """Whether the new version's main score is worse than the old version's beyond `interval`."""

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
        if self.interval is not None:
            low, high = self.interval
            difference = f"{self.new.value - self.old.value:+.3g} [{low:+.3g}, {high:+.3g}]"
            return f"{change}, on the same rows; difference {difference}"
        if self.is_comparable:
            return f"{change}, on the same rows"
        if self.seen_rows:
            return f"{change}; not comparable"
        if self.old.metric != self.new.metric:
            return f"{change}; not comparable: they are different metrics, and may be of different rows"
        if self.old.digest is None or self.new.digest is None:
            return f"{change}; not comparable: they may be of different rows, which were not recorded"
        return f"{change}; not comparable: they are of different rows, or were scored differently"


def get_plugin_score(origin: Mapping[str, Any]) -> PluginScore:
    return origin.get("plugin_score", {})


def list_main_metrics(metrics: Mapping[str, float], plugin: PluginScore) -> list[str]:
    """Those of `plugin` and MAIN_METRICS that are finite in `metrics`, best first."""
    return [score.metric for score in _list_main_scores([Scores(metrics)], plugin)]


def choose_main_score(scores: Scores) -> MainScore | None:
    """Returns the first of MAIN_METRICS that is finite in `scores`, or None if there is no such metric."""
    return next(iter(_list_main_scores([scores], {})), None)


def list_validation_scores(metrics: Iterable[str]) -> list[str]:
    """The names of the validation scores among `metrics`, in the order of MAIN_METRICS and then in their own order."""

    def rank(name: str) -> int:
        matches = (index for index, pattern in enumerate(MAIN_METRICS) if fnmatchcase(name, pattern))
        return next(matches, len(MAIN_METRICS))

    return sorted((name for name in metrics if name.startswith("eval.") and name != "eval.seconds"), key=rank)


@dataclass(frozen=True)
class _Measurement:
    """The scores that a version got at one time: at its registration, or in an evaluation."""

    time: float
    scores: Scores
    quantization: str | None
    """None for a score without `model.quantization`. Else it stands for that setting, which no digest tells."""
    asked: str | None = None
    """As in `Evaluation`. None for a registration."""

    def is_quantized_like(self, other: _Measurement) -> bool:
        """An evaluation need not tell its quantization, but equal settings have the same one."""
        return self.quantization == other.quantization or (self.asked is not None and self.asked == other.asked)


def compare_main_scores(store: Store, old: Artifact | None, new: Artifact) -> ScoreChange | None:
    """Chooses the scores to show when `new` replaces `old`: the newest comparison on the same rows, or else each
    version's main score. Returns None if neither version has a score. Raises ArtifactError for a corrupt evaluation."""
    of_new = _read_measurements(store, new)
    plugin = get_plugin_score(new.origin)
    if old is None or old.id == new.id:
        return _show_side_by_side(None, [], new.ref, of_new, plugin)

    of_old = _read_measurements(store, old)
    of_old += _recall_measurements(old.ref, of_old, of_new)
    comparisons = _list_comparisons(old.ref, of_old, new.ref, of_new, plugin)
    if not comparisons:
        return _show_side_by_side(old.ref, of_old, new.ref, of_new, plugin)

    for index, change in enumerate(comparisons):
        if change.is_worse and not any(overturns(later, change, plugin) for later in comparisons[:index]):
            return change
    return comparisons[0]


def overturns(later: ScoreChange, worse: ScoreChange, plugin: PluginScore) -> bool:
    """Whether a `later` comparison replaces one in which the new version was `worse`. A lesser metric says nothing
    about that score, and neither do rows that are too few to rule out the earlier difference."""
    assert later.new is not None and worse.new is not None and worse.old is not None and worse.interval is not None
    if later.new.metric != worse.new.metric:
        return list_main_metrics({worse.new.metric: 0, later.new.metric: 0}, plugin)[0] == later.new.metric
    if later.interval is None:
        return False

    low, high = later.interval
    is_vaguer = high - low > worse.interval[1] - worse.interval[0]
    return not (is_vaguer and low <= worse.new.value - worse.old.value <= high)


def _read_measurements(store: Store, version: Artifact) -> list[_Measurement]:
    """The scores of the version's registration, and then those of its latest evaluations, newest first. Its first
    evaluation is always among them, since that is where its training has compared it with production."""
    evaluations = list(islice(Evaluations(store).of_version(version.ref), MAX_EVALUATIONS))
    if len(evaluations) == MAX_EVALUATIONS:
        evaluations += islice(Evaluations(store).of_version(version.ref, oldest_first=True), 1)
    measurements = [_Measurement(0.0, Scores.from_version(version), version.scored_quantization)]
    for one in evaluations:
        measurements.append(_Measurement(one.time, one.scores, None if one.is_unquantized else one.asked, one.asked))
    return measurements


def _recall_measurements(
    old_ref: str, of_old: Sequence[_Measurement], of_new: Sequence[_Measurement]
) -> list[_Measurement]:
    """The old version's scores that only the new version's differences still tell, after many later evaluations."""
    known = {(*item, one.quantization) for one in of_old for item in one.scores.digests.items()}
    recalled = []
    for one in of_new:
        metrics = {}
        for name, difference in one.scores.differences.get(old_ref, {}).items():
            is_known = (name, one.scores.digests.get(name), one.quantization) in known
            if "delta" in difference and name in one.scores.metrics and not is_known:
                metrics[name] = one.scores.metrics[name] - difference["delta"]
        recalled.append(replace(one, scores=Scores(metrics, one.scores.digests)))
    return recalled


def _list_comparisons(
    old_ref: str, of_old: Sequence[_Measurement], new_ref: str, of_new: Sequence[_Measurement], plugin: PluginScore
) -> list[ScoreChange]:
    """A comparison for each two measurements that share a score of the same unseen rows, newest first."""
    of_old = [one for one in of_old if not one.scores.has_seen_rows]
    of_new = [one for one in of_new if not one.scores.has_seen_rows]
    main_scores = _list_main_scores([one.scores for one in of_new], plugin)
    has_task_score = any(score.metric in plugin or not _is_loss(score.metric) for score in main_scores)

    pairs = [(before, after) for before in of_old for after in of_new if before.is_quantized_like(after)]
    pairs.sort(key=lambda pair: sorted((one.time for one in pair), reverse=True), reverse=True)
    comparisons = []
    for before, after in pairs:
        shared = _find_shared_score(before.scores, after.scores, plugin)
        if shared is None:
            continue

        old, new = shared
        alike = [one for one in of_new if one.is_quantized_like(after)]
        interval = _find_paired_interval(old_ref, old, new, alike)
        interval = interval or combine_intervals(new.metric, before.scores, after.scores)
        # DPO, for one, raises the loss of a better model.
        is_main = new.metric in plugin or not (has_task_score and _is_loss(new.metric))
        is_worse = is_main and interval is not None and is_decline(new.metric, interval, plugin)
        comparisons.append(ScoreChange(old_ref, old, new_ref, new, True, interval=interval, is_worse=is_worse))
    return comparisons


def _find_shared_score(before: Scores, after: Scores, plugin: PluginScore) -> tuple[MainScore, MainScore] | None:
    """The best of MAIN_METRICS that both have of the same rows."""
    old_scores = {(score.metric, score.digest): score for score in _list_main_scores([before], plugin)}
    for new in _list_main_scores([after], plugin):
        if new.digest is not None and (new.metric, new.digest) in old_scores:
            return old_scores[new.metric, new.digest], new
    return None


def _find_paired_interval(
    old_ref: str, old: MainScore, new: MainScore, of_new: Sequence[_Measurement]
) -> tuple[float, float] | None:
    """The narrowest recorded interval of these scores' difference, which is that of a row-by-row comparison if there
    was one. It outlasts a repeated evaluation of one version."""
    intervals = []
    for measurement in of_new:
        paired = measurement.scores.differences.get(old_ref, {}).get(new.metric)
        if paired is None or measurement.scores.digests.get(new.metric) != new.digest:
            continue
        if paired["low"] <= new.value - old.value <= paired["high"] and paired["low"] < paired["high"]:
            intervals.append((paired["low"], paired["high"]))
    return min(intervals, key=lambda interval: interval[1] - interval[0], default=None)


def combine_intervals(metric: str, before: Scores, after: Scores) -> tuple[float, float] | None:
    """The interval of `after` minus `before` in `metric`, from each score's own interval (Newcombe 1998, method 10).

    A score without an interval is taken to be as uncertain as the other score, since their rows are the same. Returns
    None if neither score has an interval."""
    margins = []
    for scores in (before, after):
        if (interval := scores.intervals.get(metric)) is not None:
            value = scores.metrics[metric]
            margins.append((value - interval["low"], interval["high"] - value))
    if not margins:
        return None

    old_below, old_above = margins[0]
    new_below, new_above = margins[-1]
    difference = after.metrics[metric] - before.metrics[metric]
    return difference - math.hypot(new_below, old_above), difference + math.hypot(new_above, old_below)


def is_decline(metric: str, interval: tuple[float, float], plugin: PluginScore) -> bool:
    """Whether the whole `interval` of a difference in the main score `metric` is on the worse side of zero."""
    low, high = interval
    is_lower_better = plugin[metric] == "min" if metric in plugin else _is_loss(metric)
    return low > 0 if is_lower_better else high < 0


def _is_loss(metric: str) -> bool:
    """Of MAIN_METRICS, only the losses are better when they are lower."""
    return metric.endswith("loss")


def _show_side_by_side(
    old_ref: str | None,
    of_old: Sequence[_Measurement],
    new_ref: str,
    of_new: Sequence[_Measurement],
    plugin: PluginScore,
) -> ScoreChange | None:
    """Each version's main score, in a metric that both versions have if there is one."""
    old_scores = _count_seen_rows(of_old, plugin)
    new_scores = _count_seen_rows(of_new, plugin)
    if not old_scores and not new_scores:
        return None

    pairs = [(old, new) for new in new_scores for old in old_scores if old.metric == new.metric]
    same_rows = [(old, new) for old, new in pairs if new.digest is not None and old.digest == new.digest]
    old, new = [*same_rows, *pairs, (next(iter(old_scores), None), next(iter(new_scores), None))][0]

    seen_rows = {}
    if old is not None and old_scores[old]:
        seen_rows[old_ref] = old_scores[old]
    if new is not None and new_scores[new]:
        seen_rows[new_ref] = new_scores[new]
    return ScoreChange(old_ref, old, new_ref, new, seen_rows=seen_rows)


def _count_seen_rows(measurements: Sequence[_Measurement], plugin: PluginScore) -> dict[MainScore, int]:
    """A version's scores, each with the number of its rows that the version was trained on. Fair scores come first."""
    counts = dict.fromkeys(_list_main_scores([one.scores for one in measurements], plugin), 0)
    for one in measurements:
        if one.scores.has_seen_rows:
            counts |= dict.fromkeys(_list_main_scores([one.scores], plugin), int(one.scores.metrics[SEEN_ROWS]))
    return dict(sorted(counts.items(), key=lambda item: item[1] > 0))


def _list_main_scores(measurements: Sequence[Scores], plugin: PluginScore) -> list[MainScore]:
    """Returns the finite scores of `measurements`: that of `plugin`, and then in the order of MAIN_METRICS."""
    found = []
    for pattern in (*plugin, *MAIN_METRICS):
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
            is_missing = evaluation.version in scores and scores[evaluation.version] is None
            if is_missing and not evaluation.scores.has_seen_rows:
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
