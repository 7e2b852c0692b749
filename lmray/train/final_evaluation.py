"""The evaluation of the trained model, and of its base model, after the last step. Runs on rank 0 only."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.config import identity
from lmray.context import RunContext
from lmray.evaluate.evaluator import LOSSES, HeldOut, Measured, measure
from lmray.evaluate.result_cache import KeptMeasures, kept_path
from lmray.models.layers import decoder_layers
from lmray.train.interrupts import now_and_then, passing
from lmray.train.model import Learnt, base_model, free_memory, measures_base_again
from lmray.train.trainer import Trainer


class MeasuringStoppedError(Exception):
    """The run was asked to stop after its last step."""


def evaluate_final_model(trainer: Trainer, trained: Learnt) -> Mapping[str, Measured]:
    """Evaluates the `tuned` model and, if the job asks, the `base` model. For the base model the adapter is disabled;
    if that does not restore it, it is reloaded, and freed before the trained model is loaded. A comparison needs
    per-example losses, not just their mean, for its confidence interval."""
    job, plan, prepared, ctx = trainer.job, trainer.plan, trainer.prepared, trainer.ctx
    has_tasks = bool(job.evaluate.tasks)
    if has_tasks and job.evaluate.base and trainer.final_losses and trained.kept is None:  # finalizers change losses
        _result_cache(trainer, "tuned").once(LOSSES, lambda: trainer.final_losses)
    _check_stop(ctx)
    if not has_tasks:
        return {}
    held_out = HeldOut(prepared.examples.eval, prepared.answer_rows or prepared.eval_rows)

    def evaluate(label: str, model: Any, adapter: str | None, **options: Any) -> Measured:
        def progress(activity: str, done: int, total: int) -> None:
            ctx.tell(f"{label}: {activity}", done, total)
            _check_stop(ctx)

        model.eval()
        if plan.attention not in ("eager", "sdpa"):  # others do not support the KV cache slots used for generation
            model.set_attn_implementation("sdpa")
        with passing(decoder_layers(model), now_and_then(lambda: _check_stop(ctx))):
            return measure(
                model,
                prepared.tokenizer,
                held_out,
                job.evaluate,
                adapter=adapter,
                device=ctx.device,
                threads=ctx.threads,
                progress=progress,
                kept=_result_cache(trainer, label),
                **options,
            )

    free_memory()
    reloads_base, handle = measures_base_again(job), None if job.kept == "model" else "default"
    model = base_model(job, plan, prepared, ctx.device).to(ctx.device) if reloads_base else trained.whole()
    if not job.evaluate.base:
        known = trainer.final_loss if trained.kept is None else None
        return {"tuned": evaluate("tuned", model, handle, loss=known)}
    base = evaluate("base", model, None, prefix="base")
    if reloads_base:
        del model
        free_memory()
        model = trained.whole()
    return {"base": base, "tuned": evaluate("tuned", model, handle)}


def _check_stop(ctx: RunContext) -> None:
    if ctx.asked_to_stop():  # the trained weights are committed, and evaluation may outlast the grace period
        raise MeasuringStoppedError


def _result_cache(trainer: Trainer, label: str) -> KeptMeasures:
    """Cached evaluation results of target `label` from earlier attempts; those of `tuned` are keyed by step."""
    path = kept_path(trainer.ctx.folder, label)
    weights = [trainer.state.step, trainer.monitor.best_step] if label == "tuned" else []
    hint = f"once {path} can be written, the same command resumes"
    return KeptMeasures(
        path,
        [trainer.plan.run_key, identity(trainer.job.evaluate), weights],
        write=lambda write: trainer.ctx.patience(f"writing {path}", write, hint=hint),
    )
