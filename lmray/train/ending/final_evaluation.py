"""Saves the trained model after the last step, and evaluates the saved and the base model. Runs on rank 0 only."""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any

import numpy as np
import psutil
import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.components.tasks.base import Task
from lmray.config import dump_for_run_key
from lmray.context import RunContext
from lmray.data.batching.batch import PackedSequence
from lmray.data.question import PosedQuestion
from lmray.errors import CapacityError, ConfigError, LmrayError, OutOfMemoryError
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.decisions import DecisionTarget, LogprobsFn
from lmray.evaluate.engine import generate_on_engine, run_workload_on_engine
from lmray.evaluate.episodes import EpisodeTarget
from lmray.evaluate.evaluator import LAST_LOSSES, LOSSES, EvalData, TargetResult, evaluate_model
from lmray.evaluate.judging import judge_targets
from lmray.evaluate.out_of_memory import halve_batch_on_oom
from lmray.evaluate.result_cache import ResultCache, make_processor_key, result_cache_path
from lmray.evaluate.scores import save_scores
from lmray.evaluate.thumbnails import save_thumbnails
from lmray.inference.engines._native.loading import load_model_for_engine
from lmray.job import TrainJob
from lmray.models.chat import HEAD_FILE
from lmray.models.layers import find_decoder_layers
from lmray.models.loading.load import load_empty_model, read_stop_token_ids, save_tokenizer
from lmray.models.loading.merge_to_disk import PRUNING_FILE
from lmray.models.loading.source import open_saved_model
from lmray.models.merge_rounding import needs_float32
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.head import DecisionHead
from lmray.models.pooling.pooler import Pooler
from lmray.models.pooling.spec import read_pooling_spec, save_layout
from lmray.models.saved import SavedModel
from lmray.models.templates.chatml_eos import NAME as EOS_TEMPLATE
from lmray.scheduling.resources.hardware import is_out_of_memory, read_total_memory
from lmray.store.metrics.names import QUANTIZED_PREFIX, UNQUANTIZED_PREFIX
from lmray.train import shared
from lmray.train.ending.call import pose_job_question
from lmray.train.ending.finished import TrainedRun, TrainingRecord
from lmray.train.ending.quantization import QuantizedResult
from lmray.train.ending.result_validation import (
    as_saved,
    drops_quantization,
    is_qlora,
    must_validate_again,
    validate_initial_model,
    validate_model,
)
from lmray.train.guards.interrupts import StepAbortedError, layer_abort_points, throttle
from lmray.train.guards.out_of_memory import EVALUATING, SAVING, StepOutOfMemoryError, catch_oom, describe_saved_model
from lmray.train.model import free_memory, load_base_model
from lmray.train.planning.evaluation import list_unsharded_tasks
from lmray.train.planning.pooling import HEAD_ROWS, sample_head_rows
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.untrained_tokens import teaches_answers
from lmray.train.record import EXAMPLE_LOSSES, FROZEN
from lmray.train.saving.trained import TrainedModel
from lmray.train.validation.example_values import ExampleValues, set_quantized_values, write_example_values
from lmray.train.validation.head import embed_and_fit_head

MAX_WEIGHTS_FRACTION = 0.75
"""The share of a device's memory that weights may take in an evaluation that the plan has not counted."""

STOP_METRIC = "eval.eos_probability"
MIN_STOP_PROBABILITY = 0.3
"""Well below 1, because a free answer might rightly go on where its reference ends."""
logger = get_logger(__name__)


class EvaluationStoppedError(Exception):
    """The run was asked to stop after its last step."""


class _NotValidatedError(Exception):
    """The method's metrics cannot be computed for a QLoRA adapter on the unquantized base model."""


def cache_final_losses(run: TrainedRun) -> None:
    """Keeps the last step's per-example losses, which a comparison needs for its confidence interval. Pruning and
    quantization change them."""
    record = run.record
    if record.final_losses and _shares_final_losses(run.job):
        cache = open_result_cache(run, "tuned")
        cache.values[LAST_LOSSES] = list(record.last_token_losses)
        cache.get_or_compute(LOSSES, lambda: record.final_losses)


def recover_final_losses(run: TrainedRun) -> TrainingRecord:
    """The record with the losses that an earlier attempt has cached. An attempt that resumes after the last step has
    not validated, and the cache does not outlast the ending."""
    record = run.record
    if record.final_losses or not _shares_final_losses(run.job):
        return record
    cached = open_result_cache(run, "tuned").values
    return replace(record, final_losses=cached.get(LOSSES), last_token_losses=cached.get(LAST_LOSSES, []))


def _shares_final_losses(job: TrainJob) -> bool:
    """Whether the job has tasks, and these score the model that its last validation has measured."""
    return bool(job.evaluate.tasks) and not (job.method.prunes or job.quantize or drops_quantization(job))


def save_final_model(trained: TrainedModel, ctx: RunContext) -> None:
    """Saves the model into the run folder, so that no failure of its evaluation can lose it."""
    free_memory()
    with catch_oom(None, activity=SAVING):
        write_with_retries(ctx, partial(_save_model, trained, ctx), action="saving the result of")


def quantize_final_model(run: TrainedRun, trained: TrainedModel) -> None:
    """Frees the saved model, and makes its quantized copy the one that is evaluated."""
    job = run.job
    ctx = run.ctx

    def progress(activity: str, done: int, total: int) -> None:
        ctx.report_progress(activity, done, total)
        check_stop(ctx)

    trained.release(ctx.folder / job.artifact_kind)
    ctx.flush()
    result = QuantizedResult(job, run.prepared, ctx, run.plan.dtype, progress)
    with naming_saved_model(job, ctx):
        write_with_retries(ctx, partial(result.write, run.state.step))
        write_with_retries(ctx, result.update_call)
    run.warnings += result.warnings
    trained.load_quantized = result.load


def evaluate_as_served(run: TrainedRun, trained: TrainedModel, saved: SavedModel) -> Mapping[str, TargetResult]:
    """Evaluates a model that was trained on quantized weights on the original weights, on which endpoints and exports
    run it. If that is not possible here, a QLoRA adapter is evaluated as it was trained, with a warning."""
    reopen_unquantized(run, trained, saved)
    if trained.load_quantized is None or not is_qlora(run.job):
        return evaluate_final_model(run, trained)

    try:
        return evaluate_final_model(run, trained)
    except (StepOutOfMemoryError, OutOfMemoryError, CapacityError):
        reason = f"its evaluation ran out of memory on `{run.ctx.device}`"
    except _NotValidatedError as error:
        reason = str(error)

    # This is outside `except`, where the traceback would keep the unquantized model in memory.
    trained.load_quantized = None
    free_memory()
    _warn_of_quantized_scores(run, reason)
    return evaluate_final_model(run, trained)


def reopen_unquantized(run: TrainedRun, trained: TrainedModel, saved: SavedModel) -> None:
    """Frees the model that was trained on quantized weights, and makes `saved` the one that is evaluated. If that does
    not fit the device, warns instead."""
    job = run.job
    device = run.ctx.device
    folder = run.ctx.folder / job.artifact_kind
    if not _fits_unquantized(run):
        if is_qlora(job):
            _warn_of_quantized_scores(run, f"it does not fit `{device}`")
        else:
            reason = f"the result is saved for unquantized weights, which do not fit `{device}`"
            warn(run, f"{reason}; its artifact has the run's scores only as `{QUANTIZED_PREFIX}*`")
        return

    def load() -> torch.nn.Module:
        if is_qlora(job):  # training's own loader also knows a plug-in's adapter, and sets the attention for packing
            return TrainedModel(as_saved(job), run.plan, run.prepared, device, folder).load()
        return open_saved_model(saved).load("float32" if needs_float32(folder) else run.plan.dtype, device=device)

    shared.release_model()
    trained.release(folder)
    trained.load_quantized = load


def _fits_unquantized(run: TrainedRun) -> bool:
    return fits_device(run, run.plan.model.parameters * getattr(torch, run.plan.dtype).itemsize)


def fits_device(run: TrainedRun, num_bytes: int) -> bool:
    """Whether weights of `num_bytes`, which the plan has not counted, leave room to evaluate them on this worker."""
    device = run.ctx.device
    if device != "cpu":
        capacity = torch.cuda.get_device_properties(device).total_memory * run.job.resources.gpu_fraction
        return num_bytes <= MAX_WEIGHTS_FRACTION * capacity

    # A host that runs out of memory kills the process, so what other processes hold counts too.
    available = psutil.virtual_memory().available + psutil.Process().memory_info().rss
    return num_bytes <= MAX_WEIGHTS_FRACTION * min(read_total_memory(), available)


def _warn_of_quantized_scores(run: TrainedRun, reason: str) -> None:
    job = run.job
    if run.prepared.eval_sequences or job.evaluate.tasks:
        found = f"the scores are of the base model in {job.model.quantization}, not of the unquantized one"
        hint = "`lmray evaluate --engine vllm --gpus N` scores the adapter as it is served"
        warn(run, f"{found} that endpoints serve by default: {reason}; {hint}")


def evaluate_final_model(run: TrainedRun, trained: TrainedModel) -> Mapping[str, TargetResult]:
    """Evaluates the saved `tuned` model and, if the job asks, the `base` model."""
    job = run.job
    ctx = run.ctx
    own_metrics: dict[str, float] = {}
    values = None
    # With `output.quantize`, the per-token loss is among the tasks.
    has_own_metrics = job.method.has_own_metrics or not job.quantize
    if must_validate_again(trained) and run.prepared.eval_sequences and has_own_metrics:
        with naming_saved_model(job, ctx):
            own_metrics, values = _validate_result(run, trained)
        free_memory()

    results: dict[str, TargetResult] = {}
    with naming_saved_model(job, ctx), catch_oom(None, activity=EVALUATING):
        if job.evaluate.tasks:
            results = _judge(run, _evaluate_targets(run, trained))
        elif job.fits_head:
            _get_tuned_head(run, trained.load)

    # The values of training are replaced only now, because `evaluate_as_served` needs them if a task does not fit.
    if values and not job.quantize:
        write_with_retries(ctx, partial(write_example_values, ctx.folder, run.result_step, values))
    else:
        write_with_retries(ctx, partial(set_quantized_values, ctx.folder, values))
    if not job.evaluate.tasks:
        return {"tuned": TargetResult(own_metrics, ())} if own_metrics else {}

    write_with_retries(ctx, partial(save_scores, ctx.folder, results["tuned"].task_scores))
    question = results["tuned"].question
    if question is not None and job.data.question is not None:  # now with its temperature
        write_with_retries(ctx, partial(question.save, ctx.folder / job.result_folder))
    if job.quantize:  # it has the losses of the unquantized model, which a sweep would prefer to these scores
        (ctx.folder / EXAMPLE_LOSSES).unlink(missing_ok=True)
    cache = open_result_cache(run, "tuned", is_unquantized=trained.has_left_quantized_base)
    own_metrics |= report_stop_probability(run, cache)
    results["tuned"] = replace(results["tuned"], metrics=own_metrics | results["tuned"].metrics)
    return results


def _validate_result(run: TrainedRun, trained: TrainedModel) -> tuple[dict[str, float], ExampleValues]:
    """The method's own metrics for the model as saved. If this rank alone cannot compute them, there are none, and a
    warning says why: they are not worth the result of a long run. For a QLoRA adapter, whose metrics of training can
    stand, _NotValidatedError is raised instead."""
    job = run.job
    was_held_whole = run.plan.loading == "whole" and not job.model.quantization
    if job.quantize and job.evaluate.engine is not None and not was_held_whole:
        reason = "they need the whole model on one device, which `evaluate.engine` is set to avoid"
    else:
        try:
            metrics, values = validate_model(run, trained.load)
            if trained.has_left_quantized_base:
                metrics |= validate_initial_model(run)
            return metrics, values
        except StepAbortedError:
            raise EvaluationStoppedError from None
        except ConfigError as error:
            reason = f"{error.where}: {error.found}"
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            reason = f"they need more memory than `{run.ctx.device}` has"

    if is_qlora(job):
        raise _NotValidatedError(f"the metrics of `{job.method.name}` cannot be computed on it: {reason}")
    prefix = get_trained_prefix(job)
    warn(run, f"the result lacks the metrics of `{job.method.name}`, and has only `{prefix}*`: {reason}")
    return {}, {}


def get_trained_prefix(job: TrainJob) -> str:
    """What replaces `eval.` in the metrics of the model in training, if the result is another model."""
    return UNQUANTIZED_PREFIX if job.quantize else QUANTIZED_PREFIX


def warn(run: TrainedRun, warning: str) -> None:
    run.ctx.retry.log(f"run `{run.job.name}`: warning: {warning}")
    run.warnings.append(warning)


@contextmanager
def naming_saved_model(job: TrainJob, ctx: RunContext) -> Iterator[None]:
    """Adds to an error's hint where the trained model is."""
    try:
        yield
    except LmrayError as error:
        error.hint = "; ".join(filter(None, [error.hint, describe_saved_model(job, ctx.folder)]))
        raise


def get_held_out(prepared: PreparedTraining) -> EvalData:
    return EvalData(prepared.scored_examples, prepared.reference_sequences, prepared.examples.train, prepared.pooler)


def get_scored_data(run: TrainedRun) -> EvalData:
    """For an evaluation, which then does not repeat the plan's warnings. Nobody reads those of a trial or a site."""
    labels = run.plan.data.labels if run.ctx.has_report else ()
    unscored = [facts["label"] for facts in labels if not facts["scored"]]
    return replace(get_held_out(run.prepared), unscored_labels=unscored)


def make_decision_target(run: TrainedRun, label: str, logprobs_fn: LogprobsFn | None = None) -> DecisionTarget:
    """The validation rows fit the temperature of `tuned`. The `base` model keeps its own question, if it has one."""
    if label == "base":
        return DecisionTarget(PosedQuestion.from_folder(run.prepared.model.folder), logprobs_fn=logprobs_fn)
    return DecisionTarget(fits_temperature=run.job.data.question is not None, logprobs_fn=logprobs_fn)


def read_base_decision(run: TrainedRun) -> DecisionTarget | None:
    """The question and the head of the base embedder, if it decides already."""
    folder = run.prepared.model.folder
    head = DecisionHead.from_folder(folder)
    question = PosedQuestion.from_folder(folder)
    return None if head is None or question is None else DecisionTarget(question, head=head)


def get_base_head(run: TrainedRun, trained: TrainedModel, model: torch.nn.Module) -> DecisionHead:
    """The head of the frozen embedder `model` for the run's rows. It is fitted unless this or an earlier ending has."""
    if head := DecisionHead.from_folder(run.ctx.folder / FROZEN):
        return head

    def fit() -> list[object]:
        head = _fit_head(run, "base", model)
        return [head.weight_CD.tolist(), head.bias_C.tolist(), head.max_length]

    cache = open_result_cache(run, "base", is_unquantized=trained.has_left_quantized_base)
    weight, bias, max_length = cache.get_or_compute("head", fit)
    return DecisionHead(np.array(weight, np.float32), np.array(bias, np.float32), max_length)


def _get_tuned_head(run: TrainedRun, load: Callable[[], torch.nn.Module]) -> DecisionHead:
    """The head of the saved embedder. It is fitted and saved, unless an earlier ending has done so."""
    folder = run.ctx.folder / run.job.artifact_kind
    if not (folder / HEAD_FILE).is_file():
        write_with_retries(run.ctx, partial(_fit_head(run, "tuned", load()).save, folder))
    head = DecisionHead.from_folder(folder)
    assert head is not None
    return head


def _fit_head(run: TrainedRun, label: str, model: torch.nn.Module) -> DecisionHead:
    job = run.job.with_planned(run.plan.settings)
    ctx = run.ctx
    pooler = run.prepared.pooler
    assert pooler is not None
    rows = sample_head_rows(run.prepared.examples.train, HEAD_ROWS)

    def fit(batch_size: int) -> DecisionHead:
        return embed_and_fit_head(
            job,
            model.eval(),
            pooler,
            rows,
            batch_size=batch_size,
            device=ctx.device,
            progress=lambda done: _report_or_stop(ctx, f"{label}: head", done, len(rows.examples)),
            check_stop=partial(check_stop, ctx),
        )

    return halve_batch_on_oom(fit, job.evaluate.batch_size, phase="head")


def _prepare_head_decisions(
    run: TrainedRun, trained: TrainedModel, label: str, model: torch.nn.Module
) -> tuple[EvalData, DecisionTarget]:
    """How the embedder `model` decides. A new head gets a temperature, so that the log losses of both models compare.
    A base model that has a head is scored as it is served: with its own prompt, head and temperature."""
    prepared = run.prepared
    held_out = get_scored_data(run)
    if label == "base" and (stored := read_base_decision(run)):
        folder = prepared.model.folder
        pooler = Pooler(folder, TextEncoder(read_pooling_spec(folder, "embed"), prepared.tokenizer))
        return replace(held_out, pooler=pooler), stored

    head = get_base_head(run, trained, model) if label == "base" else _get_tuned_head(run, lambda: model)
    return held_out, DecisionTarget(pose_job_question(run.job, prepared), fits_temperature=True, head=head)


def _save_model(trained: TrainedModel, ctx: RunContext) -> None:
    job = trained.job
    folder = ctx.folder / job.artifact_kind
    ctx.folder.stat()  # fails if the storage is unmounted, instead of recreating it below the mount point
    trained.save(folder, partial(_report_or_stop, ctx))
    if job.fits_head:  # an ending keeps the head that it finds, so none may be left of other weights
        (folder / HEAD_FILE).unlink(missing_ok=True)
    if question := pose_job_question(job, trained.prepared):
        question.save(folder)
    if not trained.plan.steps:  # it is complete, and its files may be links, which must not be written to
        return
    save_tokenizer(trained.prepared.tokenizer, folder)
    if job.method.pooling:
        save_layout(trained.prepared.model.folder, folder, job.model.prompts)
    if job.method.slices:
        shutil.copy(trained.prepared.model.folder / PRUNING_FILE, folder)
    if job.model.rope_scaling is not None and job.artifact_kind == "adapter":  # a full model has it in its config
        job.model.rope_scaling.save(folder)


def write_with_retries(ctx: RunContext, write: Callable[[], object], *, action: str = "writing to") -> None:
    ctx.retry(f"{action} {ctx.folder}", write, hint=f"once {ctx.folder} can be written, the same command resumes")


def _evaluate_targets(run: TrainedRun, trained: TrainedModel) -> dict[str, TargetResult]:
    """Tasks that need the whole model on this device come first. It is freed before `evaluate.engine` starts, and the
    other tasks find their losses in the result caches."""
    job = run.job
    plan = run.plan
    prepared = run.prepared
    ctx = run.ctx
    tasks = job.evaluate.tasks
    examples = prepared.scored_examples
    if any(task.generates or task.needs == "choices" for task in tasks):
        write_with_retries(
            ctx, partial(save_thumbnails, sample_evenly(examples, job.evaluate.max_examples), ctx.folder)
        )
    # What the shards have computed is of the quantized base model.
    loading = "whole" if trained.has_left_quantized_base else plan.loading
    unsharded = list_unsharded_tasks(job, loading)
    if unsharded and job.evaluate.engine is None:
        return _evaluate_loaded(run, trained, tasks)
    loaded = _evaluate_loaded(run, trained, unsharded) if unsharded else {}
    trained.release(ctx.folder / job.artifact_kind)
    empty = load_empty_model(prepared.model.folder, dtype=plan.dtype, **_get_model_options(job))
    results = {}
    labels = ("base", "tuned") if job.evaluate.base else ("tuned",)
    for label in labels:
        result = _evaluate(run, trained, label, empty, [task for task in tasks if task.needs != "model"])
        results[label] = replace(result, metrics=loaded.get(label, result).metrics | result.metrics)
    return results


def _evaluate_loaded(run: TrainedRun, trained: TrainedModel, tasks: Sequence[Task]) -> dict[str, TargetResult]:
    """Evaluates `tasks` with the trained model, and if asked the base model, in this rank's memory. For the base model
    the adapter is disabled; if that does not restore it, it is reloaded once the trained model is freed."""
    job = run.job
    ctx = run.ctx
    if _must_reload_base(job):
        tuned = _evaluate(run, trained, "tuned", trained.load(), tasks)
        trained.release(ctx.folder / job.artifact_kind)
        base_job = as_saved(job) if trained.load_quantized else job
        base_model = load_base_model(base_job, run.plan, run.prepared, ctx.device).to(ctx.device)
        return {"base": _evaluate(run, trained, "base", base_model, tasks), "tuned": tuned}
    model = trained.load()
    results = {"base": _evaluate(run, trained, "base", model, tasks)} if job.evaluate.base else {}
    return results | {"tuned": _evaluate(run, trained, "tuned", model, tasks)}


def _must_reload_base(job: TrainJob) -> bool:
    """Whether the base model is evaluated, and disabling the adapter does not restore it."""
    is_base_lost = (
        job.method.prunes or job.method.pooling is not None or job.adapter.changes_base or job.quantize is not None
    )
    return is_base_lost and job.evaluate.base


def _evaluate(run: TrainedRun, trained: TrainedModel, label: str, model: Any, tasks: Sequence[Task]) -> TargetResult:
    """Losses are computed with the micro-batch size and the attention of training."""
    job = run.job.with_planned(run.plan.settings)
    ctx = run.ctx

    def progress(activity: str, done: int, total: int) -> None:
        ctx.report_progress(f"{label}: {activity}", done, total)
        check_stop(ctx)

    model.eval()
    if job.fits_head:
        held_out, decisions = _prepare_head_decisions(run, trained, label, model)
    else:
        held_out = get_scored_data(run)
        decisions = make_decision_target(run, label)

    with layer_abort_points(find_decoder_layers(model), throttle(lambda: check_stop(ctx))):
        return evaluate_model(
            model,
            run.prepared.tokenizer,
            held_out,
            job.evaluate.model_copy(update={"tasks": tuple(tasks)}),
            adapter="default" if (label, job.result_folder) == ("tuned", "adapter") else None,
            prefix="base" if label == "base" else "eval",
            loss_batch_size=run.micro_batch,
            device=ctx.device,
            threads=ctx.threads,
            progress=progress,
            cache=open_result_cache(run, label, is_unquantized=trained.has_left_quantized_base),
            engine=_bind_engine(generate_on_engine, run, trained, label),
            episodes=EpisodeTarget(
                job.data.max_length,
                job.storage,
                _bind_engine(run_workload_on_engine, run, trained, label),
                job.evaluate.engine and job.evaluate.engine.max_batch_size,
            ),
            decisions=decisions,
            shares_prefixes=run.plan.prefix_sharing is not None,
        )


def _get_model_options(job: TrainJob) -> dict[str, Any]:
    return {"trust_remote_code": job.model.trust_remote_code, "rope_scaling": job.model.rope_scaling}


def _bind_engine(
    function: Callable[..., Any], run: TrainedRun, trained: TrainedModel, label: str
) -> Callable[..., Any] | None:
    """`function` for target `label` on `evaluate.engine`, from the files of the base model and of the result."""
    job = run.job
    ctx = run.ctx
    if (engine := job.evaluate.engine) is None:
        return None
    folder = run.prepared.model.folder
    adapter = None
    options = _get_model_options(job)
    quantization = None if trained.has_left_quantized_base else job.model.quantization
    if label == "tuned" and job.result_folder != "adapter":
        folder = ctx.folder / job.result_folder
        options["rope_scaling"] = None  # it is in the config
    elif label == "tuned":
        adapter = ctx.folder / job.artifact_kind
    dtype = "float32" if label == "tuned" and adapter is None and needs_float32(folder) else run.plan.dtype
    options |= {"dtype": dtype, "device": ctx.device, "quantization": quantization}
    return partial(function, engine, partial(load_model_for_engine, engine, folder, **options), adapter)


def _judge(run: TrainedRun, results: Mapping[str, TargetResult]) -> dict[str, TargetResult]:
    """Runs the task `judge`, if the job has it."""
    job = run.job
    ctx = run.ctx

    def progress(activity: str, done: int, total: int) -> None:
        ctx.report_progress(activity, done, total)
        check_stop(ctx)

    examples = run.prepared.scored_examples
    with HEARTBEAT.suspend("waiting for the judge"):
        return judge_targets(
            results,
            examples,
            job.evaluate,
            folder=ctx.folder,
            storage=job.storage,
            device=ctx.device,
            progress=progress,
            prefixes={"base": "base"},
        )


def _report_or_stop(ctx: RunContext, activity: str, done: int, total: int) -> None:
    ctx.report_progress(activity, done, total)
    check_stop(ctx)


def check_stop(ctx: RunContext) -> None:
    """Every part of the ending calls this as it goes on, so this also tells the watchdog of progress."""
    HEARTBEAT.beat("verifying, scoring and registering the saved model")
    if ctx.is_stop_requested():  # the trained weights are committed, and evaluation may outlast the grace period
        raise EvaluationStoppedError


def open_result_cache(run: TrainedRun, label: str, *, is_unquantized: bool = False) -> ResultCache:
    """Cached evaluation results of target `label` from earlier attempts; those of `tuned` are keyed by step.
    `is_unquantized`: the results are not of the quantized base model of training, and so have a file of their own."""
    path = result_cache_path(run.ctx.folder, f"{label}-unquantized" if is_unquantized else label)
    weights = [run.state.step, run.monitor.best_step] if label == "tuned" else []
    key = [run.plan.run_key, dump_for_run_key(run.job.evaluate), weights]
    key += [run.job.quantization_settings] if label == "tuned" and run.job.quantize else []
    if run.prepared.reference_examples is not None:  # the outputs are then of fewer rows
        key.append("references")
    key += make_processor_key(run.prepared.tokenizer)
    hint = f"once {path} can be written, the same command resumes"
    return ResultCache(path, key, write=lambda write: run.ctx.retry(f"writing {path}", write, hint=hint))


# How surely a tuned model ends its turn, from the forward passes of its validation loss.
#
# Greedy decoding hides a model that can hardly stop: its end-of-turn token may be the likeliest at a probability of
# 0.06.


def report_stop_probability(run: TrainedRun, cache: ResultCache) -> dict[str, float]:
    """The metric, with a warning if it is low. Empty unless `cache` has the tuned model's losses on chats."""
    prepared = run.prepared
    last_losses = cache.values.get(LAST_LOSSES)
    if not last_losses or not teaches_answers(run.job, prepared.examples):
        return {}
    stop_token_ids = [prepared.tokenizer.eos_token_id, *read_stop_token_ids(prepared.model.folder)]
    probability = compute_stop_probability(prepared.reference_sequences, last_losses, stop_token_ids)
    if probability is None:
        return {}

    if probability < MIN_STOP_PROBABILITY:
        warning = (
            f"where a validation answer ends, the model ends its turn with a probability of {probability:.2f}, so "
            "sampled answers may run on: train longer"
        )
        if run.job.model.chat_template != EOS_TEMPLATE:
            warning += f", or on a base model set `model.chat_template={EOS_TEMPLATE}`"
        logger.warning("run `%s`: %s", run.job.name, warning)
        run.warnings.append(warning)
    return {STOP_METRIC: probability}


def compute_stop_probability(
    rows: Iterable[PackedSequence], last_losses: Sequence[float], stop_token_ids: Collection[object]
) -> float | None:
    """The mean probability of each example's last supervised token, if that is a stop token: a truncated example has
    none. None without such examples."""
    examples = (example for row in rows for example in row)
    probabilities = []
    for example, loss in zip(examples, last_losses, strict=True):
        supervised = example.labels[example.labels >= 0]
        if len(supervised) and int(supervised[-1]) in stop_token_ids:
            probabilities.append(math.exp(-loss))
    return fmean(probabilities) if probabilities else None
