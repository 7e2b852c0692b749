"""Fits the head with which an embedder decides: a multinomial logistic regression on its embeddings.

Tunstall et al. 2022, "Efficient Few-Shot Learning Without Prompts" (SetFit), arXiv:2209.11055, section 3.1.

Shapes: N training rows, D the embedding, C choices.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence

import numpy as np

from lmray.models.pooling.head import DecisionHead, normalize_embeddings

ABSENT_BIAS = -1e4
"""The bias of a choice that no training row has. No temperature makes it likely."""


def fit_head(
    embeddings_ND: np.ndarray,
    targets: Sequence[int],
    *,
    num_choices: int,
    max_length: int,
    check_stop: Callable[[], None] = lambda: None,
) -> DecisionHead:
    """The same rows always give the same head.

    Args:
        embeddings_ND: The finite embeddings of the training rows, with only the dimensions that the model keeps.
        targets: The index of each row's choice. There must be two different ones.
        max_length: The tokens to which the rows were cut.
        check_stop: Is called before each fit.
    """
    from sklearn.exceptions import ConvergenceWarning
    from sklearn.linear_model import LogisticRegression

    features_ND = normalize_embeddings(embeddings_ND)
    check_stop()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)
        regression = LogisticRegression(C=100, max_iter=200).fit(features_ND, targets)

    weight_CD = np.zeros((num_choices, features_ND.shape[1]), np.float32)
    bias_C = np.full(num_choices, ABSENT_BIAS, np.float32)
    known = regression.classes_
    if len(known) == 2:  # scikit-learn then has only the log-odds of the second class
        bias_C[known[0]] = 0
        known = known[1:]
    weight_CD[known] = regression.coef_
    bias_C[known] = regression.intercept_
    return DecisionHead(weight_CD, bias_C, max_length)
