"""The evaluation of the trained model, and of its base model, after the last step. Runs on rank 0 only."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from lmray.config import dump_for_run_key
from lmray.context import RunContext
from lmray.errors import LmrayError
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.evaluator import LOSSES, EvalData, TargetResult, evaluate_model
from lmray.evaluate.judging import judge_targets
from lmray.evaluate.result_cache import ResultCache, make_processor_key, result_cache_path
from lmray.evaluate.scores import save_scores
from lmray.evaluate.thumbnails import save_thumbnails
from lmray.heartbeat import HEARTBEAT
from lmray.models.layers import find_decoder_layers
from lmray.models.loading.load import save_tokenizer
from lmray.train.interrupts import layer_abort_points, throttle
from lmray.train.model import TrainedModel, free_memory, load_base_model, must_reload_base
from lmray.train.trainer import Trainer


class EvaluationStoppedError(Exception):
    """The run was asked to stop after its last step."""


def evaluate_final_model(trainer: Trainer, trained: TrainedModel) -> Mapping[str, TargetResult]:
    """Evaluates the `tuned` model and, if the job asks, the `base` model. For the base model the adapter is disabled;
    if that does not restore it, it is reloaded, and freed before the trained model is loaded. A comparison needs
    per-example losses, not just their mean, for its confidence interval."""
    job, plan, prepared, ctx = trainer.job, trainer.plan, trainer.prepared, trainer.ctx
    has_tasks = bool(job.evaluate.tasks)
    if has_tasks and trainer.final_losses and trained.finalizer is None:  # it changes losses
        _result_cache(trainer, "tuned").get_or_compute(LOSSES, lambda: trainer.final_losses)
    _check_stop(ctx)
    if not has_tasks:
        return {}
    held_out = EvalData(prepared.examples.eval, prepared.chosen_sequences or prepared.eval_sequences)
    if any(task.needs in ("answers", "choices") for task in job.evaluate.tasks):
        save = partial(save_thumbnails, sample_evenly(held_out.examples, job.evaluate.max_examples), ctx.folder)
        ctx.retry(f"writing to {ctx.folder}", save, hint=f"once {ctx.folder} can be written, the same command resumes")

    def evaluate(label: str, model: Any, adapter: str | None, **options: Any) -> TargetResult:
        def progress(activity: str, done: int, total: int) -> None:
            ctx.report_progress(f"{label}: {activity}", done, total)
            _check_stop(ctx)

        model.eval()
        if plan.attention not in ("eager", "sdpa"):  # others do not support the KV cache slots used for generation
            model.set_attn_implementation("sdpa")
        with layer_abort_points(find_decoder_layers(model), throttle(lambda: _check_stop(ctx))):
            return evaluate_model(
                model,
                prepared.tokenizer,
                held_out,
                job.evaluate,
                adapter=adapter,
                device=ctx.device,
                threads=ctx.threads,
                progress=progress,
                cache=_result_cache(trainer, label),
                **options,
            )

    free_memory()
    reloads_base, handle = must_reload_base(job), None if job.kept == "model" else "default"
    model = load_base_model(job, plan, prepared, ctx.device).to(ctx.device) if reloads_base else trained.load()
    results = {"base": evaluate("base", model, None, prefix="base")} if job.evaluate.base else {}
    if reloads_base:
        del model
        free_memory()
        model = trained.load()
    results["tuned"] = evaluate("tuned", model, handle)
    results = _judge(trainer, trained, results)
    save = partial(save_scores, ctx.folder, results["tuned"].task_scores)
    ctx.retry(f"writing to {ctx.folder}", save, hint=f"once {ctx.folder} can be written, the same command resumes")
    return results


def _judge(trainer: Trainer, trained: TrainedModel, results: Mapping[str, TargetResult]) -> dict[str, TargetResult]:
    """Runs the task `judge`, if the job has it. If it fails, the model is saved: another judge would be another run."""
    job, ctx, folder = trainer.job, trainer.ctx, trainer.ctx.folder / trainer.job.kept

    def progress(activity: str, done: int, total: int) -> None:
        ctx.report_progress(activity, done, total)
        _check_stop(ctx)

    examples = trainer.prepared.examples.eval
    place: dict[str, Any] = {"folder": ctx.folder, "storage": job.storage, "device": ctx.device, "progress": progress}
    try:
        with HEARTBEAT.suspend("waiting for the judge"):
            return judge_targets(results, examples, job.evaluate, **place, prefixes={"base": "base"})
    except LmrayError as error:
        trained.save(folder)
        save_tokenizer(trainer.prepared.tokenizer, folder)
        if job.model.rope_scaling is not None and job.kept == "adapter":
            job.model.rope_scaling.save(folder)
        saved = f"the trained {job.kept} is in {folder}, which `lmray evaluate` takes as a target"
        raise type(error)(
            error.where, error.found, allowed=error.allowed, hint="; ".join(filter(None, [error.hint, saved]))
        ) from None


def _check_stop(ctx: RunContext) -> None:
    if ctx.is_stop_requested():  # the trained weights are committed, and evaluation may outlast the grace period
        raise EvaluationStoppedError


def _result_cache(trainer: Trainer, label: str) -> ResultCache:
    """Cached evaluation results of target `label` from earlier attempts; those of `tuned` are keyed by step."""
    path = result_cache_path(trainer.ctx.folder, label)
    weights = [trainer.state.step, trainer.monitor.best_step] if label == "tuned" else []
    key = [trainer.plan.run_key, dump_for_run_key(trainer.job.evaluate), weights]
    key += make_processor_key(trainer.prepared.tokenizer)
    hint = f"once {path} can be written, the same command resumes"
    return ResultCache(path, key, write=lambda write: trainer.ctx.retry(f"writing {path}", write, hint=hint))
