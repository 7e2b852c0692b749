"""Runs a model for the task `decision`, and fits its temperature.

Temperature scaling: Guo et al. 2017, arXiv:1706.04599, section 4.2. Differs from the paper in: the temperature is
the median of a posterior whose prior favors 1, since the most likely temperature of a few rows is mostly noise.

Shapes: E examples, C choices, V vocabulary, G candidate temperatures.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from lmray.common.logs import get_logger
from lmray.data.base import Example
from lmray.data.question import NUM_FOLDS, Calibration, PosedQuestion, Question, format_choice, get_fold
from lmray.data.tokenization.decisions import DecisionPrompt, get_input, pose_question
from lmray.data.tokenization.table import IGNORED, TokenizedExample
from lmray.errors import DataError, DivergenceError
from lmray.evaluate.loss import held_out_batches
from lmray.models.kernels.lm_loss import supervised_logits
from lmray.models.kernels.prefix_sharing import share_prefixes
from lmray.models.pooling.head import DecisionHead
from lmray.models.precision import mixed_precision

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MIN_ROWS = 10
"""With fewer validation rows, no temperature is fitted."""
TEMPERATURES = (0.25, 20.0)
"""The range of a fitted temperature."""
CANDIDATES_PER_DOUBLING = 16
"""Neighboring candidates for the temperature differ by 4 %."""
PRIOR_CALIBRATED = 0.75
"""The prior probability that a model needs no temperature. `lmray bench calibration` shows the effect."""
MIN_LOGPROB = -30.0
"""That of a choice which the model was not trained on. It bounds a row's log loss."""
LogprobsFn = Callable[..., list[list[float]]]
"""A function like `read_next_logprobs`."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class DecisionTarget:
    """How one model is asked for decisions."""

    trained: PosedQuestion | None = None
    """The question that it was trained on, if any."""
    fits_temperature: bool = False
    """Whether the evaluated rows fit its temperature."""
    logprobs_fn: LogprobsFn | None = None
    """Runs the model, in place of `read_next_logprobs`."""
    head: DecisionHead | None = None
    """The head with which an embedder decides. It has an output for each choice of `trained`."""

    def make_prompt(self, tokenizer: PreTrainedTokenizerBase, question: Question) -> DecisionPrompt:
        """The model's own prompt, since its codes mean nothing in another; that of `question` if it has none, or was
        trained on other choices altogether."""
        trained = self.trained
        if trained is None or set(question.labels).isdisjoint(map(format_choice, trained.choices)):
            return DecisionPrompt(tokenizer, pose_question(tokenizer, question))

        if trained.instructions != question.instructions:
            logger.warning(f"decision: a model is asked as it was trained, `{trained.instructions}`")
        warn_of_unknown_labels(question, trained)
        return DecisionPrompt(tokenizer, trained)


def warn_of_unknown_labels(question: Question, trained: PosedQuestion) -> None:
    unknown = sorted(set(question.labels).difference(map(format_choice, trained.choices)))
    if unknown:
        logger.warning(f"decision: a model was not trained on {', '.join(unknown)}, and gets those rows wrong")


@torch.no_grad()
def read_next_logprobs(
    model: torch.nn.Module,
    prompts: Sequence[Sequence[int]],
    token_ids: Sequence[int],
    *,
    batch_size: int,
    pad_token_id: int,
    device: str,
    progress: Callable[[int], None] = lambda num_done: None,
    shares_prefixes: bool = False,
) -> list[list[float]]:
    """For each prompt, the log-probabilities of `token_ids` as its next token. The training mode is restored. See
    `held_out_batches` for `shares_prefixes`."""
    order = sorted(range(len(prompts)), key=lambda index: -len(prompts[index]))  # batch similar lengths
    rows = []
    for index in order:  # the logits are computed where a label is predicted, whichever label that is
        ids = np.asarray([*prompts[index], token_ids[0]])
        labels = np.asarray([IGNORED] * len(prompts[index]) + [token_ids[0]])
        rows.append((TokenizedExample(ids, labels),))

    was_training = model.training
    model.eval()
    logprobs: list[list[float]] = []
    batches = held_out_batches(
        model, rows, batch_size, pad_token_id=pad_token_id, device=device, shares_prefixes=shares_prefixes
    )
    for num_done, batch in batches:
        with mixed_precision(model), share_prefixes(model, batch.prefix_tree):
            logits_EV, _ = supervised_logits(model, batch.inputs, batch.labels_BT)
        logprobs += logits_EV.float().log_softmax(-1)[:, list(token_ids)].tolist()
        progress(num_done)
    model.train(was_training)

    by_index = dict(zip(order, logprobs, strict=True))
    return [by_index[index] for index in range(len(prompts))]


def read_distributed_logprobs(
    model: torch.nn.Module,
    prompts: Sequence[Sequence[int]],
    token_ids: Sequence[int],
    *,
    shard: tuple[int, int],
    all_reduce: Callable[[torch.Tensor], torch.Tensor],
    progress: Callable[[int], None],
    **options: Any,
) -> list[list[float]]:
    """`read_next_logprobs` with its `options`, on every rank. The ranks share the work as they do that of
    `distributed_example_losses`."""
    rank, world_size = shard
    local = prompts[rank::world_size]
    padding = prompts[: math.ceil(len(prompts) / world_size) - len(local)]

    def report(num_done: int) -> None:
        progress(min(num_done * world_size, len(prompts)))

    logprobs = read_next_logprobs(model, [*local, *padding], token_ids, progress=report, **options)
    if world_size == 1:
        return logprobs
    table_EC = torch.zeros(len(prompts), len(token_ids), dtype=torch.float64)
    table_EC[rank::world_size] = torch.tensor(logprobs, dtype=torch.float64)[: len(local)]
    return all_reduce(table_EC).tolist()


def ends_with_code(example: TokenizedExample, codes: Sequence[int]) -> bool:
    """Whether the loss of `example` is just that of its choice, which `read_next_logprobs` also gives."""
    return example.num_supervised == 1 and int(example.labels[-1]) in codes and not example.images


def check_decisions_fit(examples: Sequence[Example], prompts: Sequence[Sequence[int]], limit: int | None) -> None:
    """Raises DataError for a prompt beyond the model's context, which the endpoint would refuse."""
    too_long = [index for index, prompt in enumerate(prompts) if limit is not None and len(prompt) >= limit]
    if too_long:
        found = f"its decision's prompt has {len(prompts[too_long[0]])} tokens; {len(too_long)} row(s) are too long"
        allowed = f"fewer than the model's context length, {limit}"
        raise DataError(examples[too_long[0]].where, found, allowed=allowed, hint="shorten or remove them")


def list_labels(question: Question, asked: PosedQuestion) -> tuple[str, ...]:
    """The labels of the rows, then those that only the model knows. An endpoint would give these too, so they count as
    wrong answers."""
    return tuple(dict.fromkeys([*question.labels, *map(format_choice, asked.choices)]))


def calibrate(
    examples: Sequence[Example], asked: PosedQuestion, raw: Sequence[Sequence[float]], *, fits: bool
) -> tuple[list[list[float]], PosedQuestion]:
    """Turns the `raw` log-probabilities of the codes of `asked` into a distribution over those of `list_labels`.
    Returns that, and `asked` with the calibration that was applied: if it `fits`, one that these examples fitted."""
    raw_EC = np.array(raw)
    if np.isnan(raw_EC).any():
        hint = "set `model.dtype: float32`"
        error = DivergenceError("task `decision`", "the model's logits are not finite", hint=hint)
        error.final = False  # a sweep counts the trial as diverged, but may retry it
        raise error
    columns = {format_choice(choice): index for index, choice in enumerate(asked.choices)}
    folds_E = np.array([get_fold(get_input(example)) for example in examples])

    if fits and len(examples) < MIN_ROWS:
        logger.warning(f"decision: {len(examples)} validation rows fit no temperature; {MIN_ROWS} would do")
    elif fits:
        expected_E = np.array([columns[example.completion] for example in examples])
        asked = replace(asked, calibration=_fit_calibration(raw_EC, expected_E, folds_E))

    if asked.calibration is not None:
        raw_EC = raw_EC / np.array(asked.calibration.fold_temperatures)[folds_E, None]

    question = examples[0].question
    assert question is not None
    labels = list_labels(question, asked)
    is_known_C = np.array([label in columns for label in labels])
    logprobs_EC = np.full((len(examples), len(is_known_C)), MIN_LOGPROB)
    logprobs_EC[:, is_known_C] = _log_softmax(raw_EC[:, [columns[one] for one in labels if one in columns]])
    return logprobs_EC.clip(min=MIN_LOGPROB).tolist(), asked


def _fit_calibration(raw_EC: np.ndarray, expected_E: np.ndarray, folds_E: np.ndarray) -> Calibration:
    by_fold = [fit_temperature(raw_EC[folds_E != fold], expected_E[folds_E != fold]) for fold in range(NUM_FOLDS)]
    return Calibration(fit_temperature(raw_EC, expected_E), by_fold, num_rows=len(raw_EC))


def fit_temperature(raw_EC: np.ndarray, expected_E: np.ndarray) -> float:
    """The temperature, given the index of each example's right choice. It is exactly 1 unless the examples speak
    against that, and approaches the one with the lowest cross-entropy as they get more."""
    low, high = (int(math.log2(bound) * CANDIDATES_PER_DOUBLING) for bound in TEMPERATURES)
    doublings_G = np.arange(low, high + 1) / CANDIDATES_PER_DOUBLING
    temperatures_G = 2.0**doublings_G

    # A spike at 1, and a log-normal slab whose standard deviation is a factor of 2.
    slab_G = np.exp(-(doublings_G**2) / 2)
    prior_G = (1 - PRIOR_CALIBRATED) * slab_G / slab_G.sum()
    prior_G[doublings_G == 0] += PRIOR_CALIBRATED

    # A right choice of probability zero keeps it at every temperature, so its example says nothing about them.
    shifted_EC = raw_EC - raw_EC.max(axis=1, keepdims=True)
    right_E = shifted_EC[np.arange(len(raw_EC)), expected_E]
    is_possible_E = np.isfinite(right_E)
    log_posterior_G = np.log(prior_G)
    for index, temperature in enumerate(temperatures_G):
        logprobs_E = right_E / temperature - np.log(np.exp(shifted_EC / temperature).sum(axis=1))
        log_posterior_G[index] += logprobs_E[is_possible_E].sum()

    cumulative_G = np.exp(log_posterior_G - log_posterior_G.max()).cumsum()
    median = np.searchsorted(cumulative_G, cumulative_G[-1] / 2)
    return round(float(temperatures_G[median]), 4)


def compute_raw_confidences(raw: Sequence[Sequence[float]]) -> list[float]:
    """For each example, the probability of the best choice at a temperature of 1."""
    return np.exp(_log_softmax(np.array(raw)).max(axis=1)).tolist()


def _log_softmax(values_EC: np.ndarray) -> np.ndarray:
    return values_EC - np.logaddexp.reduce(values_EC, axis=1, keepdims=True)
