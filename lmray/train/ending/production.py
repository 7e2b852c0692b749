"""Compares the registered result of a run with its artifact's version in production, on rank 0.

The comparison is of one score, on the validation rows that neither version has seen. It begins once the trained model
is registered and freed, and it loads one model at a time.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice

import torch

from lmray.common.logs import get_logger
from lmray.components.tasks.base import Task
from lmray.data.examples import DatasetSplits
from lmray.data.splitting.fingerprints import decode_fingerprints, find_seen
from lmray.errors import CapacityError, ConfigError, LmrayError
from lmray.evaluate.confidence import TaskScores, deltas_json, summarize_uncertainty
from lmray.evaluate.prepare import PreparedEvaluation, open_target_model, prepare_evaluation
from lmray.evaluate.production_report import COMPARISON_SETTINGS, ComparedScore, ProductionComparison
from lmray.evaluate.program import score_targets
from lmray.evaluate.result_cache import result_cache_path
from lmray.evaluate.rivals import describe_failure, find_scoring_task
from lmray.evaluate.score_digests import hash_scores
from lmray.evaluate.seen_rows import describe_unknown, drop_seen
from lmray.evaluate.versions import make_training_evaluation, make_version_job
from lmray.job.base import Choices
from lmray.job.evaluate import UNSEEN_ROWS
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import (
    Evaluation,
    Evaluations,
    Intervals,
    Scores,
    negate_bounds,
    select_bounds,
)
from lmray.store.artifacts.fingerprints import has_fingerprints, read_model_fingerprints
from lmray.store.artifacts.overview import MAX_EVALUATIONS, combine_intervals, get_plugin_score, list_main_metrics
from lmray.store.storage.store import open_store, run_folder
from lmray.train import shared
from lmray.train.ending.final_evaluation import EvaluationStoppedError, check_stop, fits_device, open_result_cache
from lmray.train.ending.finished import TrainedRun
from lmray.train.model import free_memory
from lmray.train.planning.seen_rows import find_seen_rows

logger = get_logger(__name__)


@dataclass(frozen=True)
class Measured:
    """The scores of a version, and the scores of each row, unless those were not kept."""

    scores: Scores
    rows: TaskScores = ()
    is_unquantized: bool = True
    """False for the scores of an adapter on a quantized base model, which are not compared."""


def compare_with_production(run: TrainedRun, version: Artifact, own: Measured) -> ProductionComparison | None:
    """Compares `version`, which the run has registered with the scores `own`. Returns None if no other version is in
    production. It raises no error: the outcome says what has gone wrong."""
    try:
        artifacts = Artifacts(open_store(run.job.storage))
        held = artifacts.stages(version.name).get("production")
    except (LmrayError, OSError) as error:
        logger.warning(f"`{version.name}` is not compared with production: {error}")
        return None
    if held is None or held == version.id:
        return None

    production = f"{version.name}@{held[:12]}"
    try:
        return ProductionComparison(version=production, score=_compare_once(run, artifacts, version, held, own))
    except EvaluationStoppedError:  # the version is registered, so the run ends now instead of resuming later
        stopped = LmrayError(production, "the run was asked to stop")
        comparison = describe_failure(stopped, run.job, production, version.ref)
    except Exception as error:
        comparison = describe_failure(error, run.job, production, version.ref)
    free_memory()
    return comparison


def _compare_once(run: TrainedRun, artifacts: Artifacts, version: Artifact, held: str, own: Measured) -> ComparedScore:
    """`_compare`, unless an earlier attempt has begun it. A model that kills its process, as by taking all the host's
    memory, would otherwise kill every attempt, and so fail the run."""
    production = artifacts.find(f"{version.name}@{held}")
    cache = open_result_cache(run, "production")
    key = f"{version.id} against {production.id}"
    if key in cache.values:
        return cache.values[key]
    if f"{key} has begun" in cache.values:
        raise CapacityError(production.ref, "an earlier attempt of the run ended while it was being scored")

    cache.get_or_compute(f"{key} has begun", lambda: True)
    try:
        return cache.get_or_compute(key, lambda: _compare(run, artifacts, version, production, own))
    except Exception:
        with suppress(OSError):
            result_cache_path(run.ctx.folder, "production").unlink()
        raise


def _compare(
    run: TrainedRun, artifacts: Artifacts, version: Artifact, production: Artifact, own: Measured
) -> ComparedScore:
    metrics = list_main_metrics(own.scores.metrics, get_plugin_score(version.origin))
    if not metrics or not run.prepared.scored_examples:
        raise ConfigError(UNSEEN_ROWS, "the run has no score of validation rows")
    rows = _select_unseen_rows(run, artifacts, production, own.scores)
    num_left_out = len(run.prepared.scored_examples) - len(rows.eval)

    is_own_comparable = own.is_unquantized and not num_left_out
    for metric in metrics:
        if is_own_comparable and (stored := _find_stored(artifacts, production, metric, own.scores.digests)):
            return _conclude(run, artifacts, version, production, metric, stored, own, num_left_out)
        if (task := find_scoring_task(run.job, metric)) is not None:
            break
    else:
        found = f"it has no {metrics[0]} of these rows, and only a training or a paid judge can measure that"
        raise ConfigError(production.ref, found)

    shared.release_model()
    of_production = _prepare(run, version, production, task, rows)
    digests = _hash_score(of_production, metric)
    after = own
    if not own.is_unquantized or own.scores.digests.get(metric) != digests[metric]:
        of_version = _prepare(run, version, version, task, rows)
        if _hash_score(of_version, metric) != digests:
            raise ConfigError(production.ref, f"its {metric} is over other tokens, as with another tokenizer")
        after = _find_stored(artifacts, version, metric, digests) or _score(run, of_version, version, metric)
    before = _find_stored(artifacts, production, metric, digests) or _score(run, of_production, production, metric)
    return _conclude(run, artifacts, version, production, metric, before, after, num_left_out)


def _conclude(
    run: TrainedRun,
    artifacts: Artifacts,
    version: Artifact,
    production: Artifact,
    metric: str,
    before: Measured,
    after: Measured,
    num_left_out: int,
) -> ComparedScore:
    """Records the comparison. The record of `version` tells all of it, since production's history grows fast."""
    old = before.scores.metrics[metric]
    new = after.scores.metrics[metric]
    paired = _pair(metric, before, after).get(metric)
    interval = (paired["low"], paired["high"]) if paired else combine_intervals(metric, before.scores, after.scores)
    difference = {} if interval is None else {metric: {"delta": new - old, "low": interval[0], "high": interval[1]}}

    if before.rows:  # else its score is stored already
        _record(run, artifacts, production, before.scores, metric, {version.ref: negate_bounds(difference)})
    _record(run, artifacts, version, after.scores, metric, {production.ref: difference})
    bounds = None if interval is None else list(interval)
    return ComparedScore(metric=metric, production=old, tuned=new, interval=bounds, num_left_out=num_left_out)


def _select_unseen_rows(run: TrainedRun, artifacts: Artifacts, production: Artifact, own: Scores) -> DatasetSplits:
    """The run's rows, without the validation rows that either version has seen. Raises DataError if too few remain."""
    examples = replace(run.prepared.examples, eval=run.prepared.scored_examples)
    if not has_fingerprints(artifacts.store, production):
        logger.warning(describe_unknown([production.ref]))

    is_seen = find_seen(examples.eval, decode_fingerprints(read_model_fingerprints(artifacts, production.ref)))
    if own.has_seen_rows:
        is_seen |= find_seen_rows(run.job, run.prepared, examples.eval)
    return drop_seen(examples, is_seen, models="it or the new version" if own.has_seen_rows else "it", hint="")


def _find_stored(artifacts: Artifacts, version: Artifact, metric: str, digests: Mapping[str, str]) -> Measured | None:
    """The newest stored scores of `version` whose `metric` is of the rows that `digests` name. Those on a quantized
    base model do not count, since that is not what endpoints serve."""
    evaluations = islice(Evaluations(artifacts.store).of_version(version.ref), MAX_EVALUATIONS)
    stored = [evaluation.scores for evaluation in evaluations if evaluation.is_unquantized]
    if version.scored_quantization is None:
        stored.append(Scores.from_version(version))

    for scores in stored:
        if not scores.has_seen_rows and metric in scores.select_comparable(digests):
            return Measured(scores)
    return None


def _prepare(run: TrainedRun, made: Artifact, version: Artifact, task: Task, rows: DatasetSplits) -> PreparedEvaluation:
    """Prepares to score `version` by `task` as the run has scored its result `made`, but on unquantized weights."""
    training = run.job.with_planned(run.plan.settings)
    args = training.evaluate.model_copy(update={"tasks": (task,), "engine": None})
    job = make_training_evaluation(training.model_copy(update={"evaluate": args}), made, training.resources)

    # The engine joins only now, because it may span more GPUs than the one worker of an evaluation job has.
    if task.generates:
        args = args.model_copy(update={"engine": training.evaluate.engine})
    model = job.model.model_copy(update={"quantization": None})
    job = job.model_copy(update={"model": model, "evaluate": args}).with_choices(Choices(are_made=True))
    job = make_version_job(job, job.targets[-1], version)
    return prepare_evaluation(job.with_choices(Choices(are_made=True)), rows)


def _hash_score(prepared: PreparedEvaluation, metric: str) -> dict[str, str]:
    job = prepared.job
    return hash_scores([metric], job.evaluate, prepared.held_out, prepared.tokenizer, storage=job.storage)


@dataclass(frozen=True)
class _Worker:
    """The run's worker, which also heeds a request to stop whenever it reports progress."""

    run: TrainedRun
    device: str
    threads: int

    def report_progress(self, activity: str, done: int, total: int) -> None:
        self.run.ctx.report_progress(f"production: {activity.partition(': ')[2] or activity}", done, total)
        check_stop(self.run.ctx)


def _score(run: TrainedRun, prepared: PreparedEvaluation, version: Artifact, metric: str) -> Measured:
    """Loads and scores the one target of `prepared`. Raises CapacityError if it does not fit this worker's device."""
    job = prepared.job
    label = job.targets[-1].label
    if job.engine is None and prepared.tokenizer is not None:
        empty = open_target_model(job, prepared.models[label], prepared.model).load_empty()
        if not fits_device(run, empty.num_parameters() * getattr(torch, run.plan.dtype).itemsize):
            raise CapacityError(version.ref, f"it does not fit `{run.ctx.device}`")

    check_stop(run.ctx)
    result = score_targets(prepared, _Worker(run, run.ctx.device, run.ctx.threads))[label]
    free_memory()
    intervals = summarize_uncertainty({label: result.task_scores})["intervals"][label]
    scores = Scores(result.metrics, _hash_score(prepared, metric), select_bounds(intervals))
    return Measured(scores, result.task_scores)


def _pair(metric: str, before: Measured, after: Measured) -> dict[str, dict[str, float]]:
    """By `metric`, the paired interval of `after` minus `before`. Empty unless both have the scores of each row."""
    old = next((rows for task, rows in before.rows if task.reports(metric)), ())
    task, new = next(((task, rows) for task, rows in after.rows if task.reports(metric)), (None, ()))
    if task is None or len(old) != len(new):
        return {}
    # Packing decides the order of the rows of a loss, and their numbers of tokens show that order.
    if task.needs == "loss" and [row.statistics[1] for row in old] != [row.statistics[1] for row in new]:
        return {}

    deltas = deltas_json({"base": [(task, old)], "tuned": [(task, new)]})["tuned"]
    return select_bounds({name: one for name, one in deltas.items() if name == metric and one["low"] < one["high"]})


def _record(
    run: TrainedRun,
    artifacts: Artifacts,
    version: Artifact,
    scores: Scores,
    metric: str,
    differences: Mapping[str, Intervals],
) -> None:
    """Adds the compared score of `version` to its history, where a promotion finds it."""
    intervals = {name: interval for name, interval in scores.intervals.items() if name == metric}
    compared = Scores({metric: scores.metrics[metric]}, {metric: scores.digests[metric]}, intervals, differences)
    Evaluations(artifacts.store).add(
        Evaluation.from_scores(
            version.ref, COMPARISON_SETTINGS, compared, str(run_folder(run.job)), is_unquantized=True
        )
    )
