"""Scores versions again on the rows of a gated step. Each evaluation is a job, so the driver loads no model."""

from __future__ import annotations

from lmray.common.logs import get_logger
from lmray.component_types import TASKS
from lmray.components.methods.base import Method
from lmray.context import Result
from lmray.errors import OutOfMemoryError
from lmray.evaluate.versions import make_training_evaluation, make_version_job, replace_base
from lmray.job import EvaluateJob, FederateJob, Job, SweepJob, TrainJob
from lmray.models.saved import SavedBase
from lmray.programs import JobRunner
from lmray.result_details import EvaluationDetails, ModelDetails
from lmray.scheduling.resources.hardware import is_out_of_memory
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Scores
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import open_store
from lmray.train.choices import complete_job

MAX_PREFIX_CHARS = 53
"""What the 64 characters of a run's name leave before `.production`."""
logger = get_logger(__name__)


class ScoringStoppedError(Exception):
    """The pipeline was asked to stop while a version was being scored."""


def can_score_again(job: Job, metric: str) -> bool:
    """Whether an evaluation job can measure `metric` on the rows on which the step's `job` measures it."""
    if not metric.startswith("eval."):
        return False
    if isinstance(job, EvaluateJob):
        return True
    if isinstance(job, FederateJob):
        is_split = job.job.data.eval is not None and job.job.data.eval.split is not None
        return job.partitions_data or not is_split  # or else the rows are the sites' own

    training = _get_training(job)
    has_own_references = type(training.method).has_reference is not Method.has_reference
    if has_own_references and training.method.data_kind != "answers":
        return False  # an evaluation job does not know which answers a plug-in's method takes for good ones
    if any(task.reports(metric) or task.reports_share(metric) for task in training.evaluate.tasks):
        return True
    return metric == "eval.loss" and training.has_token_loss


def is_of_validation_rows(job: Job, metric: str) -> bool:
    """Whether the step's `job` measures `metric` on its validation rows, and not on the rows of a benchmark."""
    args = job.evaluate if isinstance(job, EvaluateJob) else _get_training(job).evaluate
    has_own_rows = any(task.reports(metric) and task.needs in ("model", "own_loss") for task in args.tasks)
    return metric.startswith("eval.") and not has_own_rows


def make_evaluation(job: Job, candidate: str | None) -> EvaluateJob:
    """The evaluation job that scores like the step's `job`, which registered the version `candidate`."""
    if isinstance(job, EvaluateJob):
        return job

    assert candidate is not None
    training = _get_training(complete_job(job))
    version = Artifacts(open_store(job.storage)).find(candidate)
    resources = training.resources
    if isinstance(job, FederateJob):
        resources = resources.model_copy(update={"gpus_per_worker": max(site.gpus for site in job.sites)})
        if training.data.eval and not any(task.reports("eval.loss") for task in training.evaluate.tasks):
            args = training.evaluate.model_copy(update={"tasks": (*training.evaluate.tasks, TASKS.load("loss")())})
            training = training.model_copy(update={"evaluate": args})  # a federation scores it with every method

    training = training.model_copy(update={"name": job.name, "storage": job.storage})
    evaluation = make_training_evaluation(training, version, resources)
    base = SavedBase.needed_by(version)
    if base and isinstance(job, SweepJob) and job.base_model_key is not None:  # the winner may not have the job's model
        return evaluation.model_copy(update={"model": replace_base(evaluation.model, base)})
    return evaluation


def get_trained_quantization(version: Artifact) -> str | None:
    """The quantization of the base model that the adapter `version` was trained for."""
    base = SavedBase.needed_by(version)
    return None if base is None else base.quantization


def quantize_as_trained(evaluation: EvaluateJob, version: Artifact) -> EvaluateJob:
    """`evaluation`, with the quantization that the adapter `version` was trained for. That of a QLoRA candidate would
    make another adapter look worse than it is. A version without digests may not have recorded its quantization."""
    is_recorded = "score_digests" in version.origin and "train.steps" in version.metrics  # a federation omits it
    base = SavedBase.needed_by(version)
    if base is None or not (is_recorded or base.quantization):
        return evaluation
    model = evaluation.model.model_copy(update={"quantization": base.quantization})
    return evaluation.model_copy(update={"model": model})


def _get_training(job: Job) -> TrainJob:
    training = job.job if isinstance(job, SweepJob | FederateJob) else job
    assert isinstance(training, TrainJob)
    return training


def score_version(evaluation: EvaluateJob, version: Artifact, run: JobRunner, *, role: str) -> Scores:
    """Scores `version` in place of the last target of `evaluation`, as the run `PIPELINE.STEP.ROLE`.
    Raises the errors of that job, and ScoringStoppedError."""
    prefix = evaluation.name
    if len(prefix) > MAX_PREFIX_CHARS:
        prefix = f"{prefix[: MAX_PREFIX_CHARS - 9]}-{sha256_json(prefix)[:8]}"
    job = make_version_job(evaluation, evaluation.targets[-1], version).model_copy(update={"name": f"{prefix}.{role}"})

    try:
        result = run(job)
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        raise OutOfMemoryError(f"run `{job.name}`", f"{version.ref} does not fit on its worker") from error
    if result.status == "stopped":
        raise ScoringStoppedError
    if job.unseen_by and (num_rows := EvaluationDetails.from_json(result.details).rows):
        logger.info(f"{prefix}: {version.ref} is scored on {num_rows:,} rows that neither version has seen")
    return read_scores(job, result)


def read_scores(job: Job, result: Result) -> Scores:
    """The metrics of the `result` of a step's `job`, with the digests of those that are scores."""
    if isinstance(job, EvaluateJob):
        by_target = EvaluationDetails.from_json(result.details).score_digests
        return Scores(result.metrics, by_target.get(job.targets[-1].label, {}))
    if result.artifact is None:
        return Scores(result.metrics)
    if isinstance(job, TrainJob) and (digests := ModelDetails.from_json(result.details).score_digests):
        return Scores(result.metrics, digests)  # a repeated ending has other scores than its version's record

    # A version that was registered before keeps its first scores, whose digests say nothing about other values.
    registered = Scores.from_version(Artifacts(open_store(job.storage)).find(result.artifact))
    same = [name for name in registered.digests if result.metrics.get(name) == registered.metrics.get(name)]
    return Scores(result.metrics, {name: registered.digests[name] for name in same})
