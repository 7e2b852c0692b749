"""ROUGE for summarization, computed by rouge-score.

Lin 2004, ROUGE: A Package for Automatic Evaluation of Summaries. Differs from the package's tokenizer in: non-Latin
scripts are counted, those without spaces by letter; no stemming. English scores are the same.
"""

from __future__ import annotations

from rouge_score.rouge_scorer import RougeScorer
from rouge_score.tokenizers import Tokenizer

from lmray.data.base import Example
from lmray.tasks._words import split_words
from lmray.tasks.base import Task


class _WordTokenizer(Tokenizer):
    def tokenize(self, text: str) -> list[str]:
        return split_words(text)


_SCORER = RougeScorer(["rouge1", "rouge2", "rougeL"], tokenizer=_WordTokenizer())


class Rouge(Task):
    """`eval.rouge1`, `eval.rouge2`, `eval.rougeL`: F-measures, averaged over the examples."""

    needs = "answers"
    metrics = ("rouge1", "rouge2", "rougeL")

    def score(self, example: Example, completion: str) -> dict[str, float]:
        scores = _SCORER.score(example.completion, completion)
        return {name: scores[name].fmeasure for name in self.metrics}
