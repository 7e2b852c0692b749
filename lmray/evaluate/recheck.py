"""Records the evaluations of versions, and checks them for regressions.

A version's weights never change, but data, libraries and machines do, and stages move. So a regression check compares a
version with its own first check on the same rows. A new version is compared with the version that has passed last,
which is scored again if it has no scores of these rows. A check that has failed is no baseline until it is accepted.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.config import dump_for_run_key
from lmray.errors import ArtifactError, ConfigError, LmrayError, did_you_mean
from lmray.evaluate.versions import get_artifact_ref
from lmray.job import EvaluateJob, Target
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Evaluation, Evaluations, Scores
from lmray.store.artifacts.fingerprints import read_trained_rows
from lmray.store.audit.log import record
from lmray.store.metrics.names import get_metric
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import open_store
from lmray.store.storage.target import format_local_option
from lmray.store.upgrade.sections import to_digest_form

MAX_CLOCK_SKEW_S = 3600.0
"""Tolerated clock skew within a cluster."""
ScoreFn = Callable[[Target, Artifact, tuple[str, ...]], Scores]
"""Scores a version in place of a target of the job, without the rows that it or the named versions were trained on."""
logger = get_logger(__name__)


def find_versions(job: EvaluateJob) -> dict[str, str]:
    """`NAME@VERSION` of each target that is an artifact, by label. Raises ArtifactError for an unknown artifact."""
    artifacts = Artifacts(open_store(job.storage))
    references = {target.label: get_artifact_ref(target) for target in job.targets}
    return {label: artifacts.find(ref).ref for label, ref in references.items() if ref is not None}


def resolve_versions(job: EvaluateJob) -> dict[str, str]:
    """`find_versions` for a regression check; empty without `tolerances`. Raises ConfigError if no target is an
    artifact."""
    if not job.tolerances:
        return {}
    versions = find_versions(job)
    if not versions:
        hint = "name an adapter like `function-calls@production`"
        raise ConfigError("tolerances", "no target is an artifact, and only those have earlier evaluations", hint=hint)
    return versions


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
    """The latest regression check with the same settings."""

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
        matching = (item for item in evaluations.of_version(version) if item.check and item.asked == settings)
        last = next((item for item in matching if item.time < now + MAX_CLOCK_SKEW_S), None)
        statuses.append(EvaluationStatus(target.label, version, last))
    return statuses


def add_evaluation(job: EvaluateJob, target: Target, version: str, scores: Scores, *, run: str) -> None:
    """Adds the `scores` of `target`, which is `version`, to the artifact's history. A store that refuses this gets a
    warning, since whoever may only read the registry may still evaluate."""
    evaluation = _make_evaluation(job, target, version, scores, run)
    try:
        Evaluations(open_store(job.storage)).add(evaluation)
    except (OSError, LmrayError) as error:
        logger.warning(f"the scores of {version} are not recorded with it: {error}")


def list_evaluations(job: EvaluateJob, version: Artifact) -> list[Evaluation]:
    """The evaluations of `version` with the settings of the job's last target, on any rows, oldest first."""
    settings = _settings_digest(job, job.targets[-1])
    newest_first = Evaluations(open_store(job.storage)).of_version(version.ref)
    return [item for item in newest_first if item.asked == settings][::-1]


def check_regressions(
    job: EvaluateJob,
    scores_by_label: Mapping[str, Scores],
    pinned_versions: Mapping[str, str],
    *,
    run: str,
    score: ScoreFn | None = None,
) -> list[str]:
    """Records the scores of the targets in `pinned_versions` (label -> `NAME@VERSION`). Describes each regression
    beyond `job.tolerances`, and each comparison that cannot be made. `score` scores a version on the job's rows.
    Raises ConfigError for a tolerance on a metric that was not evaluated."""
    evaluations = Evaluations(open_store(job.storage))
    messages = []
    targets = [target for target in job.targets if target.label in pinned_versions]
    names = {version.partition("@")[0] for version in pinned_versions.values()}
    history = {name: evaluations.history(name) for name in names}  # before this run adds to them
    for target in targets:
        version = pinned_versions[target.label]
        current = _make_evaluation(job, target, version, scores_by_label[target.label], run)
        _check_tolerances(job.tolerances, current.metrics)

        baseline = _find_baseline(job, target, current, history[version.partition("@")[0]], score)
        metrics = baseline.current or current.metrics
        worse = _find_regressions(job.tolerances, baseline.metrics, metrics)
        evaluations.add(replace(current, worse=worse, check="failed" if worse or baseline.problem else "passed"))

        problems = []
        for name, earlier in worse.items():
            suffix = "" if baseline.version == version else f" with {baseline.version}"
            problems.append(f"{version}: {name} is {metrics[name]:.4g}, was {earlier:.4g}{suffix}")
        if baseline.problem:
            problems.append(f"{version} cannot be compared with {baseline.version}: {baseline.problem}")
        if problems:
            place = f" --store {shlex.quote(job.storage)}" if job.storage else format_local_option()
            problems[-1] += (
                f"; to accept this as the new baseline: lmray evaluate --accept {version}{redact_urls(place)}"
            )
        messages += problems
    return messages


def accept_regressions(artifacts: Artifacts, ref: str) -> list[Evaluation]:
    """Makes the scores of each check that the version `ref` has failed last the baseline of that check.

    Returns:
        The checks that had failed.

    Raises:
        ArtifactError: The version is unknown, or fails no check.
    """
    version = artifacts.find(ref)
    evaluations = Evaluations(artifacts.store)
    latest: dict[str, Evaluation] = {}
    for item in evaluations.of_version(version.ref):
        if item.check is not None:
            latest.setdefault(item.asked, item)

    failed = [item for item in latest.values() if item.check == "failed"]
    if not failed:
        hint = "name the version that the check's message names, as NAME@VERSION"
        raise ArtifactError(version.ref, "fails no regression check", hint=hint)
    for item in failed:
        evaluations.add(replace(item, worse={}, check="accepted"))
        record(artifacts.store, "regression.accept", version.ref, run=item.run, earlier=dict(item.worse))
    return failed


def _pin_target(target: Target, version: str | None) -> Target:
    if version is None:
        return target
    if target.adapter is not None:
        return target.model_copy(update={"adapter": version})
    return target.model_copy(update={"model": f"{ARTIFACT_PREFIX}{version}"})


def _make_evaluation(job: EvaluateJob, target: Target, version: str, scores: Scores, run: str) -> Evaluation:
    is_unquantized = job.model.quantization is None
    return Evaluation.from_scores(version, _settings_digest(job, target), scores, run, is_unquantized=is_unquantized)


def _settings_digest(job: EvaluateJob, target: Target) -> str:
    """Digest of the evaluation settings; independent of other targets and of tolerances."""
    fields = to_digest_form("jobs", dump_for_run_key(job))
    fields["evaluate"].pop("group_by", None)  # it changes no score, so the earlier evaluations stay the baseline
    if fields["data"] is not None:
        del fields["data"]["score_seen_rows"]  # the digest of a score tells its rows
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
    current: Mapping[str, float] | None = None
    """The metrics of the checked version on the rows of `metrics`, if those are fewer than the job's."""


def _find_baseline(
    job: EvaluateJob, target: Target, current: Evaluation, history: list[Evaluation], score: ScoreFn | None
) -> _Baseline:
    usable = [item for item in history if item.check in ("passed", "accepted")]
    alike = [item for item in usable if item.asked == current.asked]
    own = [item for item in alike if item.version == current.version]
    if own:
        metrics: dict[str, float] = {}
        for item in own:  # the first check wins, until a regression is accepted
            same_rows = _select_same_rows(item.scores, current)
            metrics = metrics | same_rows if item.check == "accepted" else same_rows | metrics
        if not metrics.keys() >= job.tolerances.keys():
            logger.warning(f"{current.version} has no earlier scores of these rows, so these become its baseline")
        return _Baseline(current.version, metrics)

    # Another data file or another kind of version changes the settings, and must not switch the check off.
    checks = [item for item in history if item.version == current.version and item.check is not None]
    is_unproven = not checks or checks[-1].check == "failed"
    earlier = usable if is_unproven and not alike else alike
    versions = Artifacts(open_store(job.storage)).versions(current.version.partition("@")[0])
    registered = {version.ref: version for version in versions}
    for item in reversed([item for item in earlier if item.version != current.version]):
        metrics = _select_same_rows(item.scores, current)
        if item.asked == current.asked and metrics.keys() >= job.tolerances.keys():
            return _Baseline(item.version, metrics)
        if score is not None and item.version in registered:
            return _score_baseline(job, target, current, registered[item.version], score)

    if earlier and earlier[-1].version != current.version and score is not None:
        return _Baseline(earlier[-1].version, {}, "it has no scores of these rows, and was removed")
    return _Baseline(current.version, {})


def _score_baseline(
    job: EvaluateJob, target: Target, current: Evaluation, version: Artifact, score: ScoreFn
) -> _Baseline:
    """Scores the earlier `version`. If it has seen some of the rows, the checked version is scored without them too."""
    logger.info(f"{version.ref} has no scores of these rows, and is evaluated again")
    artifacts = Artifacts(open_store(job.storage))
    now = current.scores
    try:
        before = score(target, version, ())
        is_comparable = before.select_comparable(now.digests).keys() >= job.tolerances.keys()
        if not is_comparable and read_trained_rows(artifacts, [version.ref]).contents:
            now = score(target, artifacts.find(current.version), (version.ref,))
    except LmrayError as error:
        return _Baseline(version.ref, {}, str(error))

    metrics = before.select_comparable(now.digests)
    problem = ""
    if missing := ", ".join(name for name in job.tolerances if name not in metrics):
        problem = f"its {missing} is over other tokens, unlike a score such as eval.f1"
    return _Baseline(version.ref, metrics, problem, now.metrics)


def _select_same_rows(scores: Scores, current: Evaluation) -> dict[str, float]:
    """Every score of an evaluation job has a digest, so a record without any matches only a caller that gives none."""
    if scores.has_seen_rows:
        return {}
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
