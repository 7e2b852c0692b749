"""The result of a training run: evaluates and registers the saved model, and writes `result.json`. Rank 0 only."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median_high
from typing import Any

from lmray.artifacts.artifact import Artifact, Artifacts, name_unquantized
from lmray.artifacts.evaluations import is_score
from lmray.config import dump
from lmray.context import Result, RunContext
from lmray.errors import ArtifactError
from lmray.evaluate.completions import completions_path, save_completions
from lmray.evaluate.confidence import deltas_json
from lmray.evaluate.evaluator import TargetResult
from lmray.evaluate.result_cache import clear_result_cache
from lmray.evaluate.score_digests import hash_loss, hash_scores
from lmray.job import TrainJob
from lmray.methods.base import list_validation_metrics
from lmray.metrics.events import EventLog
from lmray.metrics.names import UNQUANTIZED_PREFIX
from lmray.models.chat import RECORDED_FIELDS
from lmray.models.loading.load import read_stop_token_ids
from lmray.redaction import redact_urls
from lmray.storage.files import MANIFEST, folder_digests, write_json
from lmray.storage.store import open_store
from lmray.train.final_evaluation import (
    evaluate_final_model,
    get_held_out,
    quantize_final_model,
)
from lmray.train.initial_adapter import find_initial_adapter
from lmray.train.method_scores import hash_method_score
from lmray.train.model import TrainedModel
from lmray.train.planning.preflight import compute_cost
from lmray.train.record import RESULT, RESULT_DIGESTS
from lmray.train.reporting.report import write_report
from lmray.train.trainer import Trainer
from lmray.train.validation_digests import hash_validation

BASE_MODEL_FIELDS = ("source", "revision", "digest", "rope_scaling", "prompts", *RECORDED_FIELDS)
"""The plan's facts about the base model that an artifact records."""


def evaluate_and_register(
    trainer: Trainer,
    trained: TrainedModel,
    *,
    peaks: Sequence[float],
    started: float,
    eval_started: float,
    prepare_s: float,
) -> Result:
    """Quantizes the saved model if the job asks for that, evaluates it, and saves the run's result. Rank 0 only."""
    ctx = trainer.ctx
    if trainer.job.quantize:
        _quantize(trainer, trained, peaks)
    evaluations = evaluate_final_model(trainer, trained)

    events = EventLog(ctx.folder / "events.jsonl").read()
    held_out_s = sum(event.get("eval.seconds", 0.0) for event in events)
    times = {
        "run.prepare_seconds": prepare_s,
        "run.train_seconds": trainer.state.seconds,
        "run.evaluate_seconds": held_out_s + time.time() - eval_started,
    }

    save = partial(_save_result, trainer, trained, evaluations=evaluations, peaks=peaks, times=times, started=started)
    return ctx.retry(f"saving the result of {ctx.folder}", save, hint=get_resume_hint(ctx))


def _quantize(trainer: Trainer, trained: TrainedModel, peaks: Sequence[float]) -> None:
    """If the quantizer fails, or its model is refused, what was trained is registered all the same."""
    job = trainer.job
    try:
        quantize_final_model(trainer, trained)
    except ArtifactError as error:
        if job.output is not None and job.output.registry:
            unquantized = _register_unquantized(job, trainer.ctx.folder, _collect_details(trainer, {}, peaks))
            error.hint = f"{error.hint}; it is registered as `{unquantized.ref}`"
        raise


def get_resume_hint(ctx: RunContext) -> str:
    return f"once {ctx.folder} can be written, the same command resumes"


def _summarize_events(events: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """The last step's losses, the base model's metrics, and the speed and GPU memory over all `events`."""
    if not events:
        return {}

    def list_values(name: str) -> list[float]:
        return [event[name] for event in events if name in event]

    metrics: dict[str, float] = {}
    for name, value in events[-1].items():
        if name == "train.loss" or (name.startswith("eval.") and name != "eval.seconds"):
            metrics[name] = value
    for name, value in events[0].items():
        if name.startswith("base."):
            metrics[name] = value

    reductions = {
        "train.compile_seconds": sum,  # every attempt compiles again
        "train.tokens_per_s": median_high,
        "train.mfu": median_high,
        "train.peak_gpu_memory_bytes": max,
    }
    for name, reduce in reductions.items():
        values = list_values(name)
        if values:
            metrics[name] = reduce(values)
    return metrics


def _train_metrics(trainer: Trainer) -> dict[str, float]:
    """Summary metrics of the training. They come from the event log, which includes earlier attempts."""
    events = EventLog(trainer.ctx.folder / "events.jsonl").read()
    metrics: dict[str, float] = {"train.steps": trainer.state.step, **_summarize_events(events)}

    monitor = trainer.monitor
    result_step = monitor.best_step if trainer.best_folder else trainer.state.step
    for event in events:
        if "train.averaged_steps" in event and event["step"] == result_step:
            metrics["train.averaged_steps"] = event["train.averaged_steps"]
        if event["step"] == result_step:  # all validation metrics are those of the step whose weights are saved
            metrics |= {name: event[name] for name in metrics if name.startswith("eval.") and name in event}

    if monitor.best_step is not None and monitor.best_loss is not None:
        metrics["train.best_step"] = monitor.best_step
        if trainer.job.train.load_best_model_at_end:
            # The monitor holds the metric times its sign, so that lower is better.
            metrics[trainer.metric_for_best] = trainer.metric_sign * monitor.best_loss
    return metrics


def _save_result(
    trainer: Trainer,
    trained: TrainedModel,
    *,
    evaluations: Mapping[str, TargetResult],
    peaks: Sequence[float],
    times: dict[str, float],
    started: float,
) -> Result:
    """Registers the saved model, and writes the report and, last, `result.json`. Idempotent."""
    job = trainer.job
    folder = trainer.ctx.folder
    folder.stat()  # fails if the storage is unmounted, instead of recreating it below the mount point
    for label, evaluation in evaluations.items():
        if evaluation.completions:
            save_completions(evaluation.completions, completions_path(folder, label))

    metrics = _collect_model_metrics(trainer, trained, evaluations)
    metrics["train.peak_memory_bytes"] = max(peaks)
    metrics |= {name: round(seconds, 3) for name, seconds in times.items()}
    metrics["run.seconds"] = round(time.time() - started, 3)
    if job.resources.price_per_worker_hour is not None:
        cost = compute_cost(job.resources, metrics["run.seconds"], workers=trainer.ctx.world_size)
        metrics["run.cost"] = round(cost, 6)

    details = _collect_details(trainer, evaluations, peaks)
    details["origin"]["score_digests"] = _hash_scores(trainer, metrics, evaluations)
    metrics["model.bytes"] = _count_model_bytes(folder / job.result_folder)

    ref = None
    if job.output is not None and job.output.registry:
        artifact = _register(job, folder, metrics, details)
        ref = artifact.ref
        metrics["model.bytes"] = artifact.num_bytes
    elif trainer.ctx.uploads_checkpoints:
        write_json(folder / RESULT_DIGESTS, folder_digests(folder / job.result_folder))

    result = Result("succeeded", str(folder), ref, metrics, time.time() - started, details)
    if trainer.ctx.has_report:
        write_report(folder, result)
    write_json(folder / RESULT, result.to_json())  # marks the run as finished
    clear_result_cache(folder)  # only now: an attempt that resumes before this point reuses the cached evaluations
    return result


def _collect_model_metrics(
    trainer: Trainer, trained: TrainedModel, evaluations: Mapping[str, TargetResult]
) -> dict[str, float]:
    """The model's parameter counts, and the metrics of its training and of its final evaluation."""
    metrics: dict[str, float] = {
        "model.parameters": trained.num_parameters,
        "model.trainable_parameters": trainer.plan.model["trainable_parameters"] if trainer.plan.steps else 0,
        **_train_metrics(trainer),
    }

    if trainer.job.quantize:
        # The evaluations during training measured the unquantized model, which is not the result.
        for name in [name for name in metrics if name.startswith("eval.")]:
            metrics[UNQUANTIZED_PREFIX + name.removeprefix("eval.")] = metrics.pop(name)

    for evaluation in evaluations.values():
        metrics.update(evaluation.metrics)
    return metrics


def _hash_scores(
    trainer: Trainer, metrics: Mapping[str, float], evaluations: Mapping[str, TargetResult]
) -> dict[str, str]:
    """The digest of each score among `metrics`. Those that an evaluation job measures too get the same digest there."""
    job = trainer.job
    prepared = trainer.prepared
    held_out = get_held_out(prepared)
    own = set(list_validation_metrics(job.method)) - {"eval.loss"}  # a quantized model's evaluation has them too
    of_tasks = [name for evaluation in evaluations.values() for name in evaluation.metrics if name not in own]
    opponent = (prepared.model.digest, None, 0)
    digests = hash_scores(
        of_tasks,
        job.evaluate,
        held_out,
        prepared.tokenizer,
        stop_token_ids=read_stop_token_ids(prepared.model.folder),
        opponent=opponent,
        storage=job.storage,
    )

    validation = hash_validation(prepared).tokens if prepared.eval_sequences else None
    for name in [name for name in metrics if is_score(name) and name not in digests]:
        digest = hash_method_score(
            job, name, model=prepared.model.digest, data=trainer.plan.data["digest"], validation=validation
        )
        digests[name] = digest or hash_loss(held_out)
    return digests


def _collect_details(
    trainer: Trainer, evaluations: Mapping[str, TargetResult], peaks: Sequence[float]
) -> dict[str, Any]:
    """The `details` of the run's result: where the model is, what it was made from, and how the run went."""
    job = trainer.job
    kind = "model" if job.quantize else job.kept
    parents = tuple(trainer.prepared.model.parents)
    initial_adapter = find_initial_adapter(job)
    if initial_adapter is not None:
        parents += (initial_adapter.ref,)

    details: dict[str, Any] = {
        kind: str(trainer.ctx.folder / job.result_folder),
        "kind": kind,
        "base": {name: value for name, value in trainer.plan.model.items() if name in BASE_MODEL_FIELDS},
        "parents": parents,
        "run_key": trainer.plan.run_key,
        "micro_batch": trainer.micro_batch,
    }
    if job.quantize:
        details["quantize"] = job.quantization_settings
    if trainer.warnings:
        details["warnings"] = redact_urls(list(trainer.warnings))

    origin = {
        "datasets": trainer.prepared.examples.findings.get("commits"),
        "mappings": [dump(source.mapping) for source in job.data.train if source.mapping is not None],
    }
    # A LoftQ adapter is saved for the original weights.
    if job.kept == "adapter" and not job.adapter.init_reads_quantization_error:
        origin["quantization"] = job.model.quantization
    details["origin"] = {name: value for name, value in origin.items() if value}
    details["peak_memory_bytes_by_worker"] = list(peaks)
    details["deltas"] = deltas_json({label: evaluation.task_scores for label, evaluation in evaluations.items()})
    return details


def _count_model_bytes(folder: Path) -> int:
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != MANIFEST)
    return sum(path.stat().st_size for path in files)


def _register(job: TrainJob, folder: Path, metrics: Mapping[str, float], details: Mapping[str, Any]) -> Artifact:
    """Registers the model in the run folder `folder` as the job's artifact, with the lineage in its `details`."""
    assert job.output is not None
    parents = details["parents"]
    if job.quantize:  # what was trained becomes an artifact too, and the parent of the quantized model
        parents = (_register_unquantized(job, folder, details).ref,)
    register = _bind_lineage(job, details)
    result = folder / job.result_folder
    return register(job.output.artifact, result, kind=details["kind"], parents=parents, metrics=metrics)


def _register_unquantized(job: TrainJob, folder: Path, details: Mapping[str, Any]) -> Artifact:
    assert job.output is not None
    register = _bind_lineage(job, details)
    return register(name_unquantized(job.output.artifact), folder / job.kept, kind=job.kept, parents=details["parents"])


def _bind_lineage(job: TrainJob, details: Mapping[str, Any]) -> Callable[..., Artifact]:
    """`Artifacts.register` of the job's store, with what all artifacts of the run have in common."""
    assert job.output is not None
    base = job.output.extend_base(details["base"])
    artifacts = Artifacts(open_store(job.storage))
    return partial(artifacts.register, base=base, run_key=details["run_key"], origin=details["origin"], link=True)
