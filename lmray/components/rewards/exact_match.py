"""Reward for a final answer that matches the expected one."""

from __future__ import annotations

from lmray.components.rewards.base import Reward, RewardInput
from lmray.components.tasks.exact_match import ExactMatch as Task


class ExactMatch(Reward):
    """1 if the final answer matches the expected one, as in the task `exact_match`; else 0."""

    has_exact_answers = True

    strict: bool = False
    """Strict comparison: ignore only surrounding whitespace, not case, punctuation or articles."""

    def needs_expected(self) -> bool:
        return True

    def score(self, completion: RewardInput) -> float:
        scores = Task().score(completion.example, completion.final_answer)
        return scores["exact_match_strict" if self.strict else "exact_match"]
