"""The table of a training run's validation rows, worst first: from its tasks, or else from its last validation."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial

from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.error_ranking import RowValues, average_by_row, rank_rows, save_errors
from lmray.evaluate.error_table import ErrorTable
from lmray.evaluate.evaluator import EvalData, TargetResult
from lmray.evaluate.headline import choose_headline_metric
from lmray.evaluate.scored_rows import list_tokenized_indices
from lmray.train.example_values import read_example_values
from lmray.train.final_evaluation import get_held_out
from lmray.train.finished import FinishedTrainer

PREFERENCE_METRICS = ("preference_accuracy", "preference_margin")
REWARD_METRICS = ("greedy_reward", "reward")
TOLERANCE = 1e-3
"""How far the mean of the stored values may be from the result's metric, which was summed in another order."""


def save_validation_errors(
    trainer: FinishedTrainer, evaluations: Mapping[str, TargetResult], metrics: Mapping[str, float]
) -> dict[str, str]:
    """Writes the table of the tuned model, and returns the name of its CSV file by label. A failure becomes a warning.

    A sweep's trial has no report and so no table. Neither has a federation's site, whose rows stay where they are.
    """
    job = trainer.job
    if not trainer.ctx.has_report:
        return {}
    if job.method.pooling and not job.fits_head:  # its scores depend on the other rows
        return {}
    rank = partial(_rank_validation_rows, trainer, evaluations.get("tuned", TargetResult({}, ())), metrics)
    return save_errors(rank, trainer.ctx.folder, "tuned", trainer.warnings)


def _rank_validation_rows(
    trainer: FinishedTrainer, result: TargetResult, metrics: Mapping[str, float]
) -> ErrorTable | None:
    job = trainer.job
    prepared = trainer.prepared
    values = {}
    # The tasks may have scored a selection of the rows, and an embedder's loss depends on the other rows.
    if prepared.scored_examples is prepared.examples.eval and not job.method.pooling:
        values = _read_validation_values(trainer, metrics)

    headline = choose_headline_metric(metrics, job.train.metric_for_best_model)
    preferred = headline and headline.removeprefix("eval.")
    return rank_rows(result, get_held_out(prepared), job.evaluate, values=values, preferred=preferred)


def _read_validation_values(trainer: FinishedTrainer, metrics: Mapping[str, float]) -> RowValues:
    """The scores that the method's validation has given to each row."""
    job = trainer.job
    prepared = trainer.prepared
    examples = prepared.examples.eval
    if job.method.rollout_config is not None:
        indices_by_name = dict.fromkeys(REWARD_METRICS, sample_evenly(range(len(examples)), job.evaluate.max_examples))
    else:
        indices = list_tokenized_indices(EvalData(examples, prepared.eval_sequences)) or []
        indices_by_name = {"loss": indices}
        indices_by_name |= dict.fromkeys(PREFERENCE_METRICS, indices[::2])  # the two sides of a pair have one value

    values = {}
    for name, indices in indices_by_name.items():
        sums_N2 = read_example_values(trainer.ctx.folder, f"eval.{name}")
        if sums_N2 is None or len(sums_N2) != len(indices) or f"eval.{name}" not in metrics:
            continue

        # The stored values may be of another model than the result, such as the model before its quantization.
        total, count = sums_N2.sum(axis=0).tolist()
        if count and math.isclose(total / count, metrics[f"eval.{name}"], rel_tol=TOLERANCE, abs_tol=1e-6):
            values[name] = average_by_row(indices, sums_N2.tolist())
    return values
