"""BLEU for translation, computed by sacrebleu.

Papineni et al. 2002, BLEU: a Method for Automatic Evaluation of Machine Translation; Post 2018, arXiv:1804.08771.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Literal, Self

from lmray.components.tasks._sacrebleu import SacrebleuTask, to_fraction
from lmray.components.tasks._words import UNSPACED, sample_references
from lmray.components.tasks.base import AddUp, ScoredExample
from lmray.data.base import Example

if TYPE_CHECKING:
    from sacrebleu.metrics.bleu import BLEU


class Bleu(SacrebleuTask):
    """`eval.bleu`: corpus BLEU, scaled to 0 to 1. Per example: sentence BLEU with effective order."""

    tokenize: Literal["13a", "intl", "char", "zh", "none"] = "13a"
    """sacrebleu tokenizer. `13a`: the standard, replaced by `zh` for Chinese references and by `char` for other scripts
    without spaces; `intl`: also splits at non-ASCII punctuation; `char`: every character; `none`: at spaces only."""
    lowercase: bool = False
    """Compare case-insensitively."""
    effective_order: bool = False
    """Skip n-gram orders for which the completions are too short. Enabled automatically if no reference has four
    tokens, because correct completions would score 0."""

    def for_examples(self, examples: Sequence[Example]) -> Self:
        tokenize = _choose_tokenizer(sample_references(examples)) if self.tokenize == "13a" else self.tokenize
        split = _metric(tokenize, self.lowercase, effective_order=False).tokenizer
        is_short = all(len(split(example.completion).split()) < 4 for example in examples)
        return self.model_copy(update={"tokenize": tokenize, "effective_order": self.effective_order or is_short})

    def corpus_metric(self) -> BLEU:
        return _metric(self.tokenize, self.lowercase, effective_order=self.effective_order)

    def score(self, example: Example, completion: str) -> dict[str, float]:
        metric = _metric(self.tokenize, self.lowercase, effective_order=True)
        return {"bleu": to_fraction(metric.sentence_score(completion, [example.completion]).score)}

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        return {"bleu": self.corpus_score(scored, add_up)}


def _choose_tokenizer(references: Sequence[str]) -> str:
    tokens = [token for reference in references for token in reference.split()]
    text = "".join(tokens)
    unspaced = [character for token in tokens for character in UNSPACED.findall(token)]
    is_segmented = len(text) < 2.5 * len(tokens)
    if len(unspaced) <= 0.2 * len(text) or is_segmented:
        return "13a"
    return "zh" if sum("\u3400" <= character <= "\u9fff" for character in unspaced) > 0.95 * len(unspaced) else "char"


@cache
def _metric(tokenize: str, lowercase: bool, *, effective_order: bool) -> BLEU:
    from sacrebleu.metrics.bleu import BLEU

    return BLEU(tokenize=tokenize, lowercase=lowercase, effective_order=effective_order, force=True)
