"""Regression checks: re-evaluates artifacts, such as the one in production, against their earlier evaluations.

A version's weights never change, but data, libraries and machines do, and stages move. So a version is compared with
its own first evaluation, and on that first one with the previously evaluated version.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from lmray.artifacts.artifact import Artifacts
from lmray.artifacts.evaluations import Evaluation, Evaluations
from lmray.config import dump_for_run_key
from lmray.errors import ConfigError, did_you_mean
from lmray.job import EvaluateJob, Target
from lmray.metrics.names import get_metric
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.storage.files import sha256_json
from lmray.storage.store import open_store
from lmray.tasks._judge.config import JudgeConfig

MAX_CLOCK_SKEW_S = 3600.0
"""Tolerated clock skew within a cluster."""


def resolve_versions(job: EvaluateJob) -> dict[str, str]:
    """`NAME@VERSION` of each artifact target, by label; empty without `tolerances`. Raises ConfigError if no target is
    an artifact, and ArtifactError for an unknown one."""
    if not job.tolerances:
        return {}
    artifacts = Artifacts(open_store(job.storage))
    references = {target.label: reference for target in job.targets if (reference := _reference(target)) is not None}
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


def check_regressions(
    job: EvaluateJob,
    metrics_by_label: Mapping[str, Mapping[str, float]],
    pinned_versions: Mapping[str, str],
    *,
    run: str,
) -> list[str]:
    """Record the metrics of the targets in `pinned_versions` (label -> `NAME@VERSION`) and describe each regression
    beyond `job.tolerances`. Raises ConfigError for a tolerance on a metric that was not evaluated."""
    evaluations = Evaluations(open_store(job.storage))
    messages = []
    targets = [target for target in job.targets if target.label in pinned_versions]
    names = {version.partition("@")[0] for version in pinned_versions.values()}
    history = {name: evaluations.history(name) for name in names}  # before this run adds to them
    for target in targets:
        version = pinned_versions[target.label]
        metrics = metrics_by_label[target.label]
        settings = _settings_digest(job, target)
        _check_tolerances(job.tolerances, metrics)
        baseline = _find_baseline(history[version.partition("@")[0]], version, settings)
        worse = {} if baseline is None else _find_regressions(job.tolerances, baseline.metrics, metrics)
        evaluations.add(Evaluation(version, settings, dict(metrics), run, worse))
        for name, earlier in worse.items():
            suffix = "" if baseline is None or baseline.version == version else f" with {baseline.version}"
            messages.append(f"{version}: {name} is {metrics[name]:.4g}, was {earlier:.4g}{suffix}")
    return messages


def _reference(target: Target) -> str | None:
    if target.adapter is not None:
        return None if Path(target.adapter).expanduser().is_dir() else target.adapter
    if target.model is not None and target.model.startswith(ARTIFACT_PREFIX):
        return target.model.removeprefix(ARTIFACT_PREFIX)
    return None


def _pin_target(target: Target, version: str | None) -> Target:
    if version is None:
        return target
    if target.adapter is not None:
        return target.model_copy(update={"adapter": version})
    return target.model_copy(update={"model": f"{ARTIFACT_PREFIX}{version}"})


def _settings_digest(job: EvaluateJob, target: Target) -> str:
    """Digest of the evaluation settings; independent of other targets and of tolerances."""
    fields = dump_for_run_key(job)
    extra: list[int | str] = []
    if target.num_fewshot:
        extra.append(target.num_fewshot)
    if target.model is not None:
        extra.append("model")
    for judge in (task for task in job.evaluate.tasks if isinstance(task, JudgeConfig)):
        from lmray.tasks._judge.plan import hash_judge  # imports torch, unlike an endpoint's driver and gateway

        extra.append(hash_judge(judge, job.storage))
    return sha256_json([*(fields[name] for name in ("model", "data", "evaluate")), *extra])


def _check_tolerances(tolerances: Mapping[str, float], metrics: Mapping[str, float]) -> None:
    for name in tolerances:
        if name not in metrics:
            allowed = ", ".join(other for other in metrics if get_metric(other).better)
            hint = did_you_mean(name, metrics)
            raise ConfigError(f"tolerances.{name}", "is not a metric of this evaluation", allowed=allowed, hint=hint)


def _find_baseline(evaluations: list[Evaluation], version: str, settings: str) -> Evaluation | None:
    """The evaluation that `version` is compared with."""
    comparable = [evaluation for evaluation in evaluations if evaluation.asked == settings]
    same_version = [evaluation for evaluation in comparable if evaluation.version == version]
    if same_version:
        return same_version[0]
    return comparable[-1] if comparable else None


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
