"""Regression checks: re-evaluates artifacts, such as the one in production, against their earlier evaluations.

A version's weights never change, but data, libraries and machines do, and stages move. So a version is compared with
its own first evaluation on the same rows. A new version is compared with the previously evaluated one, which is scored
again if it has no scores of these rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from lmray.common.logs import get_logger
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.config import dump_for_run_key
from lmray.errors import ConfigError, LmrayError, did_you_mean
from lmray.evaluate.versions import get_artifact_ref
from lmray.job import EvaluateJob, Target
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Evaluation, Evaluations, Scores
from lmray.store.metrics.names import SEEN_ROWS, get_metric
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import open_store
from lmray.store.upgrade.sections import to_digest_form

MAX_CLOCK_SKEW_S = 3600.0
"""Tolerated clock skew within a cluster."""
ScoreFn = Callable[[Target, Artifact], Scores]
"""Scores a version in place of a target of the job."""
UnseenScoreFn = Callable[[Target, Artifact, tuple[str, ...]], Scores]
"""The same, without the rows that the named versions were trained on."""
logger = get_logger(__name__)


def resolve_versions(job: EvaluateJob) -> dict[str, str]:
    """`NAME@VERSION` of each artifact target, by label; empty without `tolerances`. Raises ConfigError if no target is
    an artifact, and ArtifactError for an unknown one."""
    if not job.tolerances:
        return {}
    artifacts = Artifacts(open_store(job.storage))
    references = {target.label: ref for target in job.targets if (ref := get_artifact_ref(target)) is not None}
    if not references:
        hint = "name an adapter like `function-calls@production`"
        raise ConfigError("tolerances", "no target is an artifact, and only those have earlier evaluations", hint=hint)
    return {label: artifacts.find(reference).ref for label, reference in references.items()}


def pin_versions(job: EvaluateJob, versions: Mapping[str, str]) -> EvaluateJob:
    """A copy of `job` with targets pinned to `versions` (label -> `NAME@VERSION`), as a stage may move mid-run."""
    targets = tuple(_pin_target(target, versions.get(target.label)) for target in job.targets)
    return job.model_copy(update={"targets": targets})


@dataclass(frozen=True)
class EvaluationStatus:
    """A target's current version and its last evaluation."""

    label: str
    version: str
    """`NAME@VERSION`."""
    last: Evaluation | None
    """The latest evaluation with the same settings."""

    def is_due(self, *, interval_s: float, now: float) -> bool:
        """Whether the last evaluation is missing or at least `interval_s` seconds old."""
        return self.last is None or now - self.last.time >= interval_s


def get_evaluation_statuses(job: EvaluateJob, *, now: float) -> list[EvaluationStatus]:
    """The status of each artifact target's current version. `now` is a Unix time; records far in the future come from a
    wrong clock and are ignored. Raises the errors of `resolve_versions`."""
    evaluations = Evaluations(open_store(job.storage))
    labels = resolve_versions(job)
    statuses = []
    for target in [item for item in job.targets if item.label in labels]:
        version = labels[target.label]
        settings = _settings_digest(job, target)
        records = evaluations.newest_first(version.partition("@")[0])
        matching = (item for item in records if (item.version, item.asked) == (version, settings))
        last = next((item for item in matching if item.time < now + MAX_CLOCK_SKEW_S), None)
        statuses.append(EvaluationStatus(target.label, version, last))
    return statuses


def add_evaluation(job: EvaluateJob, target: Target, version: str, scores: Scores, *, run: str) -> None:
    """Adds the `scores` of `target`, which is `version`, to the artifact's history."""
    evaluation = Evaluation(version, _settings_digest(job, target), dict(scores.metrics), run, digests=scores.digests)
    Evaluations(open_store(job.storage)).add(evaluation)


def list_evaluations(job: EvaluateJob, version: Artifact) -> list[Evaluation]:
    """The evaluations of `version` with the settings of the job's last target, on any rows, oldest first."""
    settings = _settings_digest(job, job.targets[-1])
    history = Evaluations(open_store(job.storage)).history(version.name)
    return [item for item in history if item.version == version.ref and item.asked == settings]


def check_regressions(
    job: EvaluateJob,
    metrics_by_label: Mapping[str, Mapping[str, float]],
    pinned_versions: Mapping[str, str],
    *,
    run: str,
    digests_by_label: Mapping[str, Mapping[str, str]] | None = None,
    score: ScoreFn | None = None,
    score_unseen: UnseenScoreFn | None = None,
) -> list[str]:
    """Record the metrics of the targets in `pinned_versions` (label -> `NAME@VERSION`). Describe each regression beyond
    `job.tolerances`, and each comparison that cannot be made. `score` scores an earlier version on the job's rows.
    If that version was trained on some of them, `score_unseen` scores both versions on the others.
    Raises ConfigError for a tolerance on a metric that was not evaluated."""
    evaluations = Evaluations(open_store(job.storage))
    messages = []
    targets = [target for target in job.targets if target.label in pinned_versions]
    names = {version.partition("@")[0] for version in pinned_versions.values()}
    history = {name: evaluations.history(name) for name in names}  # before this run adds to them
    for target in targets:
        version = pinned_versions[target.label]
        metrics = metrics_by_label[target.label]
        _check_tolerances(job.tolerances, metrics)
        digests = (digests_by_label or {}).get(target.label, {})
        current = Evaluation(version, _settings_digest(job, target), dict(metrics), run, digests=digests)

        baseline = _find_baseline(job, target, current, history[version.partition("@")[0]], score)
        if score_unseen is not None and baseline.version != version and SEEN_ROWS in baseline.metrics:
            baseline, metrics = _score_on_unseen_rows(job, target, current, baseline.version, score_unseen)
        worse = _find_regressions(job.tolerances, baseline.metrics, metrics)
        evaluations.add(replace(current, worse=worse))
        for name, earlier in worse.items():
            suffix = "" if baseline.version == version else f" with {baseline.version}"
            messages.append(f"{version}: {name} is {metrics[name]:.4g}, was {earlier:.4g}{suffix}")
        if baseline.problem:
            hint = "to accept this version as the new baseline, run the job again"
            messages.append(f"{version} cannot be compared with {baseline.version}: {baseline.problem}; {hint}")
    return messages


def _pin_target(target: Target, version: str | None) -> Target:
    if version is None:
        return target
    if target.adapter is not None:
        return target.model_copy(update={"adapter": version})
    return target.model_copy(update={"model": f"{ARTIFACT_PREFIX}{version}"})


def _settings_digest(job: EvaluateJob, target: Target) -> str:
    """Digest of the evaluation settings; independent of other targets and of tolerances."""
    fields = to_digest_form("jobs", dump_for_run_key(job))
    fields["evaluate"].pop("group_by", None)  # it changes no score, so the earlier evaluations stay the baseline
    extra: list[int | str] = []
    if target.num_fewshot:
        extra.append(target.num_fewshot)
    if target.model is not None:
        extra.append("model")
    for judge in (task for task in job.evaluate.tasks if isinstance(task, JudgeConfig)):
        from lmray.components.tasks._judge.plan import (
            hash_judge,  # imports torch, unlike an endpoint's driver and gateway
        )

        extra.append(hash_judge(judge, job.storage))
    return sha256_json([*(fields[name] for name in ("model", "data", "evaluate")), *extra])


def _check_tolerances(tolerances: Mapping[str, float], metrics: Mapping[str, float]) -> None:
    for name in tolerances:
        if name not in metrics:
            allowed = ", ".join(other for other in metrics if get_metric(other).better)
            hint = did_you_mean(name, metrics)
            raise ConfigError(f"tolerances.{name}", "is not a metric of this evaluation", allowed=allowed, hint=hint)


@dataclass(frozen=True)
class _Baseline:
    """The version that an evaluation is compared with, and those of its metrics that are comparable."""

    version: str
    metrics: Mapping[str, float]
    problem: str = ""


def _find_baseline(
    job: EvaluateJob, target: Target, current: Evaluation, history: list[Evaluation], score: ScoreFn | None
) -> _Baseline:
    alike = [item for item in history if item.asked == current.asked]
    own = [item for item in alike if item.version == current.version]
    if own:
        metrics: dict[str, float] = {}
        for item in reversed(own):  # the first evaluation wins
            metrics |= _select_same_rows(item.scores, current)
        if not metrics.keys() >= job.tolerances.keys():
            logger.warning(f"{current.version} has no earlier scores of these rows, so these become its baseline")
        return _Baseline(current.version, metrics)

    # Another data file or another kind of version changes the settings, and must not switch the check off.
    is_new = all(item.version != current.version for item in history)
    earlier = history if is_new and not alike else alike
    versions = Artifacts(open_store(job.storage)).versions(current.version.partition("@")[0])
    registered = {version.ref: version for version in versions}
    for item in reversed(earlier):
        metrics = _select_same_rows(item.scores, current)
        if item.asked == current.asked and metrics.keys() >= job.tolerances.keys():
            return _Baseline(item.version, metrics)
        if score is not None and item.version in registered:
            return _score_baseline(job, target, current, registered[item.version], score)

    if earlier and score is not None:
        return _Baseline(earlier[-1].version, {}, "it has no scores of these rows, and was removed")
    return _Baseline(current.version, {})


def _score_baseline(
    job: EvaluateJob, target: Target, current: Evaluation, version: Artifact, score: ScoreFn
) -> _Baseline:
    logger.info(f"{version.ref} has no scores of these rows, and is evaluated again")
    try:
        metrics = _select_same_rows(score(target, version), current)
    except LmrayError as error:
        return _Baseline(version.ref, {}, str(error))

    if missing := ", ".join(name for name in job.tolerances if name not in metrics):
        return _Baseline(version.ref, metrics, f"its {missing} is over other tokens, unlike a score such as eval.f1")
    return _Baseline(version.ref, metrics)


def _score_on_unseen_rows(
    job: EvaluateJob, target: Target, current: Evaluation, earlier: str, score: UnseenScoreFn
) -> tuple[_Baseline, Mapping[str, float]]:
    """The baseline `earlier` and the metrics of the current version, on the rows that neither was trained on."""
    artifacts = Artifacts(open_store(job.storage))
    both = (earlier, current.version)
    try:
        before = score(target, artifacts.find(earlier), both)
        now = score(target, artifacts.find(current.version), both)
    except LmrayError as error:
        return _Baseline(earlier, {}, str(error)), current.metrics
    return _Baseline(earlier, before.select_comparable(now.digests)), now.metrics


def _select_same_rows(scores: Scores, current: Evaluation) -> dict[str, float]:
    """Every score of an evaluation job has a digest, so a record without any matches only a caller that gives none."""
    metrics = scores.metrics.items()
    return {name: value for name, value in metrics if scores.digests.get(name) == current.digests.get(name)}


def _find_regressions(
    tolerances: Mapping[str, float], before: Mapping[str, float], now: Mapping[str, float]
) -> dict[str, float]:
    """The metrics that regressed beyond their tolerance, with their earlier values."""
    regressed = {}
    for name, allowed in tolerances.items():
        if name in before:
            decline = now[name] - before[name] if get_metric(name).better == "min" else before[name] - now[name]
            if not decline <= allowed:  # also catches NaN
                regressed[name] = before[name]
    return regressed
