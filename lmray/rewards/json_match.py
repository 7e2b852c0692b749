"""Function calls and other JSON that say what the data has."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from lmray.rewards.base import Answered, Reward
from lmray.tasks.json_match import JsonMatch as Task


class JsonMatch(Reward):
    """1 for JSON with an accepted value everywhere, as the task `json_match` has it; else 0."""

    name_share: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.0
    """What a call is worth that names the right function, with arguments that are wrong."""

    def needs_expected(self) -> bool:
        return True

    def score(self, answer: Answered) -> float:
        scores = Task().score(answer.example, answer.final_answer)
        return max(scores["json_match"], self.name_share * scores.get("json_name_match", 0.0))
