"""Answers that are the expected one."""

from __future__ import annotations

from lmray.rewards.base import Answered, Reward
from lmray.tasks.exact_match import ExactMatch as Task


class ExactMatch(Reward):
    """1 for the answer that the data has, as the task `exact_match` compares them; else 0."""

    strict: bool = False
    """Only spaces around the answer do not count."""

    def needs_expected(self) -> bool:
        return True

    def score(self, answer: Answered) -> float:
        return Task().score(answer.example, answer.final_answer)["exact_match_strict" if self.strict else "exact_match"]
