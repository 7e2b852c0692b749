"""The evaluation program: compares several targets on the same held-out examples."""

from __future__ import annotations

import gc
import tempfile
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from heapq import nsmallest
from pathlib import Path
from typing import Any

import torch
import yaml

from lmray.artifacts.artifact import Artifact
from lmray.artifacts.evaluations import Scores
from lmray.config import dump, dump_for_run_key
from lmray.context import Result, RunContext
from lmray.data.base import Example
from lmray.data.batching.batch import make_unpacked, pack
from lmray.data.chat.template import add_template_shims, remove_template_shims
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.images.columns import IMAGE_COLUMNS
from lmray.data.images.reader import has_image_processor
from lmray.data.prompt_completion import apply_plain_template
from lmray.data.question import PosedQuestion
from lmray.data.responses import check_responses
from lmray.data.retrieval import read_retrieval_examples
from lmray.data.spec import DataSpec
from lmray.data.tokenization.cache import hash_examples, hash_tokenizer, tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.engines._native.loading import load_opened_model
from lmray.engines.base import EngineConfig
from lmray.episodes.chat import FEATURES
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.evaluate.comparison import write_comparison
from lmray.evaluate.completions import completions_path, sample_evenly, save_completions
from lmray.evaluate.confidence import deltas_json, reference_label
from lmray.evaluate.decisions import DecisionTarget, LogprobsFn
from lmray.evaluate.engine import EngineRunner, check_engine_length
from lmray.evaluate.episodes import EpisodeTarget, check_episode_task, find_episode_task
from lmray.evaluate.evaluator import (
    LOSSES,
    EvalData,
    TargetResult,
    check_tasks,
    evaluate_model,
    reads_answers,
    tokenize_choices,
)
from lmray.evaluate.judge_report import SUMMARY, read_judge_summary
from lmray.evaluate.judging import judge_targets
from lmray.evaluate.lengths import Lengths, find_limit_warning, measure_lengths
from lmray.evaluate.recheck import check_regressions, pin_versions, resolve_versions
from lmray.evaluate.result_cache import ResultCache, clear_result_cache, make_processor_key, result_cache_path
from lmray.evaluate.retention import check_retention, tokenize_retention
from lmray.evaluate.retrieval import check_queries
from lmray.evaluate.score_digests import hash_scores
from lmray.evaluate.thumbnails import save_thumbnails
from lmray.evaluate.versions import make_version_job
from lmray.job import EvaluateJob, Target
from lmray.logs import get_logger
from lmray.metrics.progress_state import with_label
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.models.kinds import enable_feature_cache
from lmray.models.loading.adapters import ResolvedAdapter, find_adapter
from lmray.models.loading.load import get_stop_token_ids, load_tokenizer, read_stop_token_ids
from lmray.models.loading.opened import OpenedModel, attach_adapter
from lmray.models.loading.quantization import (
    check_compressed_tensors,
    check_not_prequantized,
    check_quantizable,
    is_compressed,
)
from lmray.models.loading.source import ResolvedModel, find_job_model, find_model
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.pooler import Pooler
from lmray.models.pooling.spec import check_no_prompts, read_pooling_spec, require_pooling_task
from lmray.models.precision import resolve_dtype
from lmray.models.rope import check_positions, get_max_positions
from lmray.models.vision.processor import ImageProcessor
from lmray.redaction import redact_urls
from lmray.resources.hardware import limit_onednn_cache
from lmray.runs.owner import take_over_evaluation
from lmray.storage.files import folder_digests, read_json, write_atomic, write_json
from lmray.tasks._judge.plan import check_judge, find_judges, plan_judge
from lmray.tasks.retention import Retention

RESULT = "result.json"
Adapters = Sequence[ResolvedAdapter | None]
EvaluateFn = Callable[..., TargetResult]
"""`evaluate_model`, bound to a model and its adapter."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class PreparedEvaluation:
    """Everything an evaluation needs before weights are loaded."""

    model: ResolvedModel
    models: Mapping[str, ResolvedModel]
    """Each target's model by label: `model`, or the target's own."""
    tokenizer: Any
    held_out: EvalData
    few_shot_pool: Sequence[Example]
    """Training examples, for few-shot prompts."""


def prepare_evaluation(job: EvaluateJob) -> PreparedEvaluation:
    """Resolve the models and read the data. Raises DataError without held-out data, ArtifactError for an unknown or
    mismatched adapter or a model with another tokenizer, and ConfigError if `data.max_length` exceeds a context length
    or the engine cannot run the job."""
    if job.evaluate.is_pooling:
        return _prepare_retrieval(job)
    check_no_prompts(job.model)
    adapters = [target.adapter for target in job.targets if target.adapter and target.model is None]
    base = find_job_model(job, adapters)
    examples = DatasetSplits((), (), ())
    episode_task = find_episode_task(job.evaluate.tasks)
    if job.data:
        others = [task for task in job.evaluate.tasks if task.needs not in ("episodes", "own_loss", "model")]
        examples = read_examples(
            job.data,
            require_completion=episode_task is None or bool(others),
            takes_images=base.find_image_processor(trust_remote_code=job.model.trust_remote_code),
        )
        _warn_of_unread(job, examples, base)
    base = apply_plain_template(base, examples, trust_remote_code=job.model.trust_remote_code)
    models = {target.label: _resolve_model(job, target, base) for target in job.targets}
    distinct = {model.folder: _open_model(job, model, base) for model in (base, *models.values())}.values()
    configs = [opened.load_config() for opened in distinct]
    job = _fit_default_length(job, [get_max_positions(config) for config in configs])
    packs = True
    for opened, config in zip(distinct, configs, strict=True):
        if job.engine is None and is_compressed(config) and not job.model.quantization:
            check_compressed_tensors("model.source")
        elif job.engine is None or job.engine.needs_weights:
            check_not_prequantized(config, opened.folder, quantization=job.model.quantization)
        if job.data:
            check_positions(config, job.data.max_length, opened.rope_scaling)
            trust_remote_code = job.model.trust_remote_code
            packs = packs and probe_packing_support(config, trust_remote_code=trust_remote_code).is_isolated_with(
                "auto"
            )
    resolve_versions(job)
    found = {target.label: _find_adapter(job, target.adapter, models[target.label]) for target in job.targets}
    if job.data and not examples.eval:
        raise DataError("data.eval", "has no examples to evaluate on", hint="add `eval: {split: 0.1}`")
    check_tasks(job.evaluate.tasks, examples.eval)
    _check_few_shot(job)
    for judge in find_judges(job.evaluate.tasks):
        check_judge(judge, job.storage)
    chats = any(example.text is None for example in examples.eval)
    tokenizer = load_tokenizer(base.folder, chat=chats, trust_remote_code=job.model.trust_remote_code)
    tokenizer.chat_template = remove_template_shims(tokenizer.chat_template)
    for resolved in models.values():
        _check_tokenizer(resolved, tokenizer, base, trust_remote_code=job.model.trust_remote_code)
        if examples.has_images:
            _check_processor(resolved, base)
    add_template_shims(tokenizer, examples.features | FEATURES if episode_task else examples.features)
    if episode_task is not None:
        check_episode_task(episode_task, tokenizer, examples.eval, _make_episode_target(job), engine=job.engine)
    if reads_answers(job.evaluate.tasks):
        check_responses(tokenizer, f"model `{job.model.source}`", action="score")
    is_test_file = job.data and job.data.eval and job.data.eval.sources == job.data.train  # from `lmray evaluate`
    trained = () if is_test_file else examples.train
    check_retention(job.evaluate.tasks, tokenizer, trained, stop_token_ids=read_stop_token_ids(base.folder))
    held_out = _tokenize_held_out(job, examples.eval, tokenizer, base, packs=packs)
    prepared = PreparedEvaluation(base, models, tokenizer, held_out, examples.train)
    if job.engine is not None:
        _check_engine(job, prepared, found, has_images=examples.has_images)
    return prepared


def _fit_default_length(job: EvaluateJob, context_lengths: Sequence[int | None]) -> EvaluateJob:
    """`job`, with the default of `data.max_length` lowered to the shortest context. The default is told by its value,
    since a submitted job spells out every field. Episodes keep it: there it is part of the task."""
    default = DataSpec.model_fields["max_length"].default
    if job.data is None or job.data.max_length != default or find_episode_task(job.evaluate.tasks):
        return job
    data = job.data.model_copy(update={"max_length": min([default, *filter(None, context_lengths)])})
    return job.model_copy(update={"data": data})


def measure_target_lengths(job: EvaluateJob, prepared: PreparedEvaluation, num_fewshot: int) -> Lengths | None:
    """The lengths of a target's prompts and references; None if no task scores completions."""
    shots = select_shortest(prepared.few_shot_pool, num_fewshot) if num_fewshot else ()
    return measure_lengths(prepared.tokenizer, prepared.held_out.examples, job.evaluate, shots)


def find_length_warning(job: EvaluateJob, prepared: PreparedEvaluation) -> str | None:
    """The warning if `evaluate.max_new_tokens` is far beyond the longest reference."""
    lengths = measure_target_lengths(job, prepared, max(target.num_fewshot for target in job.targets))
    return find_limit_warning(job.evaluate, lengths, flag="--max-new-tokens")


def _check_few_shot(job: EvaluateJob) -> None:
    for target in job.targets:
        if target.num_fewshot and any(task.needs in ("decisions", "episodes") for task in job.evaluate.tasks):
            found = "has few-shot examples, for which the prompt of a decision or an episode has no place"
            raise ConfigError(f"target `{target.label}`", found, hint="remove `num_fewshot`")


def _prepare_retrieval(job: EvaluateJob) -> PreparedEvaluation:
    """The targets may have different tokenizers, but are all embedders or all rerankers."""
    assert job.data is not None
    base = find_job_model(job)
    task = require_pooling_task(base.folder, base.source)
    examples = read_retrieval_examples(job.data, is_reranker=task == "rerank")
    _warn_of_unread(job, examples, base)
    models = {target.label: _resolve_model(job, target, base) for target in job.targets}
    for target in job.targets:
        if target.adapter or target.num_fewshot:
            hint = "name a tuned embedder or reranker as `model: artifact:NAME`"
            raise ConfigError(f"target `{target.label}`", "has an adapter or few-shot examples", hint=hint)
        model = models[target.label]
        require_pooling_task(model.folder, model.source, task)
        read_pooling_spec(model.folder, task, job.model, may_quantize=True)
        if job.model.quantization:
            empty = model.open(trust_remote_code=job.model.trust_remote_code).load_empty(pooling=task)
            check_quantizable(empty, job.model.quantization)
    resolve_versions(job)
    if not examples.eval:
        raise DataError("data.eval", "has no examples to evaluate on", hint="add `eval: {split: 0.1}`")
    check_tasks(job.evaluate.tasks, examples.eval)
    check_queries(job.evaluate.tasks, examples, is_reranker=task == "rerank")
    return PreparedEvaluation(base, models, None, EvalData(examples.eval, (), examples.train), ())


def _check_engine(
    job: EvaluateJob, prepared: PreparedEvaluation, adapters: Mapping[str, ResolvedAdapter | None], *, has_images: bool
) -> None:
    """Raises ConfigError or ArtifactError unless the engine can run every target. `adapters` are keyed by label."""
    engine = _resolve_engine(job)
    if has_images and not engine.supports_images:
        found = f"`{engine.name}` does not take images as configured, and the data has some"
        raise ConfigError("evaluate.engine", found, hint="use `vllm` or `native`")
    for label, resolved in prepared.models.items():
        model = _open_model(job, resolved, prepared.model).load_empty()
        adapter = adapters[label]
        folders = {adapter.name: adapter.folder} if adapter else {}
        as_started = engine.model_copy(update={"max_adapters": len(folders)})
        try:
            as_started.fit_to(model).check(model, folders)
        except ConfigError as error:
            where = f"evaluate.{error.where}" if error.where.startswith("engine") else error.where
            raise ConfigError(where, error.found, allowed=error.allowed, hint=error.hint) from None
    config = _open_model(job, prepared.model, prepared.model).load_config()
    if lengths := list(_list_request_lengths(job, prepared, get_max_positions(config))):
        check_engine_length(engine, *max(lengths, key=sum))


def _list_request_lengths(
    job: EvaluateJob, prepared: PreparedEvaluation, max_positions: int | None
) -> Iterator[tuple[int, int]]:
    """The prompt tokens and new tokens of every request. A server generates one token even to score a prompt."""
    tokenizer = prepared.tokenizer
    args = job.evaluate
    examples = sample_evenly(prepared.held_out.examples, args.max_examples)
    shots = select_shortest(prepared.few_shot_pool, max(target.num_fewshot for target in job.targets))
    if any(task.needs == "answers" for task in args.tasks):
        few_shot = [message for shot in shots for message in shot.messages]
        for example in examples:
            yield len(encode_prompt(tokenizer, [*few_shot, *example.prompt], example.tools)), args.max_new_tokens
    for task in (task.for_examples(prepared.held_out.examples) for task in args.tasks):
        if task.needs == "loss":
            yield from ((len(item), 1) for row in prepared.held_out.rows for item in row)
        elif task.needs == "choices":
            items = [(example, task.choices(example)) for example in examples]
            yield from ((len(item), 1) for item in tokenize_choices(tokenizer, items, shots))
        elif isinstance(task, Retention):
            stop_token_ids = read_stop_token_ids(prepared.model.folder)
            items = tokenize_retention(task, tokenizer, max_positions=max_positions, stop_token_ids=stop_token_ids)
            yield from ((len(item), 1) for item in items)


def _resolve_engine(job: EvaluateJob) -> EngineConfig:
    """The job's engine, with its draft model, if any, as a local folder."""
    engine = job.engine
    assert engine is not None
    return engine if engine.draft is None else engine.with_draft(find_model(engine.draft, storage=job.storage).folder)


def _warn_of_unread(job: EvaluateJob, examples: DatasetSplits, model: ResolvedModel) -> None:
    """Names the columns, rows and sheets that neither the model nor a task gets."""
    read = {value for task in job.evaluate.tasks for value in dump(task).values() if isinstance(value, str)}
    episode_task = find_episode_task(job.evaluate.tasks)
    reads_all = episode_task is not None and episode_task.environment is not None
    for source, columns in ({} if reads_all else examples.findings["unused_columns"]).items():
        images = [
            name for name in columns if name.casefold() in IMAGE_COLUMNS and not has_image_processor(model.folder)
        ]
        for column in images:
            logger.warning(f"{source}: column `{column}` is unused, because `{model.source}` takes only text")
        if unused := ", ".join(f"`{name}`" for name in columns if name not in (*read, *images)):
            hint = "`--mapping prompt=COLUMN,completion=COLUMN`, or `mapping` in a job, names those to read"
            logger.warning(f"{source}: column {unused} is unused; {hint}")
    for warning in examples.findings.get("unseen_images", ()):
        logger.warning(warning)
    for note in (*examples.findings["notes"], *examples.findings.get("left_out", ())):
        logger.warning(f"unused: {note}")
    if examples.skipped_rows:
        logger.warning(str(examples.skipped_rows))


def _tokenize_held_out(
    job: EvaluateJob, examples: Sequence[Example], tokenizer: Any, model: ResolvedModel, *, packs: bool
) -> EvalData:
    """`packs` says whether every model supports packing without cross-example attention."""
    if job.data is None:
        return EvalData((), ())
    options = TokenizeOptions.from_spec(job.data, model.folder, trust_remote_code=job.model.trust_remote_code)
    tokens = tokenize_cached(tokenizer, examples, options)
    if tokens.num_dropped and any(task.needs == "loss" for task in job.evaluate.tasks):
        found = f"{tokens.num_dropped} of {len(examples)} examples are over {job.data.max_length} tokens"
        logger.warning(f"{found}, and are not in the loss; an evaluation job can raise `data.max_length`")
    rows = pack(tokens.examples, max_length=job.data.max_length) if packs else make_unpacked(tokens.examples)
    return EvalData(examples, rows, sources=tokens.examples.sources[rows.example_indices].tolist())


def evaluate(job: EvaluateJob, ctx: RunContext, *, prepared: PreparedEvaluation | None = None) -> Result:
    """Evaluate every target, resuming an interrupted attempt. Writes `job.yaml`, `answers-LABEL.jsonl`,
    `comparison.html` and finally `result.json` to the run folder.

    `Result.metrics` are the last target's. `Result.details` holds `targets` (metrics by label), `reference` (the label
    that others are compared with), `deltas` (differences with intervals, by label and metric), `judge` (a judge's
    summary), `score_digests` (by label and metric) and, with `tolerances`, `worse` (regressions, which fail the run).
    Unless `prepared` is given, raises the errors of `prepare_evaluation`.
    """
    started = time.time()
    torch.set_num_threads(ctx.threads)
    limit_onednn_cache()
    artifact_versions = resolve_versions(job)
    if prepared is None or artifact_versions:  # a stage may have moved since preparation
        prepared = prepare_evaluation(pin_versions(job, artifact_versions))
    if warning := find_length_warning(job, prepared):
        logger.warning(warning)
    take_over_evaluation(job, ctx.folder)
    if (ctx.folder / RESULT).is_file():
        clear_result_cache(ctx.folder)  # without a result, the cache belongs to an interrupted run and is reused
    for old in (ctx.folder / RESULT, ctx.folder / SUMMARY, *ctx.folder.glob("answers-*.jsonl")):
        old.unlink(missing_ok=True)
    write_atomic(ctx.folder / "job.yaml", yaml.safe_dump(dump(job), sort_keys=False, allow_unicode=True))
    pinned = pin_versions(job, artifact_versions)
    results = _evaluate_targets(pinned, prepared, ctx, ctx.folder)
    for label, target in results.items():
        save_completions(target.completions, completions_path(ctx.folder, label))
    if any(record.images for target in results.values() for record in target.completions):
        save_thumbnails(sample_evenly(prepared.held_out.examples, job.evaluate.max_examples), ctx.folder)
    details = {
        "targets": {label: target.metrics for label, target in results.items()},
        "reference": reference_label([*results]),
        "deltas": deltas_json({label: target.task_scores for label, target in results.items()}),
        "score_digests": _hash_results(pinned, prepared, results),
    }
    if summary := read_judge_summary(ctx.folder):
        details["judge"] = summary
    if artifact_versions:
        details["versions"] = dict(artifact_versions)
        details["worse"] = check_regressions(
            job,
            details["targets"],
            artifact_versions,
            run=str(ctx.folder),
            digests_by_label=details["score_digests"],
            score=partial(_score_version, job, ctx),
        )
    seconds = time.time() - started
    metrics = results[job.targets[-1].label].metrics | {"run.seconds": round(seconds, 3)}
    status = "failed" if details.get("worse") else "succeeded"
    result = Result(status, str(ctx.folder), metrics=metrics, seconds=seconds, details=details)
    completions = {label: target.completions for label, target in results.items()}
    write_comparison(ctx.folder / "comparison.html", name=job.name, result=result, completions=completions)
    write_json(ctx.folder / RESULT, result.to_json() | {"job": redact_urls(dump(job))})
    clear_result_cache(ctx.folder)
    return result


def _hash_results(
    job: EvaluateJob, prepared: PreparedEvaluation, results: Mapping[str, TargetResult]
) -> dict[str, dict[str, str]]:
    """The digest of each score, by label and metric."""
    opponent = ()
    if any(task.needs_base for task in job.evaluate.tasks):
        reference = next(target for target in job.targets if target.label == reference_label([*results]))
        model = prepared.models[reference.label]
        adapter = _find_adapter(job, reference.adapter, model)
        opponent = (model.digest, adapter.digest if adapter else None, reference.num_fewshot)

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


def _score_version(job: EvaluateJob, ctx: RunContext, target: Target, version: Artifact) -> Scores:
    """Scores `version` in place of `target`, for a regression check. The run's own files stay as they are."""
    _free_models()
    job = make_version_job(job, target, version)
    prepared = prepare_evaluation(job)
    with tempfile.TemporaryDirectory(prefix="lmray-baseline-") as folder:
        results = _evaluate_targets(job, prepared, ctx, Path(folder))
    label = job.targets[-1].label
    return Scores(results[label].metrics, _hash_results(job, prepared, results)[label])


def _free_models() -> None:
    gc.collect()  # PEFT models have reference cycles
    torch.cuda.empty_cache()  # what follows may be another process, such as vLLM


def _open_model(job: EvaluateJob, model: ResolvedModel, base: ResolvedModel) -> OpenedModel:
    """The job's RoPE scaling applies to its base model only; a full model has its own in its config."""
    scaling = job.model.rope_scaling if model.folder == base.folder else None
    return model.open(trust_remote_code=job.model.trust_remote_code, rope_scaling=scaling)


def _evaluate_targets(
    job: EvaluateJob, prepared: PreparedEvaluation, ctx: RunContext, folder: Path
) -> dict[str, TargetResult]:
    """Evaluate every target, loading one model at a time, and a judge after them. Their outputs go to `folder`."""
    for judge in find_judges(job.evaluate.tasks):
        plan = plan_judge(judge, storage=job.storage, dtype=resolve_dtype("auto", ctx.device)[0])
        logger.info(f"judge      {plan.summary}")
    results: dict[str, TargetResult] = {}
    for targets in _group_targets(job, prepared):
        if results:
            _free_models()
        results |= _evaluate_on_model(prepared.models[targets[0].label], targets, job, prepared, ctx, folder)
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
    for target in job.targets:
        model = prepared.models[target.label]
        adapter = _find_adapter(job, target.adapter, model)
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
    ctx: RunContext,
    folder: Path,
) -> dict[str, TargetResult]:
    adapters = [_find_adapter(job, target.adapter, resolved) for target in targets]
    dtype, _ = resolve_dtype(job.model.dtype, ctx.device)
    if job.evaluate.is_pooling:
        labels = [target.label for target in targets]
        return dict.fromkeys(labels, _evaluate_retrieval(resolved, dtype, job, prepared.held_out, ctx, labels[0]))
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
            cache_key = [shared, dump(target), adapter and folder_digests(adapter.folder)]
            cache = ResultCache(result_cache_path(folder, target.label), cache_key)
            # The loss takes no few-shot examples, so targets that differ only in those have the same.
            if target.adapter in losses_by_adapter:
                cache.values[LOSSES] = losses_by_adapter[target.adapter]
            results[target.label] = evaluate_target(
                prepared.tokenizer,
                prepared.held_out,
                job.evaluate,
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
    resolved: ResolvedModel, dtype: str, job: EvaluateJob, held_out: EvalData, ctx: RunContext, label: str
) -> TargetResult:
    folder = resolved.folder
    opened = resolved.open(trust_remote_code=job.model.trust_remote_code)
    spec = read_pooling_spec(folder, require_pooling_task(folder, resolved.source), job.model, may_quantize=True)
    tokenizer = opened.load_tokenizer(chat=False)
    model = opened.load_weights(dtype, device=ctx.device, quantization=job.model.quantization, pooling=spec.task)
    held_out = replace(held_out, pooler=Pooler(folder, TextEncoder(spec, tokenizer)))
    progress = with_label(label, ctx.report_progress)
    return evaluate_model(model, tokenizer, held_out, job.evaluate, adapter=None, device=ctx.device, progress=progress)


def _select_on_model(
    job: EvaluateJob, prepared: PreparedEvaluation, resolved: ResolvedModel, adapters: Adapters, ctx: RunContext
) -> Generator[EvaluateFn]:
    """Loads the model with all `adapters`, and activates one after the other."""
    dtype, _ = resolve_dtype(job.model.dtype, ctx.device)
    opened = _open_model(job, resolved, prepared.model)
    model: Any = opened.load_weights(dtype, device=ctx.device, quantization=job.model.quantization)
    enable_feature_cache(model, resolved.digest, dtype, job.model.quantization)
    handles = [None if adapter is None else f"target_{index}" for index, adapter in enumerate(adapters)]
    for adapter, handle in zip(adapters, handles, strict=True):
        if adapter is not None and handle is not None:
            model = attach_adapter(model, adapter.folder, handle)
    for adapter, handle in zip(adapters, handles, strict=True):
        if handle is not None:
            model.set_adapter(handle)
        decisions = _make_decision_target(resolved, adapter)
        yield partial(evaluate_model, model, adapter=handle, decisions=decisions, episodes=_make_episode_target(job))


def _select_on_engine(
    job: EvaluateJob, prepared: PreparedEvaluation, resolved: ResolvedModel, adapters: Adapters, ctx: RunContext
) -> Generator[EvaluateFn]:
    """Selects one of `adapters` after the other on the job's engine. The tasks get a model without weights."""
    engine = _resolve_engine(job)
    opened = _open_model(job, resolved, prepared.model)
    dtype, _ = resolve_dtype(job.model.dtype, ctx.device)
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
                episodes=_make_episode_target(job, runner),
            )


def _make_episode_target(job: EvaluateJob, runner: EngineRunner | None = None) -> EpisodeTarget:
    target = EpisodeTarget(job.data.max_length if job.data else 0, job.storage)
    if runner is None or job.engine is None:
        return target
    return replace(target, run_workload=runner.run_workload, batch_size=job.engine.max_batch_size)


def _make_decision_target(
    model: ResolvedModel, adapter: ResolvedAdapter | None, logprobs_fn: LogprobsFn | None = None
) -> DecisionTarget:
    """A target keeps the prompt and the temperature with which it is served."""
    return DecisionTarget(PosedQuestion.from_folder((adapter or model).folder), logprobs_fn=logprobs_fn)


def select_shortest(examples: Any, count: int) -> list[Any]:
    """The `count` shortest examples, which are the most likely to fit as few-shot examples."""
    return nsmallest(count, examples, key=lambda item: (*_measure_example(item), item.where))


def _measure_example(example: Example) -> tuple[int, int]:
    return len(example.images), sum(len(turn["content"]) for turn in example.messages)


def _resolve_model(job: EvaluateJob, target: Target, model: ResolvedModel) -> ResolvedModel:
    if target.model is None:
        return model
    return find_model(target.model, storage=job.storage, trust_remote_code=job.model.trust_remote_code, weights=False)


def _check_processor(other: ResolvedModel, model: ResolvedModel) -> None:
    """The examples are tokenized once, with the image tokens of the job's model."""
    if len({(processor := ImageProcessor.find(item.folder)) and processor.digest for item in (other, model)}) > 1:
        problem = f"does not process images like `{model.source}`"
        hint = "set `model.vision.processor_kwargs` as in its training job, or evaluate it separately"
        raise ArtifactError(f"model `{other.source}`", problem, allowed="models that share a processor", hint=hint)


def _check_tokenizer(other: ResolvedModel, tokenizer: Any, model: ResolvedModel, *, trust_remote_code: bool) -> None:
    """Checks that `other` has the tokenizer of `model`: per-token losses are comparable only then."""
    if other.folder == model.folder:
        return
    other_tokenizer = load_tokenizer(other.folder, chat=False, trust_remote_code=trust_remote_code)
    other_tokenizer.chat_template = remove_template_shims(other_tokenizer.chat_template)
    if hash_tokenizer(other_tokenizer) != hash_tokenizer(tokenizer):
        problem = f"has a different tokenizer than `{model.source}`"
        hint = "evaluate it separately, as `model.source`"
        allowed = "models that share tokenizer and template"
        raise ArtifactError(f"model `{other.source}`", problem, allowed=allowed, hint=hint)


def _find_adapter(job: EvaluateJob, adapter: str | None, base: ResolvedModel) -> ResolvedAdapter | None:
    if adapter is None:
        return None
    return find_adapter(adapter, base, storage=job.storage, rope_scaling=job.model.rope_scaling)
