"""Reward for a final answer that matches the expected one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

from lmray.components.rewards.base import Reward, RewardInput
from lmray.components.tasks._numbers import DecimalSeparator
from lmray.components.tasks.exact_match import ExactMatch as Task
from lmray.data.base import Example


class ExactMatch(Reward):
    """1 if the final answer matches the expected one, as in the task `exact_match`; else 0."""

    strict: bool = False
    """Strict comparison: ignore only surrounding whitespace, not case, punctuation or articles."""
    decimal_separator: DecimalSeparator = "auto"
    """`.` reads `1,234.5`, and `,` reads `1.234,5`. `auto`: as the expected answers write their numbers."""

    def needs_expected(self) -> bool:
        return True

    def for_examples(self, examples: Sequence[Example]) -> Self:
        task = Task(decimal_separator=self.decimal_separator).for_examples(examples)
        return self.model_copy(update={"decimal_separator": task.decimal_separator})

    def score(self, completion: RewardInput) -> float:
        task = Task(decimal_separator=self.decimal_separator)
        scores = task.score(completion.example, completion.final_answer)
        return scores["exact_match_strict" if self.strict else "exact_match"]
