"""Keeps gates from passing on a finished step's scores that were measured under other rules for generated answers."""

from __future__ import annotations

from collections.abc import Mapping

from lmray.job import EvaluateJob, Job, TrainJob
from lmray.job.gate import Gate
from lmray.pipeline.record import GateResult
from lmray.store.upgrade.scoring import has_current_answer_rules


def is_outdated(job: Job, metrics: Mapping[str, float], name: str) -> bool:
    """Whether `name` is a score or a share of generated answers, and the `metrics` of `job` follow other rules."""
    if not isinstance(job, TrainJob | EvaluateJob) or not name.startswith(("eval.", "base.")):
        return False
    tasks = [task for task in job.evaluate.tasks if task.needs == "answers"]
    if not any(task.reports(name) or task.reports_share(name) for task in tasks):
        return False

    has_scores = any(task.reports(metric) for task in tasks for metric in metrics if metric.startswith("eval."))
    return has_scores and not has_current_answer_rules(metrics)


def describe_outdated(job: Job, metrics: Mapping[str, float], step: str) -> str | None:
    """The note for the finished `step`, if some of its `metrics` follow other rules."""
    if not is_outdated(job, metrics, "eval.cut_off"):
        return None

    # Another batch size makes the step run again, without changing a training run's key or the digest of a score.
    assert isinstance(job, TrainJob | EvaluateJob)
    batch_size = job.evaluate.batch_size - 1 or 2
    hint = f"add `steps.{step}.job.evaluate.batch_size={batch_size}`, which scores the step again and trains nothing"
    return f"was scored under other rules for generated answers; hint: {hint}"


def refuse_outdated(verdict: GateResult, job: Job, metrics: Mapping[str, float], step: str) -> GateResult:
    """`verdict`, or a refusal with a hint if it rests on a score of other rules, or on a share that they lack."""
    gate = Gate.parse(verdict.gate)
    if not any(is_outdated(job, metrics, name) for name in (gate.metric, gate.base or "")):
        return verdict
    if gate.production == gate.metric and (verdict.digest or verdict.explanation):  # both versions were scored again
        return verdict
    if gate.production and verdict.passed and verdict.version is None:  # nothing is in production
        return verdict
    problem = describe_outdated(job, metrics, step) or ""
    return GateResult(verdict.gate, False, None, None, f"step `{step}`", verdict.digest, problem)
