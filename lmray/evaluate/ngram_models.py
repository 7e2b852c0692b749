"""The models behind the baselines: a linear classifier and a nearest-neighbor search, on character n-grams.

Characters need no tokenizer, so every language is treated alike. The classifier is a linear support vector machine with
one score for each label: Fan et al. 2008, "LIBLINEAR: A Library for Large Linear Classification".

Importing this module imports scikit-learn.

Shapes: N training rows, M new rows, F n-grams, L labels.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from scipy.sparse import csr_matrix
from sklearn.exceptions import ConvergenceWarning
from sklearn.feature_extraction.text import HashingVectorizer, TfidfTransformer
from sklearn.svm import LinearSVC

from lmray.data.splitting.fingerprints import normalize_text

NGRAM_RANGE = (1, 5)
NUM_HASHES = 2**20
"""N-grams are hashed, since a vocabulary of them takes gigabytes in a script with thousands of characters."""
MAX_WEIGHTS = 2**24
"""The classifier has a weight for each label and n-gram. Beyond this many, the rarest n-grams are left out."""
C_VALUES = (0.3, 1.0, 3.0, 10.0)
"""The candidates for scikit-learn's `C`, from the strongest regularization to the weakest."""
NUM_FOLDS = 5
MIN_SEARCH_ROWS = 1000
"""`C` is chosen on as many folds as it takes to hold this many rows."""
ABSENT_SCORE = -1.0
"""The score of a label that a fit has no row of. It is what the classifier aims at for a wrong label."""
BATCH_SIZE = 256


class Ngrams:
    """Turns texts into TF-IDF vectors of unit length, over the most frequent n-grams of the training `texts`."""

    def __init__(self, texts: Sequence[str], max_ngrams: int = NUM_HASHES):
        self._hasher = HashingVectorizer(
            analyzer="char",
            ngram_range=NGRAM_RANGE,
            n_features=NUM_HASHES,
            alternate_sign=False,
            norm=None,  # type: ignore[arg-type]
        )
        counts = self._count(texts)
        hashes, num_rows = np.unique(counts.indices, return_counts=True)
        self._kept_F = np.sort(hashes[np.argsort(-num_rows, kind="stable")[:max_ngrams]])

        self._weighting = TfidfTransformer(sublinear_tf=True)
        self.train_NF = csr_matrix(self._weighting.fit_transform(counts[:, self._kept_F]))

    def transform(self, texts: Sequence[str]) -> csr_matrix:
        return csr_matrix(self._weighting.transform(self._count(texts)[:, self._kept_F]))

    def _count(self, texts: Sequence[str]) -> csr_matrix:
        # The spaces mark the first and the last word as whole words, and give an empty text an n-gram.
        return csr_matrix(self._hasher.transform([f" {text} " for text in texts]))


@dataclass(frozen=True)
class Classifier:
    """A fitted linear classifier, with what its cross-validation says about each training row."""

    labels: Sequence[str]
    ngrams: Ngrams
    machine: LinearSVC
    held_out_scores_NL: np.ndarray
    """Each training row's score for each label, from a fit without that row and without its duplicates."""

    def predict(self, texts: Sequence[str]) -> list[str]:
        predicted: list[int] = []
        for start in range(0, len(texts), BATCH_SIZE):
            features_MF = self.ngrams.transform(texts[start : start + BATCH_SIZE])
            predicted += np.asarray(self.machine.predict(features_MF)).tolist()
        return [self.labels[index] for index in predicted]


def fit_classifier(
    texts: Sequence[str], answers: Sequence[str], check_stop: Callable[[], None] = lambda: None
) -> Classifier:
    """Fits a classifier, whose regularization is chosen by cross-validation on the training rows alone.

    Args:
        texts: The input of each training row.
        answers: The label of each training row. There must be two labels or more.
        check_stop: Is called before each fit.
    """
    labels = sorted(set(answers))
    index_by_label = {label: index for index, label in enumerate(labels)}
    targets_N = np.array([index_by_label[answer] for answer in answers])
    ngrams = Ngrams(texts, MAX_WEIGHTS // len(labels))
    folds_N = assign_folds(texts, answers)

    def score_folds(c: float, folds: Sequence[int], scores_NL: np.ndarray) -> None:
        for fold in folds:
            check_stop()
            is_held_out_N = folds_N == fold
            scores_NL[is_held_out_N] = _score_held_out(ngrams.train_NF, targets_N, is_held_out_N, c, len(labels))

    folds = np.unique(folds_N).tolist()
    num_searched = -(-MIN_SEARCH_ROWS * NUM_FOLDS // len(texts))
    is_searched_N = np.isin(folds_N, folds[:num_searched])
    best_c = C_VALUES[0]
    best_scores_NL = np.empty(0)
    most_right = -1
    for c in C_VALUES:
        scores_NL = np.full((len(texts), len(labels)), ABSENT_SCORE, np.float32)
        score_folds(c, folds[:num_searched], scores_NL)
        num_right = int((scores_NL.argmax(1) == targets_N)[is_searched_N].sum())
        if num_right > most_right:
            best_c = c
            best_scores_NL = scores_NL
            most_right = num_right

    score_folds(best_c, folds[num_searched:], best_scores_NL)
    check_stop()
    return Classifier(labels, ngrams, _fit(ngrams.train_NF, targets_N, best_c), best_scores_NL)


def assign_folds(texts: Sequence[str], answers: Sequence[str]) -> np.ndarray:
    """The fold of each row. A label's rows are spread over the folds. Rows with the same text share a fold, so that a
    wrong label does not confirm its own copy."""
    fold_by_text: dict[str, int] = {}
    keys = list(map(normalize_text, texts))
    for row in sorted(range(len(texts)), key=lambda row: answers[row]):
        fold_by_text.setdefault(keys[row], len(fold_by_text) % NUM_FOLDS)
    return np.array([fold_by_text[key] for key in keys])


def _score_held_out(
    features_NF: csr_matrix, targets_N: np.ndarray, is_held_out_N: np.ndarray, c: float, num_labels: int
) -> np.ndarray:
    """The score of each label for the held-out rows, from a fit on the other rows."""
    scores_ML = np.full((int(is_held_out_N.sum()), num_labels), ABSENT_SCORE)
    known = np.unique(targets_N[~is_held_out_N])
    if len(known) < 2:
        scores_ML[:, known] = -ABSENT_SCORE
        return scores_ML

    machine = _fit(features_NF[~is_held_out_N], targets_N[~is_held_out_N], c)
    decisions = machine.decision_function(features_NF[is_held_out_N])
    if len(known) == 2:  # scikit-learn gives only the score of the second label
        decisions = np.stack([-decisions, decisions], axis=1)
    scores_ML[:, known] = decisions
    return scores_ML


def _fit(features_NF: csr_matrix, targets_N: np.ndarray, c: float) -> LinearSVC:
    # The tolerance is LIBLINEAR's own default, and far looser than scikit-learn's. It bounds the time of a fit.
    machine = LinearSVC(C=c, dual=True, tol=0.1, max_iter=100, random_state=0)  # type: ignore[arg-type]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)
        warnings.filterwarnings("ignore", "The number of unique classes")  # it takes rare labels for a regression
        machine.fit(features_NF, targets_N)
    return machine


def find_nearest(
    texts: Sequence[str], queries: Sequence[str], check_stop: Callable[[], None] = lambda: None
) -> list[int]:
    """For each of `queries`, the index of the most similar of `texts`, by the cosine of their n-grams."""
    ngrams = Ngrams(texts)
    train_FN = ngrams.train_NF.T.tocsr()
    nearest = []
    for start in range(0, len(queries), BATCH_SIZE):
        check_stop()
        similarities_MN = ngrams.transform(queries[start : start + BATCH_SIZE]) @ train_FN
        nearest += similarities_MN.toarray().argmax(1).tolist()
    return nearest
