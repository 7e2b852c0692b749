"""Quality gates: compare a step's metrics with fixed thresholds, the base model or the production version."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.errors import ConfigError
from lmray.evaluate.recheck import check_regressions, get_evaluation_statuses, resolve_versions
from lmray.job import EvaluateJob, Job, PipelineJob
from lmray.job.gate import Gate
from lmray.job.graph import artifact_of, find_references
from lmray.pipeline.record import GateResult
from lmray.storage.store import open_store

PRODUCTION_STAGE = "production"
BASE_MODEL = "the base model"


def evaluate_gates(
    gates: Sequence[str], metrics: Mapping[str, float], job: Job, artifact: str | None
) -> tuple[GateResult, ...]:
    """Checks `gates` against the `metrics` that `job` produced for a version of `artifact`. A comparison with
    production passes if no version is in production."""
    parsed = [Gate.parse(gate) for gate in gates]
    production = find_production(job, artifact) if artifact and any(gate.production for gate in parsed) else None
    return tuple(_check_gate(gate, metrics, production) for gate in parsed)


def _check_gate(
    gate: Gate, metrics: Mapping[str, float], production: tuple[str, Mapping[str, float]] | None
) -> GateResult:
    value = metrics.get(gate.metric)
    if gate.base is not None:
        if (base := metrics.get(gate.base)) is None:
            return GateResult(gate.text, False, value, None, BASE_MODEL)
        passed = value is not None and gate.passes(value, base)
        return GateResult(gate.text, passed, value, base + gate.number, BASE_MODEL)
    if gate.production is None:
        return GateResult(gate.text, value is not None and gate.passes(value), value, gate.number)
    if production is None:
        return GateResult(gate.text, value is not None, value, None)
    version, production_metrics = production
    if gate.production not in production_metrics:
        return GateResult(gate.text, False, value, None, version)
    bound = production_metrics[gate.production]
    return GateResult(gate.text, value is not None and gate.passes(value, bound), value, bound + gate.number, version)


def find_production(job: Job, name: str) -> tuple[str, dict[str, float]] | None:
    """`NAME@VERSION` and metrics of the production version of artifact `name`, or None if there is none. Metrics from
    its last evaluation like `job` override those it was registered with."""
    artifacts = Artifacts(open_store(job.storage))
    if PRODUCTION_STAGE not in artifacts.stages(name):
        return None
    production = artifacts.find(f"{name}@{PRODUCTION_STAGE}")
    metrics = dict(production.metrics)
    if isinstance(job, EvaluateJob):
        (status,) = get_evaluation_statuses(_job_for_version(job, production), now=time.time())
        metrics |= status.last.metrics if status.last is not None else {}
    return production.ref, metrics


def record_evaluation(job: EvaluateJob, metrics: Mapping[str, float], *, run: str) -> None:
    """Adds `metrics` to the evaluation history of the job's last target, for later pipelines to compare with."""
    last = job.targets[-1]
    last_only = job.model_copy(update={"targets": (last,), "tolerances": {"eval.loss": 0.0}})
    with suppress(ConfigError):  # the target is a folder with an artifact's name
        versions = resolve_versions(last_only)
        check_regressions(job.model_copy(update={"tolerances": {}}), {last.label: metrics}, versions, run=run)


def _job_for_version(job: EvaluateJob, version: Artifact) -> EvaluateJob:
    """`job` with `version` as its only target, configured like its last one."""
    last = job.targets[-1]
    update = {"adapter": version.ref} if last.adapter is not None else {"model": f"artifact:{version.ref}"}
    return job.model_copy(update={"targets": (last.model_copy(update=update),), "tolerances": {"eval.loss": 0.0}})


def check_gates(job: PipelineJob, tree: Mapping[str, Any], names: Sequence[str]) -> None:
    """Raises ConfigError if a gate of the steps `names` compares with a metric that the production version lacks."""
    for name in names:
        step = job.steps[name]
        artifact = artifact_of(tree, name)
        has_references = any(path[:2] != ("job", "targets") for path, _ in find_references(tree[name]))
        if step.job is None or artifact is None or has_references:  # its evaluation settings are not known yet
            continue
        step_job = step.job.model_copy(update={"storage": job.storage})
        for verdict in evaluate_gates(step.gate, {}, step_job, artifact):
            if verdict.bound is None and verdict.version not in (None, BASE_MODEL):
                hint = f"`lmray artifacts show {verdict.version}` lists its metrics; remove the gate for one run"
                problem = f"`{verdict.gate}`: {verdict.version} in production has no such metric"
                raise ConfigError(f"steps.{name}.gate", problem, hint=hint)
