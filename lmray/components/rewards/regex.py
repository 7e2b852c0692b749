"""Regular-expression reward."""

from __future__ import annotations

import re

from pydantic import field_validator

from lmray.components.rewards.base import Reward, RewardInput
from lmray.data.reasoning import MARKER_TOKENS


class Regex(Reward):
    """1 if a regular expression is found in the completion, else 0."""

    pattern: str
    """Regular expression in Python's `re` syntax. `.` also matches a line break; `^` and `$` match at the ends of the
    text. A pattern that contains a reasoning marker such as `</think>` is matched against the full completion, others
    against the final answer."""

    @field_validator("pattern")
    @classmethod
    def _check_pattern(cls, value: str):
        try:
            re.compile(value, re.DOTALL)
        except re.error as error:
            raise ValueError(f"is not a valid regular expression: {error}") from None
        return value

    def score(self, completion: RewardInput) -> float:
        has_marker = any(token in self.pattern.replace("\\", "") for token in MARKER_TOKENS)
        text = completion.text if has_marker else completion.final_answer
        return float(re.search(self.pattern, text, re.DOTALL) is not None)
