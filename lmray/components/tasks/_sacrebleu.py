"""Corpus-level scores from sacrebleu, aggregated from per-sentence statistics."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lmray.components.tasks.base import AddUp, ScoredExample, Task
from lmray.data.base import Example

if TYPE_CHECKING:
    from sacrebleu.metrics.base import Metric


class SacrebleuTask(Task):
    """Base class of sacrebleu tasks: `score` is sentence-level and `aggregate` corpus-level."""

    needs = "answers"

    @abstractmethod
    def corpus_metric(self) -> Metric:
        raise NotImplementedError

    def check(self) -> None:
        import_module("sacrebleu")  # a missing library fails the plan, not the end of the run

    def statistics(self, example: Example, completion: str) -> tuple[float, ...]:
        # Every sacrebleu metric implements this for its own bootstrap: n-grams are counted once for all resamples.
        (statistics,) = self.corpus_metric()._extract_corpus_statistics([completion], [[example.completion]])
        return tuple(statistics)

    def corpus_score(self, scored: Sequence[ScoredExample], add_up: AddUp) -> Any:
        """sacrebleu's corpus score, scaled to 0 to 1."""
        import numpy as np

        def score(totals: np.ndarray) -> float:
            return to_fraction(self.corpus_metric()._compute_score_from_stats(totals.astype(int).tolist()).score)

        columns = np.array([item.statistics for item in scored]).T
        return np.apply_along_axis(score, 0, np.array([add_up(column) for column in columns]))


def to_fraction(percent: float) -> float:
    """A percentage as a fraction, capped at 1 against rounding errors."""
    return min(percent / 100, 1.0)
