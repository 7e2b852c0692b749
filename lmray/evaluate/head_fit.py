"""Fits the head with which an embedder decides: a multinomial logistic regression on its embeddings.

Tunstall et al. 2022, "Efficient Few-Shot Learning Without Prompts" (SetFit), arXiv:2209.11055, section 3.1. Differs
from the paper in: a label's name counts as a row too, and cross-validation chooses the regularization.

Shapes: N training rows, D the embedding, C choices.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from lmray.data.question import Choice
from lmray.models.pooling.head import DecisionHead, normalize_embeddings

if TYPE_CHECKING:
    from sklearn.linear_model import LogisticRegression

C_VALUES = (30.0, 3.0)
"""The candidates for scikit-learn's `C`. The first suits clean labels, and wins a tie; the second suits noisy ones."""
NUM_FOLDS = 3
MAX_SEARCH_ROWS = 3000
MAX_ITERATIONS = 300
NAME_WEIGHT = 2.0
"""A label's name counts as this many rows. That matters only for a label with few rows."""
ABSENT_BIAS = -1e4
"""The bias of a choice that no training row has. No temperature makes it likely."""
_WORD_BREAK = re.compile(r"[\W_]+|(?<=[a-z])(?=[A-Z])")


def spell_choice(choice: Choice) -> str | None:
    """The words of a choice, like `card arrival` for `card_arrival`. None for a boolean, a number or a letter, which
    says nothing about its rows."""
    if isinstance(choice, bool) or sum(map(str.isalpha, choice)) < 2:
        return None
    # Beyond ASCII, marks such as Hindi's vowels would count as breaks.
    return _WORD_BREAK.sub(" ", choice).strip() if choice.isascii() else choice.replace("_", " ")


def fit_head(
    embeddings_ND: np.ndarray,
    targets: Sequence[int],
    *,
    num_choices: int,
    max_length: int,
    num_names: int = 0,
    weights: Sequence[float] | None = None,
    check_stop: Callable[[], None] = lambda: None,
) -> DecisionHead:
    """The same rows always give the same head.

    Args:
        embeddings_ND: The finite embeddings of the training rows, with only the dimensions that the model keeps.
        targets: The index of each row's choice. There must be two different ones.
        max_length: The tokens to which the rows were cut.
        num_names: How many of the last rows are the names of labels.
        weights: The weight of each row that is no name. Only their ratios count.
        check_stop: Is called before each fit.
    """
    features_ND = normalize_embeddings(embeddings_ND)
    targets_N = np.array(targets)
    num_rows = len(targets_N) - num_names
    weights_N = np.where(np.arange(len(targets_N)) < num_rows, 1.0, NAME_WEIGHT)
    if weights is not None:
        weights_N[:num_rows] = np.array(weights) / np.mean(weights)  # larger weights would weaken the penalty

    c = _choose_c(features_ND[:num_rows], targets_N[:num_rows], weights_N[:num_rows], check_stop)
    check_stop()
    regression = _fit(features_ND, targets_N, c, weights_N)

    weight_CD = np.zeros((num_choices, features_ND.shape[1]), np.float32)
    bias_C = np.full(num_choices, ABSENT_BIAS, np.float32)
    known = np.asarray(regression.classes_)
    if len(known) == 2:  # scikit-learn then has only the log-odds of the second class
        bias_C[known[0]] = 0
        known = known[1:]
    weight_CD[known] = regression.coef_
    bias_C[known] = regression.intercept_
    return DecisionHead(weight_CD, bias_C, max_length)


def _choose_c(
    features_ND: np.ndarray, targets_N: np.ndarray, weights_N: np.ndarray, check_stop: Callable[[], None]
) -> float:
    """The candidate that gets the most held-out rows right. The temperature corrects the confidence afterwards."""
    stride = -(-len(targets_N) // MAX_SEARCH_ROWS)
    rows = np.argsort(targets_N, kind="stable")[::stride]  # sorted, so that a label's rows are spread over the folds

    num_right = dict.fromkeys(C_VALUES, 0.0)
    for fold in range(NUM_FOLDS):
        held_out = rows[fold::NUM_FOLDS]
        others = np.setdiff1d(rows, held_out)
        if not len(held_out) or len(set(targets_N[others])) < 2:
            continue
        for c in C_VALUES:
            check_stop()
            regression = _fit(features_ND[others], targets_N[others], c, weights_N[others])
            is_right = regression.predict(features_ND[held_out]) == targets_N[held_out]
            num_right[c] += float(weights_N[held_out][is_right].sum())
    return max(C_VALUES, key=lambda c: num_right[c])


def _fit(features_ND: np.ndarray, targets_N: np.ndarray, c: float, weights_N: np.ndarray) -> LogisticRegression:
    from sklearn.exceptions import ConvergenceWarning
    from sklearn.linear_model import LogisticRegression

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)  # the last iterations change few answers
        warnings.filterwarnings("ignore", "The number of unique classes")  # one row a label is still no regression
        return LogisticRegression(alpha=1 / c, max_iter=MAX_ITERATIONS).fit(features_ND, targets_N, weights_N)
