"""chrF for translation, computed by sacrebleu. It uses character n-grams, so it suits every script.

Popović 2015, chrF: character n-gram F-score for automatic MT evaluation; chrF++ with `word_order: 2` (Popović 2017).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Literal

from lmray.components.tasks._sacrebleu import SacrebleuTask, to_fraction
from lmray.components.tasks.base import AddUp, ScoredExample
from lmray.data.base import Example

if TYPE_CHECKING:
    from sacrebleu.metrics.chrf import CHRF


class Chrf(SacrebleuTask):
    """`eval.chrf`: corpus chrF, scaled to 0 to 1. Per example: sentence chrF."""

    word_order: Literal[0, 1, 2] = 0
    """Maximum order of word n-grams, in addition to character n-grams. 0: chrF; 2: chrF++."""

    def corpus_metric(self) -> CHRF:
        return _metric(self.word_order)

    def score(self, example: Example, completion: str) -> dict[str, float]:
        return {"chrf": to_fraction(_metric(self.word_order).sentence_score(completion, [example.completion]).score)}

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        return {"chrf": self.corpus_score(scored, add_up)}


@cache
def _metric(word_order: int) -> CHRF:
    from sacrebleu.metrics.chrf import CHRF

    return CHRF(word_order=word_order)
