"""The result of a training run: verifies, evaluates and registers the saved model, on rank 0."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from statistics import median_high
from typing import Any

from lmray.common.redaction import redact_urls
from lmray.components.methods._pruning import PruningMethod
from lmray.components.methods.base import list_validation_metrics
from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.loss import Loss
from lmray.config import dump, dump_for_run_key
from lmray.context import Result, RunContext
from lmray.data.chat.template import SYSTEM
from lmray.data.splitting.fingerprints import encode_fingerprints
from lmray.errors import ArtifactError
from lmray.evaluate.baseline_report import Baselines, list_outcomes
from lmray.evaluate.completions import completions_path, sample_evenly, save_completions
from lmray.evaluate.confidence import TaskScores, deltas_json, estimate_interval_from_sums, summarize_uncertainty
from lmray.evaluate.error_ranking import RowValues, average_by_row, rank_rows, save_errors
from lmray.evaluate.error_table import ErrorTable
from lmray.evaluate.evaluator import EvalData, TargetResult
from lmray.evaluate.groups import save_group_scores
from lmray.evaluate.headline import choose_headline_metric
from lmray.evaluate.result_cache import clear_result_cache
from lmray.evaluate.score_digests import hash_loss, hash_scores
from lmray.evaluate.scored_rows import list_tokenized_indices
from lmray.evaluate.verdict import describe_comparisons, list_differences
from lmray.job import TrainJob
from lmray.job.best_metric import find_task
from lmray.models.chat import RECORDED_FIELDS
from lmray.models.exporting.fidelity import TOLERANCES
from lmray.models.loading.load import read_stop_token_ids
from lmray.models.merge_rounding import ROUNDED
from lmray.models.registration import NOT_COMPARED, Candidate, Verification, register_model, verify_model
from lmray.result_details import Details, Intervals, TrainingDetails
from lmray.store.artifacts.artifact import UNQUANTIZED, Artifact, Artifacts, name_unquantized
from lmray.store.artifacts.evaluations import Evaluation, Evaluations, Scores, is_score, make_digest, select_bounds
from lmray.store.artifacts.fingerprints import FINGERPRINTS_FILE
from lmray.store.metrics.events import EventLog
from lmray.store.metrics.names import SEEN_ROWS, rename_scores
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import MANIFEST, folder_digests, write_atomic, write_json
from lmray.store.storage.store import open_store, run_folder
from lmray.store.upgrade.formats import with_format
from lmray.train.ending.baselines import score_baselines
from lmray.train.ending.final_evaluation import (
    check_stop,
    evaluate_as_served,
    evaluate_final_model,
    get_held_out,
    get_trained_prefix,
    quantize_final_model,
)
from lmray.train.ending.finished import TrainedRun, describe_early_stop
from lmray.train.ending.frozen_embedder import is_frozen_as_good, keep_frozen_embedder
from lmray.train.ending.handover import AttemptTimes
from lmray.train.ending.production import Measured, compare_with_production
from lmray.train.ending.result_validation import drops_quantization, is_qlora, must_validate_again
from lmray.train.guards.interrupts import throttle
from lmray.train.planning.data_facts import describe_overlap
from lmray.train.planning.facts import dump_facts
from lmray.train.planning.preflight import compute_cost
from lmray.train.planning.seen_rows import find_seen_warnings, list_parents, list_trained
from lmray.train.record import FROZEN, RESULT_DIGESTS
from lmray.train.reporting.report import write_report
from lmray.train.saving.trained import TrainedModel
from lmray.train.trainer import get_metric_sign
from lmray.train.validation.digests import hash_validation
from lmray.train.validation.example_values import read_example_values
from lmray.train.validation.method_scores import hash_method_score

BASE_MODEL_FIELDS = ("source", "revision", "digest", "rope_scaling", "prompts", *RECORDED_FIELDS)
"""The plan's facts about the base model that an artifact records."""

UNQUANTIZED_SCHEMES = ("merged", "f32", "f16", "bf16")
"""The values of `output.quantize` that only change the format, and so excuse no loss."""
PREFERENCE_METRICS = ("preference_accuracy", "preference_margin")
REWARD_METRICS = ("greedy_reward", "reward")
TOLERANCE = 1e-3
"""How far the mean of the stored values may be from the result's metric, which was summed in another order."""


class UnverifiedModelError(ArtifactError):
    """The files that the run has saved do not hold the model that it has trained."""


def evaluate_and_register(run: TrainedRun, clock: AttemptTimes) -> Result:
    """Verifies the saved model, quantizes it if the job asks for that, evaluates it, and saves the run's result.

    Raises UnverifiedModelError if the saved model is not the trained model.
    """
    job = run.job
    ctx = run.ctx
    trained = run.open_model()
    if not run.is_site:  # a fingerprint would confirm a guess of a site's row
        _save_fingerprints(run)
    details = _collect_details(run, {}, job.result_folder)
    kept = _make_kept_candidate(job, ctx.folder, details)
    try:
        verifications: dict[str, Verification] = {job.artifact_kind: _verify(run, kept)}
    except ArtifactError as error:
        raise UnverifiedModelError(error.where, error.found, allowed=error.allowed, hint=error.hint) from None
    if job.quantize:
        try:
            quantize_final_model(run, trained)
            verifications[job.result_folder] = _verify(run, Candidate.from_details(details.to_json()))
        except ArtifactError as error:
            if _registers(job):  # what was trained is registered all the same
                unquantized = _register(run, kept, verifications[job.artifact_kind], is_result=False)
                error.hint = f"{error.hint}; what was trained is registered as `{unquantized.ref}`"
            raise

    # A site's own adapter is never served, and the site may have quantized to stay within its memory limit.
    if (is_qlora(job) and not run.is_site) or (drops_quantization(job) and not job.quantize):
        saved = kept.describe(storage=job.storage, trust_remote_code=job.model.trust_remote_code)
        evaluations = evaluate_as_served(run, trained, saved)
    else:
        evaluations = evaluate_final_model(run, trained)
    result_folder = job.result_folder
    if is_frozen_as_good(run, trained, evaluations):
        evaluations = keep_frozen_embedder(run, trained, evaluations)
        result_folder = FROZEN
        frozen = Candidate.from_details(_collect_details(run, {}, FROZEN).to_json())
        verifications[FROZEN] = _verify(run, frozen)
    baselines = score_baselines(run, evaluations)

    verify_s = sum(verification.seconds for verification in verifications.values())
    events = EventLog(ctx.folder / RunFolder.EVENTS).read()
    held_out_s = sum(event.get("eval.seconds", 0.0) for event in events)
    times = {
        "run.prepare_seconds": clock.prepare_s,
        "run.train_seconds": run.state.seconds,
        "run.evaluate_seconds": held_out_s + time.time() - clock.trained - verify_s,
    }
    if _registers(job):
        times["run.verify_seconds"] = verify_s

    save = partial(
        _save_result,
        run,
        trained,
        result_folder=result_folder,
        evaluations=evaluations,
        baselines=baselines,
        verifications=verifications,
        times=times,
        clock=clock,
    )
    return ctx.retry(f"saving the result of {ctx.folder}", save, hint=get_resume_hint(ctx))


def _save_fingerprints(run: TrainedRun) -> None:
    """Writes the fingerprints of the trained rows into the run's folder, from which every registration takes them."""
    ctx = run.ctx
    content = encode_fingerprints(list_trained(run.prepared))

    def write() -> None:
        ctx.folder.stat()  # fails if the storage is unmounted, instead of recreating it below the mount point
        write_atomic(ctx.folder / FINGERPRINTS_FILE, content)

    ctx.retry(f"saving the fingerprints of {ctx.folder}", write, hint=get_resume_hint(ctx))


def _registers(job: TrainJob) -> bool:
    return job.output is not None and job.output.registry


def _verify(run: TrainedRun, candidate: Candidate) -> Verification:
    """A run that registers nothing, such as a trial, leaves this to whoever registers its result."""
    job = run.job
    ctx = run.ctx
    if not _registers(job):
        return NOT_COMPARED
    check = throttle(partial(check_stop, ctx))

    def progress(activity: str, done: int, total: int) -> None:
        ctx.report_progress(activity, done, total)
        check()

    return verify_model(
        candidate,
        storage=job.storage,
        trust_remote_code=job.model.trust_remote_code,
        device=ctx.device,
        progress=progress,
    )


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


def _train_metrics(run: TrainedRun) -> dict[str, float]:
    """Summary metrics of the training. They come from the event log, which includes earlier attempts."""
    events = EventLog(run.ctx.folder / RunFolder.EVENTS).read()
    metrics: dict[str, float] = {"train.steps": run.state.step, **_summarize_events(events)}

    monitor = run.monitor
    result_step = run.result_step
    for event in events:
        if "train.averaged_steps" in event and event["step"] == result_step:
            metrics["train.averaged_steps"] = event["train.averaged_steps"]
        if event["step"] == result_step:  # all validation metrics are those of the step whose weights are saved
            metrics |= {name: event[name] for name in metrics if name.startswith("eval.") and name in event}

    if monitor.best_step is not None and monitor.best_loss is not None:
        metrics["train.best_step"] = monitor.best_step
        if run.job.train.load_best_model_at_end:
            # The monitor holds the metric times its sign, so that lower is better.
            best_metric = run.job.best_metric
            metrics[best_metric] = get_metric_sign(best_metric) * monitor.best_loss

    # The validations scored a sample. The result has the task's scores from the final evaluation only.
    task = run.job.validation_task
    if task is not None:
        metrics = {name: value for name, value in metrics.items() if find_task(run.job, name) is not task}
    return metrics


def _save_result(
    run: TrainedRun,
    trained: TrainedModel,
    *,
    result_folder: str,
    evaluations: Mapping[str, TargetResult],
    baselines: Baselines | None,
    verifications: Mapping[str, Verification],
    times: dict[str, float],
    clock: AttemptTimes,
) -> Result:
    """Registers the saved model, compares it with production, and writes the report and, last, `result.json`.
    Idempotent."""
    job = run.job
    folder = run.ctx.folder
    folder.stat()  # fails if the storage is unmounted, instead of recreating it below the mount point
    for label, evaluation in evaluations.items():
        if evaluation.completions:
            save_completions(evaluation.completions, completions_path(folder, label))

    metrics = _collect_model_metrics(run, trained, evaluations)
    if result_folder == FROZEN:  # the validations of training have measured the tuned embedder
        metrics.pop("eval.loss", None)
    metrics["train.peak_memory_bytes"] = max(run.record.peak_memory_bytes)
    metrics |= {name: round(seconds, 3) for name, seconds in times.items()}
    metrics["run.seconds"] = round(time.time() - clock.started, 3)
    if job.resources.price_per_worker_hour is not None:
        cost = compute_cost(job.resources, metrics["run.seconds"], workers=run.ctx.world_size)
        cost += compute_cost(job.resources, clock.released_worker_s, workers=1)
        metrics["run.cost"] = round(cost, 6)

    error_sheets = save_validation_errors(run, evaluations, metrics)  # it may add a warning to the details
    details = _collect_details(run, evaluations, result_folder)
    origin = {**details.origin, "score_digests": _hash_scores(run, metrics, evaluations)}
    if "quantization" in origin:
        origin["scored_on"] = UNQUANTIZED if trained.has_left_quantized_base else job.model.quantization
    details = replace(
        details,
        origin=origin,
        error_sheets=error_sheets,
        baselines=baselines or {},
        has_quantized_scores=drops_quantization(job) and trained.load_quantized is None,
    )
    if run.ctx.has_report:
        grouped = save_training_groups(run, evaluations, metrics)
        intervals = _add_validation_intervals(details.intervals, folder, metrics)
        details = replace(details, groups=grouped.groups, group_problems=grouped.group_problems, intervals=intervals)
    tuned_intervals = select_bounds(details.intervals.get("tuned", {}))
    metrics["model.bytes"] = _count_model_bytes(folder / result_folder)
    tuned_scores = evaluations["tuned"].task_scores if "tuned" in evaluations else ()
    origin |= describe_comparisons(details, metrics, tuned_scores)
    details = replace(details, origin=origin)

    ref = None
    if _registers(job):
        candidate = Candidate.from_details(details.to_json())
        if baselines is not None and baselines["scores"]:  # the version outlives its run
            candidate = replace(candidate, origin={**origin, "baselines": list_outcomes(baselines, "tuned")})
        if tuned_intervals:
            candidate = replace(candidate, origin={**candidate.origin, "score_intervals": tuned_intervals})
        if job.quantize:  # what was trained becomes an artifact too, and the parent of the quantized model
            kept = _make_kept_candidate(job, folder, details)
            parent = _register(run, kept, verifications[job.artifact_kind], is_result=False)
            candidate = replace(candidate, parents=(parent.ref,))
        artifact = _register(run, candidate, verifications[result_folder], metrics=metrics)
        ref = artifact.ref
        metrics["model.bytes"] = artifact.num_bytes
        scores = Scores({} if details.has_quantized_scores else metrics, origin["score_digests"], tuned_intervals)
        own = Measured(scores, _list_tuned_rows(run, evaluations, metrics), _is_scored_unquantized(candidate))
        details = replace(details, production=compare_with_production(run, artifact, own) or {})
    elif run.ctx.uploads_checkpoints:
        write_json(folder / RESULT_DIGESTS, with_format({"files": folder_digests(folder / result_folder)}))

    result = Result("succeeded", str(folder), ref, metrics, time.time() - clock.started, details.to_json())
    if run.ctx.has_report:
        write_report(folder, result)
    RunFolder(folder).write_result(result.to_json())  # marks the run as finished
    clear_result_cache(folder)  # only now: an attempt that resumes before this point reuses the cached evaluations
    return result


def _collect_model_metrics(
    run: TrainedRun, trained: TrainedModel, evaluations: Mapping[str, TargetResult]
) -> dict[str, float]:
    """The model's parameter counts, and the metrics of its training and of its final evaluation."""
    metrics: dict[str, float] = {
        "model.parameters": trained.num_parameters,
        "model.trainable_parameters": run.plan.model.trainable_parameters if run.plan.steps else 0,
        **_train_metrics(run),
    }

    if must_validate_again(trained):
        metrics = rename_scores(metrics, get_trained_prefix(run.job))

    for evaluation in evaluations.values():
        metrics.update(evaluation.metrics)

    seen = run.plan.data.seen
    if seen is not None and seen["seen"]:
        metrics[SEEN_ROWS] = seen["seen"]
    return metrics


def _hash_scores(
    run: TrainedRun, metrics: Mapping[str, float], evaluations: Mapping[str, TargetResult]
) -> dict[str, str]:
    """The digest of each score among `metrics`. Those that an evaluation job measures too get the same digest there."""
    job = run.job
    prepared = run.prepared
    held_out = get_held_out(run.prepared)
    own = set(list_validation_metrics(job.method))  # the evaluation of a reopened model has them too
    if job.method.rollout_config is not None:
        own |= {name.replace("eval.", "base.") for name in own if name != "eval.loss"}
    if any(task.needs == "loss" for task in job.evaluate.tasks):
        own.discard("eval.loss")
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
            job, name, model=prepared.model.digest, data=run.plan.data.digest, validation=validation
        )
        digests[name] = digest or hash_loss(held_out)
    return digests


def _collect_details(run: TrainedRun, evaluations: Mapping[str, TargetResult], result_folder: str) -> TrainingDetails:
    """Where the model is, what it was made from, and how the run went."""
    job = run.job
    kind = "model" if job.quantize else job.artifact_kind
    base = {name: value for name, value in dump_facts(run.plan.model).items() if name in BASE_MODEL_FIELDS}
    if run.plan.model.source.startswith("artifact:") and base["revision"] == ROUNDED:
        base["revision"] = None  # a version without a revision has the rounded merge, and so keeps its id
    path = str(run.ctx.folder / result_folder)
    details = TrainingDetails(
        kind=kind,
        adapter=path if kind == "adapter" else "",
        model=path if kind == "model" else "",
        base=base,
        parents=list_parents(job, run.prepared),
        run_key=run.plan.run_key,
        origin=_describe_origin(run),
        quantize=job.quantization_settings if job.quantize else None,
        is_frozen=result_folder == FROZEN,
        is_pruned=job.method.prunes,
        micro_batch=run.micro_batch,
        early_stop=describe_early_stop(job, run.state, run.plan.steps) or "",
        peak_memory_bytes_by_worker=list(run.record.peak_memory_bytes),
        warnings=redact_urls(list(dict.fromkeys(run.warnings))),
    )

    scores = {label: evaluation.task_scores for label, evaluation in evaluations.items()}
    if not run.ctx.has_report:  # nobody reads the summary of a trial or a site, so neither pays for its own intervals
        return replace(details, deltas=deltas_json(scores))
    uncertainty = summarize_uncertainty(scores)
    return replace(
        details,
        intervals=uncertainty["intervals"],
        deltas=uncertainty["deltas"],
        plan_warnings=redact_urls(list(run.plan.warnings)),
        leak_warnings=redact_urls([*describe_overlap(run.plan.data.findings), *find_seen_warnings(run.plan.data.seen)]),
    )


def _describe_origin(run: TrainedRun) -> dict[str, Any]:
    """What the artifact records of its data, and of the loss that its job allows."""
    job = run.job
    origin = {
        "datasets": run.prepared.examples.findings.get("commits"),
        "mappings": [dump(source.mapping) for source in job.data.train if source.mapping is not None],
        "split": job.data.eval and job.data.eval.split,
        "split_seed": job.data.eval and job.data.eval.seed,
        "stratify": job.data.eval is not None and job.data.eval.stratify,
        "by": job.data.eval and job.data.eval.by,
        "by_content": job.data.eval is not None and job.data.eval.by_content,
        "skips_marked_rows": not run.prepared.examples.findings.get("marked"),
        # A detected format has no mapping, and whoever prompts the model must know these two facts about it.
        "plain_text": not run.prepared.examples.has_chats,
        "has_system_messages": SYSTEM in run.prepared.examples.features,
    }
    if job.artifact_kind == "adapter" and not drops_quantization(job):
        origin["quantization"] = job.model.quantization
    if isinstance(job.method, PruningMethod):
        origin["pruned_share"] = round(1 - job.method.remaining, 6)
    if job.quantize and job.quantize not in UNQUANTIZED_SCHEMES:
        origin["quantization_limit"] = TOLERANCES[job.quantize].max_relative_kl
    return {name: value for name, value in origin.items() if value}


def _add_validation_intervals(
    by_label: Mapping[str, Intervals], folder: Path, metrics: Mapping[str, float]
) -> dict[str, Intervals]:
    """Adds the intervals of the scores that the method measures and no task does, such as preference accuracy."""
    intervals = dict(by_label.get("tuned", {}))
    for name, value in metrics.items():
        if not name.startswith("eval.") or name in intervals:
            continue
        values_N2 = read_example_values(folder, name)
        if values_N2 is not None and (interval := estimate_interval_from_sums(name, value, values_N2)):
            intervals[name] = asdict(interval)
    return {**by_label, "tuned": intervals}


def _count_model_bytes(folder: Path) -> int:
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != MANIFEST)
    return sum(path.stat().st_size for path in files)


def _make_kept_candidate(job: TrainJob, folder: Path, details: TrainingDetails) -> Candidate:
    """What the run in `folder` has saved before any `output.quantize`."""
    path = str(folder / job.artifact_kind)
    origin = {name: value for name, value in details.origin.items() if name != "quantization_limit"}
    kept = replace(details, kind=job.artifact_kind, adapter=path, model=path, quantize=None, origin=origin)
    return Candidate.from_details(kept.to_json())


def _register(
    run: TrainedRun,
    candidate: Candidate,
    verification: Verification,
    *,
    metrics: Mapping[str, float] | None = None,
    is_result: bool = True,
) -> Artifact:
    job = run.job
    assert job.output is not None
    name = job.output.artifact if is_result else name_unquantized(job.output.artifact)
    candidate = replace(candidate, base=job.output.extend_base(candidate.base))
    store = open_store(job.storage)
    is_repeated = job.output.artifact in run.record.artifacts
    version = register_model(Artifacts(store), name, candidate, verification, metrics=metrics, is_repeated=is_repeated)

    run.note_registration(job.output.artifact)  # at once, so that an ending that fails afterwards counts too

    # A version's record never changes. The scores of a later ending, or of a run with the same files, join its history.
    if metrics is not None and not candidate.has_quantized_scores:
        scores = {metric: value for metric, value in metrics.items() if is_score(metric) or metric == SEEN_ROWS}
        digests = candidate.origin.get("score_digests", {})
        if not Scores.from_version(version).has(Scores(scores, digests)):
            asked = make_digest(["ending", dump_for_run_key(job.evaluate), candidate.to_artifact().scored_quantization])
            intervals = candidate.origin.get("score_intervals", {})
            measured = Scores(scores, digests, intervals, list_differences(scores, candidate.origin))
            evaluation = Evaluation.from_scores(
                version.ref, asked, measured, str(run_folder(job)), is_unquantized=_is_scored_unquantized(candidate)
            )
            Evaluations(store).add(evaluation)
    return version


def _is_scored_unquantized(candidate: Candidate) -> bool:
    """The version cannot tell this, since its record may be from an earlier ending."""
    return candidate.to_artifact().scored_quantization is None


# The scores by group of a training run.


def save_training_groups(
    run: TrainedRun, evaluations: Mapping[str, TargetResult], metrics: Mapping[str, float]
) -> Details:
    """`save_group_scores` for the final `evaluations` of a run, whose result has `metrics`."""
    targets: dict[str, TaskScores] = {}
    if "base" in evaluations:
        targets["base"] = evaluations["base"].task_scores
    targets["tuned"] = _list_tuned_rows(run, evaluations, metrics)
    return save_group_scores(run.ctx.folder, run.job, get_held_out(run.prepared), targets)


def _list_tuned_rows(
    run: TrainedRun, evaluations: Mapping[str, TargetResult], metrics: Mapping[str, float]
) -> TaskScores:
    """The result's scores of each row, from its tasks and from its validation loss."""
    tuned: TaskScores = evaluations["tuned"].task_scores if "tuned" in evaluations else ()
    if any(task.needs == "loss" for task, _ in tuned):
        return tuned
    return [*tuned, *_read_validation_loss(run, metrics)]


def _read_validation_loss(run: TrainedRun, metrics: Mapping[str, float]) -> TaskScores:
    """The rows' losses that the validation has measured, as the task `loss` would give them. Empty if they are not the
    per-token loss of the result."""
    job = run.job
    if "eval.loss" not in metrics or not job.has_token_loss or job.method.pooling:
        return []
    values_N2 = read_example_values(run.ctx.folder, "eval.loss")
    if values_N2 is None:
        return []

    total, num_tokens = values_N2.sum(0)
    if not math.isclose(total / max(num_tokens, 1), metrics["eval.loss"], rel_tol=1e-3, abs_tol=1e-6):
        return []
    return [(Loss(), [ScoredExample("", "", {}, statistics=tuple(row)) for row in values_N2.tolist()])]


# The table of a training run's validation rows, worst first: from its tasks, or else from its last validation.


def save_validation_errors(
    run: TrainedRun, evaluations: Mapping[str, TargetResult], metrics: Mapping[str, float]
) -> dict[str, str]:
    """Writes the table of the tuned model, and returns the name of its CSV file by label. A failure becomes a warning.

    A sweep's trial has no report and so no table. Neither has a federation's site, whose rows stay where they are.
    """
    job = run.job
    if not run.ctx.has_report:
        return {}
    if job.method.pooling and not job.fits_head:  # its scores depend on the other rows
        return {}
    rank = partial(_rank_validation_rows, run, evaluations.get("tuned", TargetResult({}, ())), metrics)
    return save_errors(rank, run.ctx.folder, "tuned", run.warnings)


def _rank_validation_rows(run: TrainedRun, result: TargetResult, metrics: Mapping[str, float]) -> ErrorTable | None:
    job = run.job
    prepared = run.prepared
    values = {}
    # The tasks may have scored a selection of the rows, and an embedder's loss depends on the other rows.
    if prepared.scored_examples is prepared.examples.eval and not job.method.pooling:
        values = _read_validation_values(run, metrics)

    headline = choose_headline_metric(metrics, job.train.metric_for_best_model)
    preferred = headline and headline.removeprefix("eval.")
    return rank_rows(result, get_held_out(run.prepared), job.evaluate, values=values, preferred=preferred)


def _read_validation_values(run: TrainedRun, metrics: Mapping[str, float]) -> RowValues:
    """The scores that the method's validation has given to each row."""
    job = run.job
    prepared = run.prepared
    examples = prepared.examples.eval
    if job.method.rollout_config is not None:
        indices_by_name = dict.fromkeys(REWARD_METRICS, sample_evenly(range(len(examples)), job.evaluate.max_examples))
    else:
        indices = list_tokenized_indices(EvalData(examples, prepared.eval_sequences)) or []
        indices_by_name = {"loss": indices}
        indices_by_name |= dict.fromkeys(PREFERENCE_METRICS, indices[::2])  # the two sides of a pair have one value

    values = {}
    for name, indices in indices_by_name.items():
        sums_N2 = read_example_values(run.ctx.folder, f"eval.{name}")
        if sums_N2 is None or len(sums_N2) != len(indices) or f"eval.{name}" not in metrics:
            continue

        # The stored values may be of another model than the result, such as the model before its quantization.
        total, count = sums_N2.sum(axis=0).tolist()
        if count and math.isclose(total / count, metrics[f"eval.{name}"], rel_tol=TOLERANCE, abs_tol=1e-6):
            values[name] = average_by_row(indices, sums_N2.tolist())
    return values
