"""The scores by group of a training run."""

from __future__ import annotations

import math
from collections.abc import Mapping

from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.loss import Loss
from lmray.evaluate.confidence import TaskScores
from lmray.evaluate.evaluator import TargetResult
from lmray.evaluate.groups import save_group_scores
from lmray.train.example_values import read_example_values
from lmray.train.final_evaluation import get_held_out
from lmray.train.finished import FinishedTrainer


def save_training_groups(
    trainer: FinishedTrainer, evaluations: Mapping[str, TargetResult], metrics: Mapping[str, float]
) -> dict[str, object]:
    """`save_group_scores` for the final `evaluations` of a run, whose result has `metrics`."""
    targets: dict[str, TaskScores] = {}
    if "base" in evaluations:
        targets["base"] = evaluations["base"].task_scores

    tuned: TaskScores = evaluations["tuned"].task_scores if "tuned" in evaluations else ()
    if not any(task.needs == "loss" for task, _ in tuned):
        tuned = [*tuned, *_read_validation_loss(trainer, metrics)]
    targets["tuned"] = tuned
    return save_group_scores(trainer.ctx.folder, trainer.job, get_held_out(trainer.prepared), targets)


def _read_validation_loss(trainer: FinishedTrainer, metrics: Mapping[str, float]) -> TaskScores:
    """The rows' losses that the validation has measured, as the task `loss` would give them. Empty if they are not the
    per-token loss of the result."""
    job = trainer.job
    if "eval.loss" not in metrics or not job.has_token_loss or job.method.pooling:
        return []
    values_N2 = read_example_values(trainer.ctx.folder, "eval.loss")
    if values_N2 is None:
        return []

    total, num_tokens = values_N2.sum(0)
    if not math.isclose(total / max(num_tokens, 1), metrics["eval.loss"], rel_tol=1e-3, abs_tol=1e-6):
        return []
    return [(Loss(), [ScoredExample("", "", {}, statistics=tuple(row)) for row in values_N2.tolist()])]
