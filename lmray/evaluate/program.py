"""The evaluation program: compares several targets on the same held-out examples."""

from __future__ import annotations

import gc
import os
import tempfile
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any, Protocol

import torch

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls, shorten_urls
from lmray.components.tasks._judge.plan import find_judges, plan_judge
from lmray.config import dump, dump_for_run_key
from lmray.context import Result, RunContext
from lmray.data.question import PosedQuestion
from lmray.data.tokenization.cache import hash_examples, hash_tokenizer
from lmray.errors import ArtifactError
from lmray.evaluate.baselines import score_evaluation_baselines
from lmray.evaluate.comparison import write_comparison
from lmray.evaluate.completions import completions_path, sample_evenly, save_completions
from lmray.evaluate.confidence import deltas_json, reference_label, summarize_uncertainty
from lmray.evaluate.decisions import DecisionTarget, LogprobsFn
from lmray.evaluate.embedder_targets import needs_head
from lmray.evaluate.engine import EngineRunner
from lmray.evaluate.error_ranking import save_target_errors
from lmray.evaluate.error_table import list_label_files
from lmray.evaluate.evaluator import (
    LOSSES,
    EvalData,
    TargetResult,
    evaluate_model,
)
from lmray.evaluate.groups import save_group_scores
from lmray.evaluate.judge_report import SUMMARY, read_judge_summary
from lmray.evaluate.judging import judge_targets
from lmray.evaluate.model_choice import use_recorded_decoding
from lmray.evaluate.prepare import (
    PreparedEvaluation,
    find_length_warning,
    find_target_adapter,
    make_episode_target,
    open_target_model,
    prepare_evaluation,
    resolve_engine,
    select_shortest,
)
from lmray.evaluate.recheck import add_evaluation, check_regressions, pin_versions, resolve_versions
from lmray.evaluate.result_cache import ResultCache, clear_result_cache, make_processor_key, result_cache_path
from lmray.evaluate.review import KEY as REVIEW_KEY
from lmray.evaluate.score_digests import hash_scores
from lmray.evaluate.servers import list_server_targets
from lmray.evaluate.thumbnails import save_thumbnails
from lmray.evaluate.verdict import compare_evaluated
from lmray.evaluate.versions import make_version_job
from lmray.inference.engines._native.loading import load_opened_model
from lmray.job import EvaluateJob, Target
from lmray.job.choices import log_choices
from lmray.job.stored import read_stored_job, write_stored_job
from lmray.models.chat import HEAD_FILE
from lmray.models.kinds import enable_feature_cache
from lmray.models.loading.adapters import ResolvedAdapter
from lmray.models.loading.load import get_stop_token_ids, read_stop_token_ids
from lmray.models.loading.opened import attach_adapter
from lmray.models.loading.source import ResolvedModel
from lmray.models.merge_rounding import keep_merged_update
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.head import DecisionHead
from lmray.models.pooling.pooler import Pooler
from lmray.models.pooling.spec import read_pooling_spec, require_pooling_task
from lmray.models.precision import resolve_dtype
from lmray.models.saved import SavedBase
from lmray.result_details import EvaluationDetails
from lmray.scheduling.resources.hardware import limit_onednn_cache
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Intervals, Scores, negate_bounds, select_bounds
from lmray.store.metrics.names import SEEN_ROWS
from lmray.store.metrics.progress_state import with_label
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import archive_files
from lmray.store.runs.layout import has_its_table
from lmray.store.runs.listing import RUNS_FOLDER
from lmray.store.runs.owner import check_not_colleagues_training, take_over_evaluation
from lmray.store.runs.storage import FolderRunStorage, RunStorage, open_run_storage
from lmray.store.runs.written import open_local_files, reopen_run
from lmray.store.storage.files import folder_digests, read_json, sha256_json
from lmray.store.storage.store import open_store

Adapters = Sequence[ResolvedAdapter | None]
EvaluateFn = Callable[..., TargetResult]
"""`evaluate_model`, bound to a model and its adapter."""
logger = get_logger(__name__)


class Worker(Protocol):
    """What scoring needs of a `RunContext`."""

    @property
    def device(self) -> str: ...

    @property
    def threads(self) -> int: ...

    def report_progress(self, activity: str, done: int, total: int, /) -> None: ...


def evaluate(job: EvaluateJob, ctx: RunContext, *, prepared: PreparedEvaluation | None = None) -> Result:
    """Evaluate every target, resuming an interrupted attempt. Writes `job.yaml`, `answers-LABEL.jsonl`,
    `errors-LABEL.*`, `comparison.html` and finally `result.json` to the run folder. An earlier evaluation of that name
    is archived. The scores of a target that is a version are recorded with it.

    `Result.metrics` are the last target's. `Result.details` holds `targets` (metrics by label), `reference` (the label
    that others are compared with), `deltas` (differences with intervals, by label and metric), `intervals` (of each
    target's own scores, likewise), `judge` (a judge's summary), `score_digests` (by label and metric), `servers` (the
    usage of chat servers, by label), the number of held-out `rows`, the `seen_rows` among them (by label), the
    `left_out_rows` and, with `tolerances`, `worse` (regressions, which fail the run). Unless `prepared` is given,
    raises the errors of `prepare_evaluation`.
    """
    started = time.time()
    torch.set_num_threads(ctx.threads)
    limit_onednn_cache()
    checked = resolve_versions(job)
    if prepared is None or checked:  # a stage may have moved since preparation
        prepared = prepare_evaluation(pin_versions(job, checked))

    # A regression check finds its baseline by the job as it was asked, since a choice may follow the version.
    asked = job
    chosen = {"model": prepared.job.model, "data": prepared.job.data, "evaluate": prepared.job.evaluate}
    job = asked.model_copy(update=chosen).with_choices(prepared.job.choices)
    log_choices([line for line in job.choices.lines if line not in asked.choices.lines])
    if warning := find_length_warning(prepared):
        logger.warning(warning)
    storage = open_run_storage(job)
    _set_aside_earlier(job, storage if storage.folder == ctx.folder else FolderRunStorage(ctx.folder))
    write_stored_job(ctx.folder, job, resumes=False)
    pinned = pin_versions(job, prepared.versions)
    results = _evaluate_targets(pinned, prepared, ctx, ctx.folder)
    for label, target in results.items():
        save_completions(target.completions, completions_path(ctx.folder, label))
    if any(record.images for target in results.values() for record in target.completions):
        save_thumbnails(sample_evenly(prepared.held_out.examples, job.evaluate.max_examples), ctx.folder)
    details = _collect_details(pinned, prepared, results, ctx)
    scores = _collect_version_scores(prepared, results, details)
    if checked:
        worse = check_regressions(
            asked, scores, checked, run=str(ctx.folder), score=partial(_score_version, pinned, ctx)
        )
        details = replace(details, versions=checked, worse=worse)
    else:
        for target in asked.targets:
            if target.label in scores:
                add_evaluation(
                    asked, target, prepared.versions[target.label], scores[target.label], run=str(ctx.folder)
                )

    seconds = time.time() - started
    metrics = {**details.targets[job.targets[-1].label], "run.seconds": round(seconds, 3)}
    status = "failed" if details.worse else "succeeded"
    result = Result(status, str(ctx.folder), metrics=metrics, seconds=seconds, details=details.to_json())
    completions = {label: target.completions for label, target in results.items()}
    write_comparison(ctx.folder / RunFolder.COMPARISON, name=job.name, result=result, completions=completions)
    RunFolder(ctx.folder).write_result(result.to_json() | {"job": redact_urls(dump(job))})
    clear_result_cache(ctx.folder)
    return result


def _collect_details(
    job: EvaluateJob, prepared: PreparedEvaluation, results: Mapping[str, TargetResult], ctx: RunContext
) -> EvaluationDetails:
    """Also writes the sheets of errors and the scores by group, if the run has a report."""
    task_scores = {label: target.task_scores for label, target in results.items()}
    uncertainty = summarize_uncertainty(task_scores)
    details = EvaluationDetails(
        targets={label: _collect_metrics(prepared, label, target) for label, target in results.items()},
        rows=len(prepared.held_out.examples),
        seen_rows=dict(prepared.seen_rows),
        left_out_rows=prepared.num_left_out,
        reference=reference_label([*results]),
        intervals=uncertainty["intervals"],
        deltas=uncertainty["deltas"],
        score_digests=_hash_results(job, prepared, results),
        servers={label: target.usage for label, target in results.items() if target.usage},
        judge=read_judge_summary(ctx.folder),
    )
    if not ctx.has_report:  # a trial has no reader, and the text and the values of a site's rows stay at the site
        return details

    warnings: list[str] = []
    error_sheets = save_target_errors(results, prepared.held_out, job.evaluate, ctx.folder, warnings)
    baselines = score_evaluation_baselines(job, prepared, results)
    grouped = save_group_scores(ctx.folder, job, prepared.held_out, task_scores)
    return replace(
        details,
        error_sheets=error_sheets,
        warnings=redact_urls(warnings),
        baselines=baselines or {},
        groups=grouped.groups,
        group_problems=grouped.group_problems,
    )


def _collect_version_scores(
    prepared: PreparedEvaluation, results: Mapping[str, TargetResult], details: EvaluationDetails
) -> dict[str, Scores]:
    """By label, the scores of each target that is a version, with the differences that its verdict needs."""
    versions = prepared.versions
    differences: dict[str, dict[str, Intervals]] = {}
    for label in versions:
        base = details.targets["base"] if _has_own_base(prepared, label) else {}
        deltas = details.deltas.get(label, {})
        differences[label] = compare_evaluated(details.targets[label], results[label].task_scores, base, deltas)

    for first, second in combinations(sorted(versions, key=lambda label: label != details.reference), 2):
        is_same_artifact = versions[first].partition("@")[0] == versions[second].partition("@")[0]
        if not is_same_artifact or versions[first] == versions[second]:
            continue
        if first == details.reference:
            deltas = details.deltas[second]
        else:
            deltas = deltas_json({"base": results[first].task_scores, "other": results[second].task_scores})["other"]

        # A rival's score of rows that it has seen decides nothing.
        if not prepared.seen_rows.get(first):
            differences[second][versions[first]] = select_bounds(deltas)
        if not prepared.seen_rows.get(second):
            differences[first][versions[second]] = negate_bounds(deltas)

    scores = {}
    for label in versions:
        intervals = select_bounds(details.intervals.get(label, {}))
        scores[label] = Scores(details.targets[label], details.score_digests[label], intervals, differences[label])
    return scores


def _has_own_base(prepared: PreparedEvaluation, label: str) -> bool:
    """Whether the target `base` is the model that the version `label` was made from, without few-shot examples."""
    job = prepared.job
    base = next((target for target in job.local_targets if target.label == "base"), None)
    if base is None or base.adapter is not None or base.num_fewshot or label == "base":
        return False
    version = Artifacts(open_store(job.storage)).find(prepared.versions[label])
    return SavedBase.from_artifact(version).digest == prepared.models["base"].digest


def _set_aside_earlier(job: EvaluateJob, storage: RunStorage) -> None:
    """Keeps a finished evaluation of the job's name as `NAME.1`, or removes the outputs of an interrupted attempt."""
    folder = storage.folder
    check_not_colleagues_training(job, folder)
    if RunFolder(folder).is_finished:
        clear_result_cache(folder)  # without a result, the cache belongs to an interrupted run and is reused
        # Nobody has asked for the evaluations inside a sweep or a federation.
        if folder.parent.name == RUNS_FOLDER and not _repeats_check(job, folder):
            archive = archive_files(storage)
            logger.warning(f"the earlier evaluation in run `{folder.name}` is archived as run `{archive.name}`")
        reopen_run(folder)
    take_over_evaluation(job, folder)

    labels = [target.label for target in job.targets]
    with suppress(ArtifactError):  # the corrupt job file is replaced
        if earlier := read_stored_job(folder):
            labels += [target.get("label", "") for target in earlier.values.get("targets", ())]
    for name in (SUMMARY, *(name for label in labels for name in list_label_files(label))):
        # A sheet without its table is the user's.
        if has_its_table(name, os.listdir(folder)):
            (folder / name).unlink(missing_ok=True)


def _repeats_check(job: EvaluateJob, folder: Path) -> bool:
    """Whether `folder` has an untouched regression check of the same data. Its scores are in the history of its
    versions, and an archive for each day would keep every one of them from being removed."""
    if not job.tolerances or (folder / REVIEW_KEY).exists() or open_local_files(folder).list_edited():
        return False
    with suppress(ArtifactError):
        if earlier := read_stored_job(folder):
            asked = shorten_urls(dump(job))
            return all(shorten_urls(earlier.values.get(name)) == asked[name] for name in ("data", "tolerances"))
    return False


def _collect_metrics(prepared: PreparedEvaluation, label: str, result: TargetResult) -> dict[str, float]:
    """The count of seen rows is stored wherever the scores are, so that no later comparison takes them for fair."""
    metrics = dict(result.metrics)
    if num_seen := prepared.seen_rows.get(label):
        metrics[SEEN_ROWS] = num_seen
    return metrics


def _hash_results(
    job: EvaluateJob, prepared: PreparedEvaluation, results: Mapping[str, TargetResult]
) -> dict[str, dict[str, str]]:
    """The digest of each score, by label and metric."""
    opponent = ()
    if any(task.needs_base for task in job.evaluate.tasks):
        reference = next(target for target in job.targets if target.label == reference_label([*results]))
        opponent = _identify_target(job, prepared, reference)

    digests = {}
    for target in job.targets:
        digests[target.label] = hash_scores(
            results[target.label].metrics,
            job.evaluate,
            prepared.held_out,
            prepared.tokenizer,
            shots=select_shortest(prepared.few_shot_pool, target.num_fewshot),
            stop_token_ids=read_stop_token_ids(prepared.model.folder),
            opponent=opponent,
            storage=job.storage,
        )
    return digests


def _identify_target(job: EvaluateJob, prepared: PreparedEvaluation, target: Target) -> tuple[str | int | None, ...]:
    """What the completions of `target` depend on, beside the rows and the task."""
    if target.server is not None:
        return target.model, sha256_json(dump_for_run_key(target.server)), target.system, target.num_fewshot
    model = prepared.models[target.label]
    adapter = find_target_adapter(job, target.adapter, model)
    return model.digest, adapter.digest if adapter else None, target.num_fewshot


def _score_version(
    job: EvaluateJob, ctx: RunContext, target: Target, version: Artifact, unseen_by: tuple[str, ...]
) -> Scores:
    """Scores `version` in place of `target`, for a regression check, and records that."""
    job = make_version_job(job, next(one for one in job.targets if one.label == target.label), version)
    prepared = prepare_evaluation(job.model_copy(update={"unseen_by": job.unseen_by + unseen_by}))
    results = score_targets(prepared, ctx)

    label = job.targets[-1].label
    intervals = summarize_uncertainty({label: results[label].task_scores})["intervals"][label]
    digests = _hash_results(prepared.job, prepared, results)[label]
    scores = Scores(_collect_metrics(prepared, label, results[label]), digests, select_bounds(intervals))
    add_evaluation(job, job.targets[-1], version.ref, scores, run=str(ctx.folder))
    return scores


def score_targets(prepared: PreparedEvaluation, worker: Worker) -> dict[str, TargetResult]:
    """Evaluates the targets within another run, whose own files stay as they are."""
    _free_models()
    with tempfile.TemporaryDirectory(prefix="lmray-baseline-") as folder:
        return _evaluate_targets(prepared.job, prepared, worker, Path(folder))


def _free_models() -> None:
    gc.collect()  # PEFT models have reference cycles
    torch.cuda.empty_cache()  # what follows may be another process, such as vLLM


def _evaluate_targets(
    job: EvaluateJob, prepared: PreparedEvaluation, ctx: Worker, folder: Path
) -> dict[str, TargetResult]:
    """Evaluate every target, loading one model at a time, and a judge after them. Their outputs go to `folder`."""
    for judge in find_judges(job.evaluate.tasks):
        plan = plan_judge(judge, storage=job.storage, dtype=resolve_dtype("auto", ctx.device)[0])
        logger.info(f"judge      {plan.summary}")
    results: dict[str, TargetResult] = {}
    for server in list_server_targets(job, prepared):  # first, so that a wrong key shows before a model is loaded
        logger.info(server.describe())
        results[server.label] = server.evaluate(ctx.report_progress)
    for targets in _group_targets(job, prepared):
        if results:
            _free_models()
        label = targets[0].label
        results |= _evaluate_on_model(prepared.models[label], targets, job, prepared.for_target(label), ctx, folder)
    results = {target.label: results[target.label] for target in job.targets}
    if find_judges(job.evaluate.tasks):
        _free_models()
    return judge_targets(
        results,
        prepared.held_out.examples,
        job.evaluate,
        folder=folder,
        storage=job.storage,
        device=ctx.device,
        progress=ctx.report_progress,
    )


def _group_targets(job: EvaluateJob, prepared: PreparedEvaluation) -> list[list[Target]]:
    """The targets that can share a loaded model without changing each other's scores."""
    groups: dict[tuple[Path, Path | None], list[Target]] = {}
    for target in job.local_targets:
        model = prepared.models[target.label]
        adapter = find_target_adapter(job, target.adapter, model)
        own = adapter.folder if adapter is not None and _changes_base(adapter) else None
        groups.setdefault((model.folder, own), []).append(target)
    return list(groups.values())


def _changes_base(adapter: ResolvedAdapter) -> bool:
    """Whether PEFT alters the base model itself when it loads `adapter`, which disabling the adapter does not undo."""
    config = read_json(adapter.folder / "adapter_config.json", hint="copy the adapter again")
    is_residual = config.get("init_lora_weights", True) not in (True, False, "gaussian", "orthogonal", "eva")
    return is_residual or config.get("bias", "none") != "none" or bool(config.get("layer_replication"))


def _evaluate_on_model(
    resolved: ResolvedModel,
    targets: Sequence[Target],
    job: EvaluateJob,
    prepared: PreparedEvaluation,
    ctx: Worker,
    folder: Path,
) -> dict[str, TargetResult]:
    adapters = [find_target_adapter(job, target.adapter, resolved) for target in targets]
    dtype, _ = resolve_dtype(keep_merged_update(job.model.dtype, resolved.folder), ctx.device)
    if job.evaluate.is_pooling:
        labels = [target.label for target in targets]
        return dict.fromkeys(labels, _evaluate_retrieval(resolved, dtype, job, prepared.held_out, ctx, labels[0]))
    if needs_head(job, resolved.folder):
        labels = [target.label for target in targets]
        return dict.fromkeys(labels, _evaluate_head(resolved, dtype, job, prepared.held_out, ctx, labels[0]))
    fields = {name: dump_for_run_key(job)[name] for name in ("evaluate", "data", "model")}
    tasks = zip(job.evaluate.tasks, fields["evaluate"]["tasks"], strict=True)
    fields["evaluate"]["tasks"] = [tree for task, tree in tasks if not task.is_deferred]  # another judge reuses them
    shared = [fields, resolved.digest, dtype, hash_tokenizer(prepared.tokenizer)]
    shared += [hash_examples(prepared.held_out.examples), hash_examples(prepared.few_shot_pool)]
    shared += make_processor_key(prepared.tokenizer)
    results = {}
    losses_by_adapter: dict[str | None, list[tuple[float, int]]] = {}
    select = _select_on_model if job.engine is None else _select_on_engine
    with closing(select(job, prepared, resolved, adapters, ctx)) as selected:
        for target, adapter, evaluate_target in zip(targets, adapters, selected, strict=True):
            args = use_recorded_decoding(job.evaluate, target.label, (adapter or resolved).folder)
            cache_key = [shared, dump(target), adapter and folder_digests(adapter.folder), args.temperature]
            cache = ResultCache(result_cache_path(folder, target.label), cache_key)
            # The loss takes no few-shot examples, so targets that differ only in those have the same.
            if target.adapter in losses_by_adapter:
                cache.values[LOSSES] = losses_by_adapter[target.adapter]
            results[target.label] = evaluate_target(
                prepared.tokenizer,
                prepared.held_out,
                args,
                shots=select_shortest(prepared.few_shot_pool, target.num_fewshot),
                device=ctx.device,
                threads=ctx.threads,
                progress=with_label(target.label, ctx.report_progress),
                cache=cache,
            )
            if LOSSES in cache.values:
                losses_by_adapter[target.adapter] = cache.values[LOSSES]
    return results


def _evaluate_retrieval(
    resolved: ResolvedModel, dtype: str, job: EvaluateJob, held_out: EvalData, ctx: Worker, label: str
) -> TargetResult:
    folder = resolved.folder
    opened = resolved.open(trust_remote_code=job.model.trust_remote_code)
    spec = read_pooling_spec(folder, require_pooling_task(folder, resolved.source), job.model, may_quantize=True)
    tokenizer = opened.load_tokenizer(chat=False)
    model = opened.load_weights(dtype, device=ctx.device, quantization=job.model.quantization, pooling=spec.task)
    held_out = replace(held_out, pooler=Pooler(folder, TextEncoder(spec, tokenizer)))
    progress = with_label(label, ctx.report_progress)
    return evaluate_model(model, tokenizer, held_out, job.evaluate, adapter=None, device=ctx.device, progress=progress)


def _evaluate_head(
    resolved: ResolvedModel, dtype: str, job: EvaluateJob, held_out: EvalData, ctx: Worker, label: str
) -> TargetResult:
    """The embedder keeps its own prompts, whatever the job's `model` says, since its head was fitted with them."""
    folder = resolved.folder
    opened = resolved.open(trust_remote_code=job.model.trust_remote_code)
    tokenizer = opened.load_tokenizer(chat=False)
    model = opened.load_weights(dtype, device=ctx.device, quantization=job.model.quantization, pooling="embed")
    head = DecisionHead.from_folder(folder)
    if head is None:
        found = f"is an embedder with a question, but has no {HEAD_FILE}"
        raise ArtifactError(f"target `{label}`", found, hint="copy or export the whole model again")

    pooler = Pooler(folder, TextEncoder(read_pooling_spec(folder, "embed"), tokenizer))
    return evaluate_model(
        model,
        tokenizer,
        replace(held_out, pooler=pooler),
        job.evaluate,
        adapter=None,
        device=ctx.device,
        progress=with_label(label, ctx.report_progress),
        decisions=DecisionTarget(PosedQuestion.from_folder(folder), head=head),
    )


def _select_on_model(
    job: EvaluateJob, prepared: PreparedEvaluation, resolved: ResolvedModel, adapters: Adapters, ctx: Worker
) -> Generator[EvaluateFn]:
    """Loads the model with all `adapters`, and activates one after the other."""
    dtype, _ = resolve_dtype(keep_merged_update(job.model.dtype, resolved.folder), ctx.device)
    opened = open_target_model(job, resolved, prepared.model)
    model: Any = opened.load_weights(dtype, device=ctx.device, quantization=job.model.quantization)
    enable_feature_cache(model, resolved.digest, dtype, job.model.quantization)
    handles = [None if adapter is None else f"target_{index}" for index, adapter in enumerate(adapters)]
    for adapter, handle in zip(adapters, handles, strict=True):
        if adapter is not None and handle is not None:
            model = attach_adapter(model, adapter.folder, handle)
    for adapter, handle in zip(adapters, handles, strict=True):
        if handle is not None:
            model.set_adapter(handle)
        yield partial(
            evaluate_model,
            model,
            adapter=handle,
            decisions=_make_decision_target(resolved, adapter),
            episodes=make_episode_target(job),
            shares_prefixes=True,
        )


def _select_on_engine(
    job: EvaluateJob, prepared: PreparedEvaluation, resolved: ResolvedModel, adapters: Adapters, ctx: Worker
) -> Generator[EvaluateFn]:
    """Selects one of `adapters` after the other on the job's engine. The tasks get a model without weights."""
    engine = resolve_engine(job)
    opened = open_target_model(job, resolved, prepared.model)
    dtype, _ = resolve_dtype(keep_merged_update(job.model.dtype, resolved.folder), ctx.device)
    empty = opened.load_empty(dtype)
    quantization = job.model.quantization
    load = partial(load_opened_model, engine, opened, dtype=dtype, device=ctx.device, quantization=quantization)
    stops = get_stop_token_ids(empty, prepared.tokenizer)
    tokenizer = None if engine.needs_weights else prepared.tokenizer
    with closing(EngineRunner(engine, load, stop_token_ids=stops, threads=ctx.threads, tokenizer=tokenizer)) as runner:
        for adapter in adapters:
            runner.select_adapter(adapter.name if adapter else "", adapter and adapter.folder)
            yield partial(
                evaluate_model,
                empty,
                adapter=None,
                losses_fn=runner.compute_losses,
                engine=runner.generate,
                decisions=_make_decision_target(resolved, adapter, runner.read_next_logprobs),
                episodes=make_episode_target(job, runner),
            )


def _make_decision_target(
    model: ResolvedModel, adapter: ResolvedAdapter | None, logprobs_fn: LogprobsFn | None = None
) -> DecisionTarget:
    """A target keeps the prompt and the temperature with which it is served."""
    return DecisionTarget(PosedQuestion.from_folder((adapter or model).folder), logprobs_fn=logprobs_fn)
