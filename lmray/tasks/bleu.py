"""BLEU of translations, by the package sacrebleu.

Papineni et al. 2002, BLEU: a Method for Automatic Evaluation of Machine Translation; Post 2018, arXiv:1804.08771.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Annotated, Literal, Self

from sacrebleu.metrics.bleu import BLEU

from lmray.config import Later
from lmray.data.base import Example
from lmray.tasks._sacrebleu import SacrebleuTask, fraction
from lmray.tasks._words import UNSPACED
from lmray.tasks.base import Scored

SAMPLE = 1000
"""References by which the script is told."""


class Bleu(SacrebleuTask):
    """`eval.bleu`: corpus BLEU over 100; of one example: the sentence's, with the n-grams it is long enough for."""

    tokenize: Literal["13a", "intl", "char", "zh", "none"] = "13a"
    """sacrebleu's tokenizer. `13a`: the usual one, which gives way to `zh` for Chinese references and to `char` for
    other scripts without spaces; `intl`: also splits at punctuation of other scripts; `char`: every character; `none`:
    at spaces only."""
    lowercase: bool = False
    """Compare without case."""
    effective_order: Annotated[bool, Later()] = False
    """Leave out the n-gram orders that the answers are too short for. It is set where no reference has four tokens:
    right answers would score 0."""

    def for_examples(self, examples: Sequence[Example]) -> Self:
        tokenize = _choose_tokenizer(examples[:SAMPLE]) if self.tokenize == "13a" else self.tokenize
        split = _metric(tokenize, self.lowercase, effective_order=False).tokenizer
        is_short = all(len(split(example.answer).split()) < 4 for example in examples)
        return self.model_copy(update={"tokenize": tokenize, "effective_order": self.effective_order or is_short})

    def corpus_metric(self) -> BLEU:
        return _metric(self.tokenize, self.lowercase, effective_order=self.effective_order)

    def score(self, example: Example, answer: str) -> dict[str, float]:
        found = _metric(self.tokenize, self.lowercase, effective_order=True).sentence_score(answer, [example.answer])
        return {"bleu": fraction(found.score)}

    def aggregate(self, scored: Sequence[Scored]) -> dict[str, float]:
        return {"bleu": self.corpus_score(scored)}


def _choose_tokenizer(examples: Sequence[Example]) -> str:
    tokens = [token for example in examples for token in example.answer.split()]
    text, unspaced = "".join(tokens), [one for token in tokens for one in UNSPACED.findall(token)]
    is_segmented = len(text) < 2.5 * len(tokens)
    if len(unspaced) <= 0.2 * len(text) or is_segmented:
        return "13a"
    return "zh" if sum("\u3400" <= one <= "\u9fff" for one in unspaced) > 0.95 * len(unspaced) else "char"


@cache
def _metric(tokenize: str, lowercase: bool, *, effective_order: bool) -> BLEU:
    return BLEU(tokenize=tokenize, lowercase=lowercase, effective_order=effective_order, force=True)
