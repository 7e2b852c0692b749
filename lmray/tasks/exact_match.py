"""Answers that equal the expected one, as they stand and after `lmray.tasks._words.tokenize_answer`."""

from __future__ import annotations

from lmray.data.base import Example
from lmray.tasks._words import tokenize_answer
from lmray.tasks.base import Task


class ExactMatch(Task):
    """`eval.exact_match`: without case, sentence punctuation and articles, and numbers by value;
    `eval.exact_match_strict`: as they are written, but for spaces around."""

    needs = "answers"
    metrics = ("exact_match", "exact_match_strict")

    def score(self, example: Example, answer: str) -> dict[str, float]:
        strict = answer.strip() == example.answer.strip()
        alike = strict or tokenize_answer(answer) == tokenize_answer(example.answer) != []  # "?!" is not "..."
        return {"exact_match": float(alike), "exact_match_strict": float(strict)}
