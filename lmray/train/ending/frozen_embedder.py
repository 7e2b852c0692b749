"""Makes the frozen embedder with its head the result of a run whose tuning has not helped. Runs on rank 0.

It is saved into a folder of its own. The tuned model stays where it is, so every later ending decides anew.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

import torch

from lmray.data.question import PosedQuestion
from lmray.evaluate.evaluator import TargetResult
from lmray.evaluate.scores import save_scores
from lmray.models.call import ModelCall
from lmray.models.loading.load import save_tokenizer
from lmray.models.loading.weight_files import save_model
from lmray.models.pooling.spec import save_layout
from lmray.models.quiet import quiet
from lmray.store.runs.written import clear_subfolder
from lmray.store.storage.files import move_folder
from lmray.train.ending.final_evaluation import check_stop, get_base_head, read_base_decision, warn, write_with_retries
from lmray.train.ending.finished import TrainedRun
from lmray.train.ending.result_validation import as_saved
from lmray.train.model import load_base_model
from lmray.train.record import FROZEN
from lmray.train.saving.conversion import open_temporary_folder
from lmray.train.saving.trained import TrainedModel


def is_frozen_as_good(run: TrainedRun, trained: TrainedModel, evaluations: Mapping[str, TargetResult]) -> bool:
    """Whether the base model can be the result, and the tuned one beats it in neither accuracy nor log loss."""
    job = run.job
    question = job.data.question
    if not job.fits_head or question is None or "base" not in evaluations:
        return False
    if job.model.quantization and not trained.has_left_quantized_base:  # its scores are of other weights
        return False

    stored = read_base_decision(run)
    if stored is not None:
        assert stored.trained is not None
        if set(stored.trained.choices) != set(question.choices) or job.model.prompts:
            return False

    tuned = evaluations["tuned"].metrics
    base = evaluations["base"].metrics
    return tuned["eval.accuracy"] <= base["base.accuracy"] and tuned["eval.log_loss"] >= base["base.log_loss"]


def keep_frozen_embedder(
    run: TrainedRun, trained: TrainedModel, evaluations: Mapping[str, TargetResult]
) -> dict[str, TargetResult]:
    """Saves the base model with its head into the folder FROZEN, and returns `evaluations` with the base model's
    scores as those of the result."""
    ctx = run.ctx
    base = evaluations["base"]
    job_question = run.job.data.question
    assert base.question is not None and job_question is not None
    question = replace(base.question, instructions=job_question.instructions)  # a head never reads them

    ctx.report_progress("saving the frozen embedder", 0, 1)
    check_stop(ctx)
    model = load_base_model(as_saved(run.job), run.plan, run.prepared, ctx.device)
    write_with_retries(ctx, partial(_save, run, trained, model, question))
    ctx.report_progress("saving the frozen embedder", 1, 1)

    write_with_retries(ctx, partial(save_scores, ctx.folder, base.task_scores))
    warn(run, _describe(run, evaluations["tuned"].metrics, base.metrics))
    return {"base": base, "tuned": replace(base, metrics=_rename_as_result(base.metrics), question=question)}


def _rename_as_result(metrics: Mapping[str, float]) -> dict[str, float]:
    return {f"eval.{name.removeprefix('base.')}": value for name, value in metrics.items()}


def _save(run: TrainedRun, trained: TrainedModel, model: torch.nn.Module, question: PosedQuestion) -> None:
    job = run.job
    prepared = run.prepared
    folder = run.ctx.folder
    folder.stat()  # fails if the storage is unmounted, instead of recreating it below the mount point
    stored = read_base_decision(run)
    head = stored.head if stored is not None else get_base_head(run, trained, model)
    assert head is not None

    with open_temporary_folder(folder / FROZEN) as staging:
        with quiet():
            save_model(model, staging)
        save_tokenizer(prepared.tokenizer, staging)
        save_layout(prepared.model.folder, staging, job.model.prompts)
        head.save(staging)
        question.save(staging)
        if call := ModelCall.from_folder(folder / job.artifact_kind):
            call.save(staging)
        clear_subfolder(folder / FROZEN)
        move_folder(staging, folder / FROZEN)


def _describe(run: TrainedRun, tuned: Mapping[str, float], base: Mapping[str, float]) -> str:
    name = "the frozen embedder with a head"
    if read_base_decision(run) is not None:
        name = "the base model with the head that it had, which has learned nothing from this run's rows"
    accuracy = f"an accuracy of {tuned['eval.accuracy']:.4g} against {base['base.accuracy']:.4g}"
    log_loss = f"a log loss of {tuned['eval.log_loss']:.4g} against {base['base.log_loss']:.4g}"
    found = f"tuning has not helped on the validation rows, with {accuracy} and {log_loss}"
    hint = "`evaluate.base=false` makes the tuned embedder the result, without training again"
    return f"{found}; so the result, whose scores are `eval.*`, is {name}; {hint}"
