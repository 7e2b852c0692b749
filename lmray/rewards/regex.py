"""Answers that match a pattern."""

from __future__ import annotations

import re

from pydantic import field_validator

from lmray.data.reasoning import MARKER_TOKENS
from lmray.rewards.base import Answered, Reward


class Regex(Reward):
    """1 for an answer in which a regular expression is found, else 0."""

    pattern: str
    """As Python's `re` has it; `.` is a line break, too. `^` and `$` are the answer's ends. A pattern that names a
    reasoning marker such as `</think>` is matched against the whole completion, others against the final answer."""

    @field_validator("pattern")
    @classmethod
    def _is_pattern(cls, value: str):
        try:
            re.compile(value, re.DOTALL)
        except re.error as error:
            raise ValueError(f"is no regular expression: {error}") from None
        return value

    def score(self, answer: Answered) -> float:
        names_block = any(token in self.pattern.replace("\\", "") for token in MARKER_TOKENS)
        return float(
            re.search(self.pattern, answer.text if names_block else answer.final_answer, re.DOTALL) is not None
        )
