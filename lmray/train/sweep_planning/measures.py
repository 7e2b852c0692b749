"""What a metric measures at a point of a sweep's space, and which score compares several points."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Any

from lmray.components.methods.base import list_validation_metrics
from lmray.components.tasks.base import Task
from lmray.config import dump, dump_for_run_key
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.store.metrics.names import get_metric
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.references import drop_unscorable_tasks
from lmray.train.sweep_planning.probes import make_probe_job, make_space_error
from lmray.train.validation.digests import ValidationDigests, hash_validation

ROWS = "the validation rows"
TOKENS = "the validation tokens"
DIFFERENCES = {
    "identities": ROWS,
    "rows": "the validation prompts",
    "kept": "which validation rows are dropped",
    "tokens": TOKENS,
    "supervised": TOKENS,
}
"""What a difference in each of the `ValidationDigests` means."""


@dataclass(frozen=True)
class Probe:
    """A point of the search space, with its validation set."""

    values: Mapping[str, Any]
    job: TrainJob
    digests: ValidationDigests
    is_sample: bool
    """Whether the digests cover only a sample of large data. Such digests compare only with other samples' digests."""
    has_completions: bool
    """Whether a task can score completions for its validation rows."""
    has_references: bool = True
    """Whether any of its validation rows has a reference answer."""


def prepare_probes(job: TrainJob, points: Sequence[Mapping[str, Any]]) -> list[Probe]:
    """Returns a probe for each of `points`.

    The data is read and tokenized once for points with the same model, `data` section, kind of data and pooling.
    """
    probes = list[Probe]()
    by_inputs = dict[str, Probe]()
    for values in points:
        trial = make_probe_job(job, values)
        inputs = repr([dump(trial.model), dump(trial.data), trial.method.data_kind, trial.method.pooling])
        if inputs not in by_inputs:
            by_inputs[inputs] = _prepare_probe(values, trial)
        probes.append(replace(by_inputs[inputs], values=values, job=trial))
    return probes


def _prepare_probe(values: Mapping[str, Any], job: TrainJob) -> Probe:
    try:
        prepared = prepare_training(job)
    except ConfigError as error:
        raise make_space_error(values, error) from None

    has_completions = all(example.messages and example.completion for example in prepared.examples.eval)
    is_sample = bool(prepared.examples.samples)
    return Probe(values, job, hash_validation(prepared), is_sample, has_completions, bool(prepared.references))


def find_mismatch(probes: Sequence[Probe], metric: str) -> tuple[Probe, Probe, str] | None:
    """Returns two probes whose `metric` is not comparable, and what differs between them. None if all probes agree."""
    for is_sample in (False, True):
        alike = [probe for probe in probes if probe.is_sample == is_sample]
        for other in alike[1:]:
            first = alike[0]
            what = find_difference(
                describe_measure(first.job, first.digests, metric), describe_measure(other.job, other.digests, metric)
            )
            if what is not None:
                return first, other, what
    return None


def find_difference(measure: Mapping[str, Any], other: Mapping[str, Any]) -> str | None:
    """Returns the first key in which two results of `describe_measure` differ, or None if they agree."""
    return next((what for what in {**measure, **other} if not _agree(measure.get(what), other.get(what))), None)


def _agree(part: object, other: Any) -> bool:
    if isinstance(part, frozenset):  # two sets of digests agree if they share a digest
        return not part.isdisjoint(other)
    return part == other


def describe_measure(job: TrainJob, digests: ValidationDigests, metric: str) -> dict[str, Any]:
    """Everything that must be equal for the `metric` of two jobs to be comparable. Each key describes its value in
    words, for error messages."""
    task = _find_task(job, metric)
    is_own = metric in list_validation_metrics(job.method)
    is_sampled = job.method.rollout_config is not None
    # A sweep may vary the prompt. Scores, and losses of the same answer tokens, stay comparable when it does.
    parts = ["identities"]
    formula: object = None
    max_examples = None

    if is_own:
        formula = job.method.get_metric_settings(metric)
        is_loss = get_metric(metric).better == "min" or get_metric(metric).unit == "nats/token"
        if metric == "eval.loss" and not formula:
            parts.append("supervised")
        elif is_sampled:
            max_examples = job.evaluate.max_examples
            if is_loss:
                parts += ["rows", "tokens"]
        else:
            parts += ["rows", "kept"]
            if is_loss:
                parts.append("tokens")
    elif metric in ("eval.loss", "eval.perplexity", "train.unquantized_loss"):
        parts.append("supervised")
    elif metric == "train.loss":
        parts += ["rows", "kept", "tokens"]
        formula = dump(job.method)
    elif task is not None:
        formula = dump_for_run_key(task)
        if task.needs in ("loss", "own_loss"):
            parts.append("supervised")
        elif task.needs != "model":
            max_examples = job.evaluate.max_examples

    measure: dict[str, Any] = {DIFFERENCES[part]: getattr(digests, part) for part in parts}
    measure["which validation rows are scored"] = max_examples
    measure["the metric's formula"] = formula or None
    return measure


def choose_metric(job: TrainJob, probes: Sequence[Probe]) -> tuple[str, str | None] | None:
    """Chooses a score by which all `probes` can be ranked.

    Returns:
        The metric, and the task that `job` must add to measure it, if any. None if no score suits all probes.
    """
    candidates = [f"eval.{name}" for task in job.evaluate.tasks if task.needs != "model" for name in task.metrics]
    candidates += list_validation_metrics(job.method)
    for metric in candidates:
        is_likelihood = get_metric(metric).unit == "nats/token"  # it favors the trial that moved least
        is_score = get_metric(metric).better == "max" and "*" not in metric and not is_likelihood
        is_common = all(is_reported(probe, metric) for probe in probes)
        if is_score and is_common and find_mismatch(probes, metric) is None:
            return metric, None

    if job.fits_head:
        metric = "eval.accuracy"
        task = "decision"
    elif job.method.pooling and not job.evaluate.tasks:
        metric = "eval.ndcg_at_10"
        task = "retrieval"
    elif job.method.is_generative and all(probe.has_completions for probe in probes):
        metric = "eval.f1"
        task = "f1"
    else:
        return None
    is_new = all(own.name != task for own in job.evaluate.tasks)
    return (metric, task) if is_new and find_mismatch(probes, metric) is None else None


def is_reported(probe: Probe, metric: str) -> bool:
    job = drop_unscorable_tasks(probe.job, has_references=probe.has_references)
    if _find_task(job, metric) is not None:
        return True
    if job.quantize and metric == "eval.loss":
        return probe.has_references
    if job.quantize and job.evaluate.engine is not None:  # the method's metrics need the result on one device
        return False
    return metric in list_validation_metrics(job.method)


def _find_task(job: TrainJob, metric: str) -> Task | None:
    for task in job.evaluate.tasks:
        if any(fnmatchcase(metric, f"eval.{name}") for name in task.metrics or (task.name,)):
            return task
    return None
