"""Reward for function calls and other JSON that matches the expected answer."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from lmray.components.rewards.base import Reward, RewardInput
from lmray.components.tasks.json_match import JsonMatch as Task


class JsonMatch(Reward):
    """1 for JSON with an accepted value in every field, as in the task `json_match`; else 0."""

    has_exact_answers = True

    name_share: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.0
    """Partial reward for calling the right function with wrong arguments, from 0 (none) to below 1."""

    def needs_expected(self) -> bool:
        return True

    def score(self, completion: RewardInput) -> float:
        scores = Task().score(completion.example, completion.final_answer)
        return max(scores["json_match"], self.name_share * scores.get("json_name_match", 0.0))
