"""Gates that end with `in every group`: no group of rows may be significantly worse than under production or the base
model. `lmray.pipeline.gates` sees to it that both were scored on the same rows; this module compares them row by row.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace

from lmray.context import Result
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.group_scores import GROUPS_FILE, GroupScores, RowScores, decode_group_scores, format_group
from lmray.job import EvaluateJob, FederateJob, Job, SweepJob, TrainJob
from lmray.job.gate import EVERY_GROUP, Gate
from lmray.job.groups import has_groups, scores_rows
from lmray.job.step_defaults import has_open_scores
from lmray.pipeline.record import GateResult
from lmray.pipeline.rescoring import can_score_again
from lmray.programs import JobRunner
from lmray.store.metrics.names import get_metric
from lmray.store.storage.store import open_store

MAX_NAMED_GROUPS = 20
OF_ALL_ROWS = {
    "eval.macro_f1": ("eval.accuracy", "accuracy"),
    "eval.calibration_error": ("eval.log_loss", "decision"),
    "eval.perplexity": ("eval.loss", "loss"),
    "eval.bleu": ("eval.f1", "f1"),
    "eval.chrf": ("eval.f1", "f1"),
}
"""The metrics that are not a mean over rows, each with the metric to gate on instead, and a task that reports it."""


def check_group_gate(job: Job, gate: Gate, step: str) -> None:
    """Raises ConfigError if `gate` cannot be evaluated in the groups of `job`, which is the job of `step`."""

    def refuse(found: str, hint: str) -> ConfigError:
        return ConfigError(f"steps.{step}.gate", f"`{gate.text}`: {found}", hint=hint)

    scored = job.job if isinstance(job, SweepJob | FederateJob) else job
    without = f"remove `{EVERY_GROUP}`"
    if not isinstance(scored, TrainJob | EvaluateJob):
        raise refuse(f"a step of kind {job.kind} has no scores by group", without)
    if gate.base and scored is not job:
        hint = "move the gate to an `evaluate` step whose first target is `{label: base}`"
        raise refuse(f"a step of kind {job.kind} does not keep the base model's scores by group", hint)

    if gate.metric in OF_ALL_ROWS:
        instead, task_name = OF_ALL_ROWS[gate.metric]
        hint = f"gate on `{instead}`, or {without}"
        if not any(task.reports(instead) for task in scored.evaluate.tasks):
            hint = f"add the task `{task_name}` and {hint}"
        raise refuse(f"`{gate.metric}` is not a mean over rows", hint)
    tasks = [task for task in scored.evaluate.tasks if task.reports(gate.metric)]
    is_by_row = any(map(scores_rows, tasks)) or (gate.metric == "eval.loss" and not tasks)
    is_metric_of_rows = is_by_row and not gate.metric.endswith("_stderr") and can_score_again(job, gate.metric)
    if not is_metric_of_rows and not has_open_scores(job):
        hint = f"gate on the score of a task such as `loss`, `accuracy` or `f1`, or {without}"
        raise refuse(f"the step does not score `{gate.metric}` row by row", hint)

    better = get_metric(gate.metric).better
    if better and better != _get_better(gate):
        hint = f"write `{'>=' if better == 'max' else '<='}`"
        raise refuse(f"`{gate.metric}` is better when {'higher' if better == 'max' else 'lower'}", hint)
    if not has_groups(scored) and not has_open_scores(job):
        found = "the step has no groups: one source, no labels and no `evaluate.group_by`"
        raise refuse(found, "name a column of the data in its job, like `evaluate.group_by: [language]`")


def _get_better(gate: Gate) -> str:
    return "max" if gate.operator == ">=" else "min"


@dataclass(frozen=True)
class _Scored:
    """A target of a run."""

    job: Job
    target: str

    @classmethod
    def from_job(cls, job: Job) -> _Scored:
        """The target whose metrics are the run's own."""
        return cls(job, job.targets[-1].label if isinstance(job, EvaluateJob) else "tuned")

    def read(self, metric: str, expected: float | None) -> tuple[GroupScores, RowScores]:
        """The run's groups, and the target's values of `metric`, which must add up to the score `expected`.

        Raises:
            ArtifactError: The run has no such values.
        """
        where = f"run `{self.job.name}`"
        content = open_store(self.job.storage).get(f"runs/{self.job.name}/{GROUPS_FILE}")
        if content is None:
            raise ArtifactError(where, "has no scores by group")
        stored = decode_group_scores(content, f"`{GROUPS_FILE}` of {where}")

        values = stored.scores.get(self.target, {}).get(metric)
        if values is None or not values.rows:
            raise ArtifactError(where, f"has no `{metric}` by group; its report may say why")
        if not values.is_exact:
            raise ArtifactError(where, f"has an `{metric}` that is not the mean of its rows' scores")
        value = math.fsum(values.sums) / math.fsum(values.counts)
        if expected is None or not math.isclose(value, expected, rel_tol=1e-4, abs_tol=1e-6):
            raise ArtifactError(where, "has been scored again since the step ran")
        return stored, values


class GroupGates:
    """Evaluates a step's gates on groups. It sees the jobs that score versions again, and reads their runs."""

    def __init__(self, job: Job, metrics: Mapping[str, float], run: JobRunner | None):
        self._job = job
        self._metrics = metrics
        self._run = run
        self._scored_again: dict[str, tuple[Job, Result]] = {}
        """By role: `production` or `candidate`."""

    def run(self, job: Job, /, *, restart: bool = False) -> Result:
        """The `JobRunner` for the jobs of `score_version`."""
        assert self._run is not None
        result = self._run(job, restart=True) if restart else self._run(job)
        self._scored_again[job.name.rpartition(".")[2]] = (job, result)
        return result

    def has_rows(self, metric: str) -> bool:
        """Whether the step's own run has `metric` row by row. A run without `groups.json`, such as a sweep, has not."""
        try:
            _Scored.from_job(self._job).read(metric, self._metrics.get(metric))
        except ArtifactError:
            return False
        return True

    def check(self, gate: Gate, overall: GateResult) -> GateResult:
        """The verdict of `gate`, from its `overall` verdict on all rows. That stands if it has compared nothing, as
        when nothing is in production, or when the scores are not of the same rows."""
        from lmray.evaluate.group_statistics import Sample, find_worse_groups  # a check needs no NumPy

        if overall.bound is None or overall.value is None:
            return overall
        try:
            if gate.base is not None:
                stored, old = _Scored(self._job, "base").read(gate.metric, overall.bound)
                _, new = _Scored.from_job(self._job).read(gate.metric, overall.value)
            else:
                # Production has just been scored, so its groups are those of today's data.
                stored, old = self._read_version("production", gate.metric)
                _, new = self._read_version("candidate", gate.metric)
        except ArtifactError as error:
            found = f"cannot be compared by group: {error.where} {error.found}"
            hint = "run the step again, as a change of its `evaluate.batch_size` does without training"
            return replace(overall, passed=False, problem=f"{found}; hint: {hint}, or remove `{EVERY_GROUP}`")

        samples = Sample.from_scores(new), Sample.from_scores(old)
        test = find_worse_groups(*samples, stored.groupings, better=_get_better(gate))
        if not test.num_tested:
            found = f"cannot be compared by group: no group has the {test.min_rows} scored rows that it takes to fail"
            hint = "validate on more rows, raise `evaluate.max_examples`, or group by a column with fewer values"
            return replace(overall, passed=False, problem=f"{found}; hint: {hint}")

        text = f"is significantly better in {len(test.worse) or 'none'} of {test.num_tested:,} tested groups"
        text += f" (on all rows, {overall.value:.4g} against its {overall.bound:.4g})"
        if test.too_small:
            counts = ", ".join(f"{count:,} by {by}" for by, count in Counter(test.too_small).items())
            text += f"; not tested, with fewer than {test.min_rows} rows each: {counts}"
        named = []
        for group in test.worse[:MAX_NAMED_GROUPS]:
            change = f"{group.new:.4g} against {group.old:.4g} on {group.num_rows:,} rows"
            named.append(f"{group.by} `{format_group(group.name)}` ({change})")
        if len(test.worse) > MAX_NAMED_GROUPS:
            named.append(f"and {len(test.worse) - MAX_NAMED_GROUPS:,} more")
        return replace(overall, passed=not test.worse, finding=text, worse_groups=", ".join(named))

    def _read_version(self, role: str, metric: str) -> tuple[GroupScores, RowScores]:
        if role in self._scored_again:
            job, result = self._scored_again[role]
            return _Scored.from_job(job).read(metric, result.metrics.get(metric))
        assert role == "candidate"
        return _Scored.from_job(self._job).read(metric, self._metrics.get(metric))
