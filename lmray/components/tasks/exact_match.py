"""Exact match with the reference answer, both verbatim and after `lmray.components.tasks._words.tokenize_answer`."""

from __future__ import annotations

from lmray.components.tasks._words import tokenize_answer
from lmray.components.tasks.base import Task
from lmray.data.base import Example


class ExactMatch(Task):
    """`eval.exact_match`: ignores case, sentence punctuation and articles, and compares numbers by value;
    `eval.exact_match_strict`: ignores only surrounding whitespace."""

    needs = "answers"
    has_exact_answers = True
    metrics = ("exact_match", "exact_match_strict")

    def score(self, example: Example, completion: str) -> dict[str, float]:
        strict = completion.strip() == example.completion.strip()
        # Answers without tokens do not match: "?!" is not "...".
        matches = strict or tokenize_answer(completion) == tokenize_answer(example.completion) != []
        return {"exact_match": float(matches), "exact_match_strict": float(strict)}
