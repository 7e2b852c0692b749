"""Reward for function calls and other JSON that matches the expected answer."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from lmray.components.rewards.base import Reward, RewardInput
from lmray.components.tasks.json_match import JsonMatch as Task
from lmray.components.tasks.json_match import is_fenced_json


class JsonMatch(Reward):
    """1 for JSON with an accepted value in every field, as in the task `json_match`; else 0."""

    name_share: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.0
    """Partial reward for calling the right function with wrong arguments, from 0 (none) to below 1."""

    def needs_expected(self) -> bool:
        return True

    def score(self, completion: RewardInput) -> float:
        # The task forgives a code fence. A reward that did so would let the model learn one, which apps cannot parse.
        if is_fenced_json(completion.final_answer) and not is_fenced_json(completion.example.completion):
            return 0.0
        scores = Task().score(completion.example, completion.final_answer)
        return max(scores["json_match"], self.name_share * scores.get("json_name_match", 0.0))
