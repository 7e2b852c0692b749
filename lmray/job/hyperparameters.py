"""The one rule for the hyperparameters of a job: from its method, its adapter, its model's size and its data.

Start at `choose_settings`. The rule does not see the hardware, so that a job takes the same steps on any number of
workers. `docs/defaults.md` has the source of each figure, and `lmray bench defaults-grids` checks the learning rate.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from lmray.data.question import Question
    from lmray.job.train import TrainJob

BATCH_SIZE = 8
"""Sequences per optimizer step on small data. Larger steps are multiples of it, so that eight GPUs get equal shares."""
STEP_TOKENS = 8192
"""Tokens per step on large data. With fewer than about 1,000 tokens, a GPU waits for its kernel launches."""
MIN_EPOCH_STEPS = 150
"""A step grows toward STEP_TOKENS only while an epoch keeps this many steps."""
MAX_EPOCH_STEPS = 500
"""A step grows beyond STEP_TOKENS, up to LARGE_BATCH_EXAMPLES, if an epoch would have more steps."""
LARGE_BATCH_EXAMPLES = 128
POOLING_BATCH_SIZE = 64
"""Rows per step of an embedder or a reranker, which are each other's negatives."""
DECIDING_BATCH_SIZE = 32
"""Rows per step of an embedder that decides, unless an epoch of POOLING_BATCH_SIZE has MIN_EPOCH_STEPS."""
DECIDING_RATE = 3e-5
"""For all weights of an embedder that decides. On eight rows a label, 1e-4 is worse than no tuning."""

MIN_STEPS = 60
"""Minimum steps of a run, within MAX_EPOCHS; twice as many if early stopping can end it."""
MIN_PREFERENCE_STEPS = 30
MAX_EPOCHS = 10
EPOCHS = 3
"""Epochs of supervised training on data that is neither small nor large."""
PREFERENCE_EPOCHS = 2
ENOUGH_EXAMPLES = 25_000
"""Rows are not repeated beyond this number of trained examples."""

LONG_STEPS = 1000
"""Steps from which a run has a validation curve, even if it has too few validation examples to select a step."""
NUM_VALIDATIONS = 10
MIN_EVAL_EXAMPLES = 10
"""Minimum validation examples for early stopping; the loss of fewer is mostly noise."""
MIN_EVAL_STEPS = 5
PATIENCE = 3
MIN_ACCURACY_EXAMPLES = 200
"""Minimum validation examples to select by accuracy; with fewer, one row is more than half a point."""

RANK = 16
LARGE_RANK = 64
LARGE_RANK_TOKENS = 20_000_000
"""Supervised tokens per epoch from which RANK limits what is learned, such as 100,000 answers of 200 tokens."""

LORA_RATE = 5e-4
"""The learning rate of a short supervised run with BATCH_SIZE examples per step."""
SHORT_RUN_EXAMPLES = 2000
MAX_RATE = 1e-3
"""On the published grids, most runs at three times this rate diverged."""
UNLISTED_CHOICES_FACTOR = 2
"""A tiny model that learns a decision's choices from the rows alone takes this multiple, even beyond MAX_RATE."""
MAX_FULL_RATE = 2e-5
PREFERENCE_RATE = 2e-5
"""The learning rate of preference optimization for a model of REFERENCE_PARAMETERS."""
PREFERENCE_RATE_RANGE = (1e-5, 1e-4)
REFERENCE_PARAMETERS = 8_000_000_000
SMALL_PARAMETERS = 3_500_000_000
"""Models up to this size, which includes Llama 3.2 3B, take twice the supervised rate."""
TINY_PARAMETERS = 500_000_000
"""Adapters on models up to this size bear rates far above the rule's."""
MAX_RATE_FACTOR = 5
"""A learning rate of more than this multiple of the rule's is probably a mistake."""
KNOWN_METHODS = (
    *("sft", "pretrain", "distill", "prune", "atp", "raft", "grpo"),
    *("dpo", "simpo", "orpo", "kto", "reward", "embed", "rerank"),
)
KNOWN_OPTIMIZERS = ("adamw_torch", "adamw_8bit", "paged_adamw_8bit", "paged_adamw_32bit", "adafactor", "muon")
"""The optimizers that take the learning rates of AdamW."""

MethodFamily = Literal["supervised", "preference", "reward", "pooling"]


@dataclass(frozen=True)
class Workload:
    """All that the rule knows of a job. The counts are those of one epoch."""

    num_examples: int
    """Training examples, pairs or prompts, at least one. A chunk of concatenated text counts as an example."""
    num_sequences: int
    """The sequences that a step's batch size counts: fewer than the examples if packed, more if they are rollouts."""
    num_eval: int = 0
    num_tokens: int | None = None
    """None if the rows do not exist yet."""
    num_supervised_tokens: int = 0
    num_parameters: int = REFERENCE_PARAMETERS
    family: MethodFamily = "supervised"
    is_full: bool = False
    """Whether the model's own weights are trained, and not an adapter."""
    is_online: bool = False
    """Whether the model learns from its own rollouts."""
    prunes: bool = False
    method_rate: float | None = None
    """The method's own default learning rate, if it has one."""
    question: Question | None = None
    """What is asked about each row, if the rows are decisions."""

    def with_method(self, job: TrainJob) -> Workload:
        """A copy with the method, the adapter and the question of `job`."""
        is_full = job.adapter.artifact_kind == "model"
        return replace(
            self,
            family=_classify_method(job),
            is_full=is_full,
            is_online=job.method.rollout_config is not None,
            prunes=job.method.prunes,
            method_rate=job.method.get_train_defaults(is_full=is_full).get("learning_rate"),
            question=job.data.question,
        )


@dataclass(frozen=True)
class Hyperparameters:
    """Values for the fields of the same names in a job's `train` section, and the rank of its LoRA adapter."""

    learning_rate: float
    num_train_epochs: float
    reasons: Mapping[str, str]
    """The reason for each field of `train` that a job should set, in one line. The batch size needs none."""
    eval_steps: int | None = None
    early_stopping_patience: int | None = None
    load_best_model_at_end: bool = False
    metric_for_best_model: str | None = None
    global_batch_size: int = BATCH_SIZE
    rank: int = RANK


def choose_settings(
    workload: Workload, *, batch_size: int | None = None, epochs: float | None = None, max_steps: int | None = None
) -> Hyperparameters:
    """Chooses the hyperparameters for `workload`. Early stopping assumes that no validation prompt is trained on.

    Args:
        batch_size: The sequences per step, if the user has set them.
        epochs: The epochs, if the user has set them.
        max_steps: The steps, if the user has set them. They override the epochs, as in a job.
    """
    batch_size = batch_size or choose_batch_size(workload)
    epoch_steps = workload.num_sequences / batch_size
    if epochs is None:
        epochs, epochs_reason = _choose_epochs(workload, batch_size)
    else:
        epochs_reason = "as you set it"
    trained_epochs = max_steps / epoch_steps if max_steps else epochs

    rate, rate_reason = _choose_rate(workload, batch_size, trained_epochs)
    reasons = {
        "learning_rate": f"{rate_reason}; change this first: half of it, or twice as much",
        "num_train_epochs": epochs_reason,
    }
    is_large = workload.family == "supervised" and workload.num_supervised_tokens >= LARGE_RANK_TOKENS
    rank = LARGE_RANK if is_large and not workload.is_online else RANK
    chosen = Hyperparameters(rate, epochs, reasons, global_batch_size=batch_size, rank=rank)
    return _add_validation(chosen, workload, trained_epochs)


def choose_batch_size(workload: Workload) -> int:
    """Sequences per optimizer step. Small data needs its steps more than a GPU needs its tokens."""
    if workload.family == "pooling":
        is_small = workload.num_sequences < POOLING_BATCH_SIZE * MIN_EPOCH_STEPS
        return DECIDING_BATCH_SIZE if workload.question is not None and is_small else POOLING_BATCH_SIZE
    if workload.is_online:
        return BATCH_SIZE

    epoch_steps = max(MAX_EPOCH_STEPS, workload.num_examples / LARGE_BATCH_EXAMPLES)
    size = workload.num_sequences / epoch_steps
    if workload.num_tokens:
        sequence_tokens = workload.num_tokens / workload.num_sequences
        by_tokens = BATCH_SIZE * math.ceil(STEP_TOKENS / sequence_tokens / BATCH_SIZE)
        size = max(size, min(by_tokens, workload.num_sequences / MIN_EPOCH_STEPS))
    return BATCH_SIZE * max(1, round(size) // BATCH_SIZE)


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
    if chosen.early_stopping_patience:
        reasons["early_stopping_patience"] = "stops after this many evaluations without a better score"
    reasons["metric_for_best_model"] = reason
    return replace(chosen, reasons=reasons, metric_for_best_model=metric)


def knows_rate(job: TrainJob) -> bool:
    """Whether the rule can judge the learning rate of `job`. Other adapters and optimizers need far higher rates."""
    is_known_adapter = job.adapter.name in ("lora", "full")
    return is_known_adapter and job.method.name in KNOWN_METHODS and job.train.optim.name in KNOWN_OPTIMIZERS


def compute_rate_limit(workload: Workload, rate: float) -> float:
    """The highest learning rate that is plausible for `workload`, for which the rule chooses `rate`."""
    limit = float(f"{MAX_RATE_FACTOR * rate:.2g}")
    if workload.is_full or workload.num_parameters > TINY_PARAMETERS:
        return limit

    # On SmolLM2-135M, the federated benchmark is best at up to 6e-3, and the examples of DPO and GRPO learn at 5e-4.
    is_supervised = workload.family in ("supervised", "pooling") and workload.method_rate is None
    return max(limit, 1e-2 if is_supervised else 5e-4)


def _classify_method(job: TrainJob) -> MethodFamily:
    if job.method.pooling:
        return "pooling"
    if job.trains_new_head:
        return "reward"
    return "preference" if job.method.data_kind in ("pairs", "unpaired") else "supervised"


def _choose_epochs(workload: Workload, batch_size: int) -> tuple[float, str]:
    """The epochs and their reason. They are not whole numbers: one epoch less would cut the training by up to half."""
    if workload.family == "pooling":
        usual = 1 if workload.question is None else EPOCHS
        min_steps = MIN_STEPS
    elif workload.family == "supervised":
        usual = EPOCHS
        min_steps = 2 * MIN_STEPS if _can_select(workload) else MIN_STEPS
    else:  # repeated pairs are overfitted soon, and the preference loss does not show it
        usual = PREFERENCE_EPOCHS
        min_steps = MIN_PREFERENCE_STEPS

    for_examples = min(usual, ENOUGH_EXAMPLES / workload.num_examples)
    for_steps = min(MAX_EPOCHS, min_steps * batch_size / workload.num_sequences)
    hundredths = math.ceil(round(100 * max(1, for_examples, for_steps), 6))
    epochs = hundredths / 100 if hundredths % 100 else hundredths // 100

    size = f"an epoch has {math.ceil(workload.num_sequences / batch_size)} step(s)"
    if epochs == 1:
        return epochs, f"{size}: enough without repeating rows"
    if for_steps < for_examples < usual:
        return epochs, f"{size}; rows are repeated until about {ENOUGH_EXAMPLES} are trained"
    if _can_select(workload) and epochs >= EPOCHS:
        return epochs, f"at most; {size}, so rows are repeated and may be overfitted"
    return epochs, f"{size}, so rows are repeated; raise it if the model underfits"


def _choose_rate(workload: Workload, batch_size: int, epochs: float) -> tuple[float, str]:
    """The learning rate and its reason. The rate has one digit, since the loss is flat within a factor of 1.5."""
    if workload.method_rate is not None:
        return workload.method_rate, "the method's default"
    if workload.family == "pooling" and workload.is_full and workload.question is not None:
        return DECIDING_RATE, "for all weights, which should stay close to the embedder's own"
    if workload.family == "pooling":
        return (5e-5, "for all weights") if workload.is_full else (2e-4, "for LoRA")

    if workload.family == "supervised":
        step_examples = batch_size * workload.num_examples / workload.num_sequences
        run_examples = epochs * workload.num_examples
        rate = LORA_RATE * math.sqrt(max(1, step_examples / BATCH_SIZE))
        rate /= max(1, run_examples / SHORT_RUN_EXAMPLES) ** (1 / 3)
        if workload.num_parameters <= SMALL_PARAMETERS:
            rate *= 2
        rate = min(rate, MAX_RATE)
        reason = "by the model's size, the batch and the run's length"
        has_unlisted_choices = workload.question is not None and not workload.question.list_choices
        if has_unlisted_choices and workload.num_parameters <= TINY_PARAMETERS:
            rate *= UNLISTED_CHOICES_FACTOR
            reason = "by the model's size, the batch, the run's length and the many labels"
    else:
        lowest, highest = PREFERENCE_RATE_RANGE
        rate = PREFERENCE_RATE * math.sqrt(REFERENCE_PARAMETERS / workload.num_parameters)
        rate = min(max(rate, lowest), highest)
        reason = "for preferences, by the model's size"
        if workload.family == "reward":  # its head starts untrained, and it has no text that could degrade
            rate *= 5

    if workload.is_full:
        return float(f"{min(rate / 10, MAX_FULL_RATE):.1g}"), "for all weights, at most a tenth of an adapter's"
    return float(f"{rate:.1g}"), reason


def _can_select(workload: Workload) -> bool:
    """Whether validation can select the best step. The reward of sampled completions is too noisy for that, and an
    embedder's loss depends on which rows share a batch."""
    return workload.num_eval >= MIN_EVAL_EXAMPLES and not workload.is_online and workload.family != "pooling"


def _add_validation(chosen: Hyperparameters, workload: Workload, epochs: float) -> Hyperparameters:
    """`chosen` with the validations of a run of `epochs`, and with early stopping if it repeats its rows often."""
    epoch_steps = math.ceil(workload.num_sequences / chosen.global_batch_size)
    steps = math.ceil(epochs * workload.num_sequences / chosen.global_batch_size)
    reasons = dict(chosen.reasons)

    if _can_select(workload) and epochs >= EPOCHS:
        reasons["eval_steps"] = f"twice an epoch, but at least {MIN_EVAL_STEPS} steps apart"
        reasons["early_stopping_patience"] = "stops after this many evaluations without a lower validation loss"
        reasons["load_best_model_at_end"] = "keeps the step with the best validation"
        eval_steps = max(MIN_EVAL_STEPS, math.ceil(epoch_steps / 2))
        return replace(
            chosen,
            reasons=reasons,
            eval_steps=eval_steps,
            early_stopping_patience=PATIENCE,
            load_best_model_at_end=True,
        )

    has_enough_rows = workload.num_eval >= MIN_EVAL_EXAMPLES and workload.family != "pooling"
    if has_enough_rows or (workload.num_eval and steps >= LONG_STEPS):
        reasons["eval_steps"] = f"{NUM_VALIDATIONS} times in the run, but at least {MIN_EVAL_STEPS} steps apart"
        chosen = replace(chosen, eval_steps=max(MIN_EVAL_STEPS, math.ceil(steps / NUM_VALIDATIONS)))

    if _can_select(workload):
        reasons["load_best_model_at_end"] = "keeps the step with the best validation"
    elif workload.is_online:
        reasons["early_stopping_patience"] = "off: a reward can stay flat for many steps, and then rise"
    elif workload.family != "pooling" and epochs > 1:
        too_few = f"{workload.num_eval} validation row(s) are too few"
        reasons["early_stopping_patience"] = f"off: {too_few}, {MIN_EVAL_EXAMPLES} would do"
    return replace(chosen, reasons=reasons, load_best_model_at_end=_can_select(workload))
