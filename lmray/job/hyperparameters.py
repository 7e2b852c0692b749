"""Hyperparameters of LoRA training, chosen by the size of the data. Rules of thumb, each with its reason."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

BATCH_SIZE = 8
"""Sequences per optimizer step."""
MIN_STEPS = 60
"""Minimum steps of a run, within MAX_EPOCHS; twice as many if early stopping can end it."""
MAX_EPOCHS = 10
LONG_STEPS = 1000
"""Steps from which one epoch is enough, and from which a run gets the lower learning rate."""
MIN_EVAL_EXAMPLES = 10
"""Minimum validation examples for early stopping; the loss of fewer is mostly noise."""
MIN_EVAL_STEPS = 5
PATIENCE = 3
MIN_ACCURACY_EXAMPLES = 200
"""Minimum validation examples to select by accuracy; with fewer, one row is more than half a point."""


@dataclass(frozen=True)
class Hyperparameters:
    """Values for the fields of the same names in a job's `train` section."""

    learning_rate: float
    num_train_epochs: int
    reasons: Mapping[str, str]
    """The reason for each field that a job should set, in one line."""
    eval_steps: int | None = None
    early_stopping_patience: int | None = None
    load_best_model_at_end: bool = False
    metric_for_best_model: str | None = None


def choose_eval_split(num_examples: int) -> float | None:
    """The validation fraction: 20% of a small dataset, 10% of a medium one, about 500 examples of a large one."""
    if num_examples < 2:
        return None
    if num_examples < 200:
        return 0.2
    if num_examples <= 5000:
        return 0.1
    return float(f"{500 / num_examples:.1g}")


def choose_hyperparameters(num_sequences: int, num_eval: int, *, batch_size: int = BATCH_SIZE) -> Hyperparameters:
    """The settings for `num_sequences` training sequences per epoch, at least one, and `num_eval` validation examples.
    Early stopping assumes that no validation prompt is trained on."""
    epoch_steps = math.ceil(num_sequences / batch_size)
    is_large = num_sequences >= LONG_STEPS * batch_size
    stops_early = not is_large and num_eval >= MIN_EVAL_EXAMPLES
    min_steps = MIN_STEPS * (2 if stops_early else 1)
    epochs = 1 if is_large else min(MAX_EPOCHS, max(3, math.ceil(min_steps * batch_size / num_sequences)))
    is_long = epochs * epoch_steps >= LONG_STEPS
    rate, kind = (3e-4, "lower for a long run") if is_long else (5e-4, "high for a short run")
    reasons = {"learning_rate": f"{kind}; change this first: half of it, or twice as much"}
    size = f"an epoch has {epoch_steps} step(s)"
    if is_large:
        return Hyperparameters(rate, epochs, reasons | {"num_train_epochs": f"{size}: enough without repeating rows"})
    if not stops_early:
        reasons["num_train_epochs"] = f"{size}, so rows are repeated; raise it if the model underfits"
        reasons["early_stopping_patience"] = (
            f"off: {num_eval} validation row(s) are too few, {MIN_EVAL_EXAMPLES} would do"
        )
        return Hyperparameters(rate, epochs, reasons)
    eval_steps = max(MIN_EVAL_STEPS, math.ceil(epoch_steps / 2))
    reasons |= {
        "num_train_epochs": f"at most; {size}, so rows are repeated and may be overfitted",
        "eval_steps": f"twice an epoch, but at least {MIN_EVAL_STEPS} steps apart",
        "early_stopping_patience": "stops after this many evaluations without a lower validation loss",
        "load_best_model_at_end": "to memorize facts that only one row states, remove this line and the one above",
    }
    return Hyperparameters(rate, epochs, reasons, eval_steps, PATIENCE, load_best_model_at_end=True)


def select_by_decisions(chosen: Hyperparameters, num_eval: int) -> Hyperparameters:
    """`chosen` with a metric of the task `decision` for the best step, if it selects one."""
    if not chosen.load_best_model_at_end:
        return chosen

    if num_eval >= MIN_ACCURACY_EXAMPLES:
        metric = "accuracy"
        reason = "selects the best step; `macro_f1` gives rare labels the same weight"
    else:
        metric = "log_loss"
        reason = f"selects the best step; the `accuracy` of {num_eval} rows is too coarse"
    reasons = dict(chosen.reasons)
    reasons["early_stopping_patience"] = "stops after this many evaluations without a better score"
    reasons["metric_for_best_model"] = reason
    return replace(chosen, reasons=reasons, metric_for_best_model=metric)
