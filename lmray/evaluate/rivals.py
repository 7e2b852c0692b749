"""Compares the version that a sweep or a federation has registered with its base model and with production.

Their drivers load no model, so each score is an evaluation job. Such a job records its scores with the version, where
the verdict finds them. A training does all this on its own worker; see `lmray.train.ending.production`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls, shorten_url
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks.base import Task
from lmray.components.tasks.loss import Loss
from lmray.context import Result
from lmray.errors import ArtifactError, ConfigError, LmrayError
from lmray.evaluate.production_report import ComparedScore, ProductionComparison
from lmray.evaluate.verdict import BASE_MODEL
from lmray.evaluate.versions import make_training_evaluation, make_version_job
from lmray.job import EvaluateJob, TrainJob
from lmray.job.base import Choices
from lmray.job.evaluate import UNSEEN_ROWS
from lmray.result_details import EvaluationDetails
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Evaluations
from lmray.store.artifacts.overview import compare_main_scores, get_plugin_score, list_main_metrics
from lmray.store.storage.store import open_store

RunEvaluation = Callable[[EvaluateJob], Result]
logger = get_logger(__name__)


def find_scoring_task(job: TrainJob, metric: str) -> Task | None:
    """The task that measures `metric` on the validation rows, unless it needs a paid judge or the base model too."""
    for task in job.evaluate.tasks:
        if task.reports(metric):
            is_paid = isinstance(task, JudgeConfig) and task.server is not None
            return None if is_paid or task.needs_base or task.needs == "model" else task
    return Loss() if metric == "eval.loss" and job.has_token_loss and not job.method.pooling else None


def describe_failure(error: Exception, job: TrainJob, production: str, version: str) -> ProductionComparison:
    """Why `version`, which `job` has made, is not compared with `production`, and the command that compares them."""
    needs_new_rows = False
    problem = f"{type(error).__name__}: {error}"
    if isinstance(error, LmrayError):
        needs_new_rows = error.where == UNSEEN_ROWS
        problem = error.found if needs_new_rows or error.where == production else f"{error.where}: {error.found}"

    held_out = job.data.eval
    if needs_new_rows or held_out is None:
        data = ["--data", "FILE"]
    elif held_out.sources:
        data = [word for one in held_out.sources for word in ("--data", shorten_url(one.source))]
    else:
        data = [word for one in job.data.train for word in ("--data", shorten_url(one.source))]
        data += ["--split", f"{held_out.split:g}"]
    problem = redact_urls(" ".join(problem.split()))
    return ProductionComparison(version=production, problem=problem, arguments=[production, version, *data])


def compare_with_rivals(job: TrainJob, version: Artifact, run: RunEvaluation | None) -> ProductionComparison | None:
    """Compares `version` by its main score. A comparison that fails raises no error, since the version is registered.

    Args:
        job: The training that has made the version. With `evaluate.base`, its base model is scored too.
        version: The registered version.
        run: Runs an evaluation job on a worker. None if no worker has the validation rows.

    Returns:
        The comparison with production, or None if no other version is in production.
    """
    artifacts = Artifacts(open_store(job.storage))
    held = artifacts.stages(version.name).get("production")
    needs_base = job.evaluate.base and not job.fits_head  # an embedder decides nothing without a head
    with suppress(ArtifactError):  # the verdict warns of a corrupt record
        evaluations = Evaluations(artifacts.store).of_version(version.ref)
        needs_base = needs_base and not any(BASE_MODEL in one.differences for one in evaluations)
    is_base_scored = False

    def score(evaluation: EvaluateJob) -> Result:
        nonlocal is_base_scored
        if run is None:
            raise ConfigError(UNSEEN_ROWS, "the validation rows stay at the sites")
        result = run(evaluation)
        is_base_scored |= len(evaluation.targets) > 1
        return result

    comparison = None
    if held not in (None, version.id):
        production = f"{version.name}@{held[:12]}"
        try:
            compared = _compare(job, artifacts, version, artifacts.find(production), score, with_base=needs_base)
            comparison = ProductionComparison(version=production, score=compared)
        except Exception as error:
            comparison = describe_failure(error, job, production, version.ref)

    if needs_base and not is_base_scored and (metric := _choose_metric(job, version)):
        try:
            score(_make_evaluation(job, version, metric, with_base=True))
        except Exception as error:
            logger.warning(f"{version.ref} is not compared with its base model: {redact_urls(str(error))}")
    return comparison


def _choose_metric(job: TrainJob, version: Artifact) -> str | None:
    metrics = list_main_metrics(version.metrics, get_plugin_score(version.origin))
    return next((metric for metric in metrics if find_scoring_task(job, metric)), None)


def _make_evaluation(job: TrainJob, version: Artifact, metric: str, *, with_base: bool) -> EvaluateJob:
    """The job that measures `metric` of `version` on unquantized weights, as endpoints serve it."""
    task = find_scoring_task(job, metric)
    assert task is not None
    engine = job.evaluate.engine if task.generates else None
    args = job.evaluate.model_copy(update={"engine": engine, "max_new_tokens": job.evaluate.max_new_tokens})
    evaluation = make_training_evaluation(job.model_copy(update={"evaluate": args}), version, job.resources)

    changes = {
        "model": evaluation.model.model_copy(update={"quantization": None}),
        "evaluate": evaluation.evaluate.model_copy(update={"tasks": (task,)}),
        "targets": evaluation.targets if with_base else evaluation.targets[-1:],
    }
    return evaluation.model_copy(update=changes)


def _compare(
    job: TrainJob, artifacts: Artifacts, version: Artifact, production: Artifact, run: RunEvaluation, *, with_base: bool
) -> ComparedScore:
    """Scores `version`, and then `production`, until the registry has a score of both on the same rows."""
    metric = _choose_metric(job, version)

    def find_stored(num_left_out: int) -> ComparedScore | None:
        change = compare_main_scores(artifacts.store, production, version)
        if change is None or not change.is_comparable or change.old is None or change.new is None:
            return None
        names = list_main_metrics({**version.metrics, change.new.metric: 0.0}, get_plugin_score(version.origin))
        if metric is not None and names.index(change.new.metric) > names.index(metric):
            return None
        return ComparedScore(
            metric=change.new.metric,
            production=change.old.value,
            tuned=change.new.value,
            interval=None if change.interval is None else list(change.interval),
            num_left_out=num_left_out,
        )

    if stored := find_stored(0):
        return stored
    if metric is None:
        found = "it has no score of these rows, and only a training or a paid judge can measure one"
        raise ConfigError(production.ref, found)

    evaluation = _make_evaluation(job, version, metric, with_base=with_base)
    evaluation = evaluation.model_copy(update={"unseen_by": (production.ref,)})
    num_left_out = EvaluationDetails.from_json(run(evaluation).details).left_out_rows
    if stored := find_stored(num_left_out):
        return stored

    run(make_version_job(evaluation.with_choices(Choices(are_made=True)), evaluation.targets[-1], production))
    if stored := find_stored(num_left_out):
        return stored
    raise ConfigError(production.ref, f"its {metric} is over other tokens, as with another tokenizer")
