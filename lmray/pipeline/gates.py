"""Holds what a step measured against its gate: against numbers, and against what is in production."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.errors import ConfigError
from lmray.evaluate.recheck import recheck, standings, versions
from lmray.job import EvaluateJob, Job, PipelineJob
from lmray.job.gate import Gate
from lmray.job.graph import artifact_of, references
from lmray.pipeline.record import Verdict
from lmray.storage.store import open_store

STAGE = "production"


def judged(gates: Sequence[str], metrics: Mapping[str, float], job: Job, artifact: str | None) -> tuple[Verdict, ...]:
    """What becomes of `metrics`, which `job` measured of a version of `artifact`. Where nothing is in production, there
    is nothing to be worse than: that passes."""
    held = in_production(job, artifact) if artifact and any(Gate.parse(one).production for one in gates) else None
    return tuple(_verdict(Gate.parse(one), metrics, held) for one in gates)


def _verdict(gate: Gate, metrics: Mapping[str, float], held: tuple[str, Mapping[str, float]] | None) -> Verdict:
    value = metrics.get(gate.metric)
    if gate.production is None:
        return Verdict(gate.text, value is not None and gate.holds(value), value, gate.number)
    if held is None:
        return Verdict(gate.text, value is not None, value, None)
    version, there = held
    if gate.production not in there:
        return Verdict(gate.text, False, value, None, version)
    bound = there[gate.production]
    return Verdict(gate.text, value is not None and gate.holds(value, bound), value, bound + gate.number, version)


def in_production(job: Job, name: str) -> tuple[str, dict[str, float]] | None:
    """`NAME@VERSION` of artifact `name` in production, and what is known of it: what it measured when it was made, and
    over that what an evaluation like `job` found since. None where nothing is."""
    artifacts = Artifacts(open_store(job.storage))
    if STAGE not in artifacts.stages(name):
        return None
    held = artifacts.find(f"{name}@{STAGE}")
    metrics = dict(held.metrics)
    if isinstance(job, EvaluateJob):
        (standing,) = standings(_of_version(job, held), now=time.time())
        metrics |= standing.last.metrics if standing.last is not None else {}
    return held.ref, metrics


def remember(job: EvaluateJob, metrics: Mapping[str, float], *, run: str) -> None:
    """Keeps in the record of its last target's version what `job` measured, for later pipelines to compare with."""
    last = job.targets[-1]
    alone = job.model_copy(update={"targets": (last,), "tolerances": {"eval.loss": 0.0}})
    with suppress(ConfigError):  # a folder that has an artifact's name
        recheck(job.model_copy(update={"tolerances": {}}), {last.label: metrics}, versions(alone), run=run)


def _of_version(job: EvaluateJob, version: Artifact) -> EvaluateJob:
    """`job` as it measures `version` alone, in the place of its last target."""
    last = job.targets[-1]
    named = {"adapter": version.ref} if last.adapter is not None else {"model": f"artifact:{version.ref}"}
    return job.model_copy(update={"targets": (last.model_copy(update=named),), "tolerances": {"eval.loss": 0.0}})


def check_gates(job: PipelineJob, plain: Mapping[str, Any], names: Sequence[str]) -> None:
    """Raises ConfigError where a gate of one of the steps `names` compares with a metric that nothing is known of for
    what is in production. `plain`: the steps as a plain tree."""
    for name in names:
        step, artifact = job.steps[name], artifact_of(plain, name)
        elsewhere = any(place[:2] != ("job", "targets") for place, _ in references(plain[name]))
        if step.job is None or artifact is None or elsewhere:  # then it is not known yet what it measures
            continue
        asked = step.job.model_copy(update={"storage": job.storage})
        for verdict in judged(step.gate, {}, asked, artifact):
            if verdict.bound is None and verdict.version is not None:
                hint = f"`lmray artifacts show {verdict.version}` tells what it has; take out the gate for one run"
                found = f"`{verdict.gate}`: {verdict.version} in production was not measured so"
                raise ConfigError(f"steps.{name}.gate", found, hint=hint)
