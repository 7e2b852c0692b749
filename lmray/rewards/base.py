"""A reward says how good answers are, as numbers: more is better. Methods that learn from a model's own answers add
up several, each with its weight."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from lmray.config import MemberConfig
from lmray.data.base import Example
from lmray.data.reasoning import Markers, split_reasoning
from lmray.errors import DataError


@dataclass(frozen=True)
class Answered:
    """An answer with what it answers."""

    example: Example
    """The question, and the answer that the data has for it."""
    text: str
    """The whole completion, reasoning included."""
    num_tokens: int
    token_ids: tuple[int, ...] = ()
    opened: Markers | None = None
    """The reasoning block that the prompt left open."""

    @property
    def final_answer(self) -> str:
        return split_reasoning(self.text, opened=self.opened)[1]


Score = Callable[[Sequence[Answered]], Sequence[float]]
"""Rewards of answers, in their order. Raises LmrayError where there is none to be had."""


class Reward(MemberConfig):
    """Base of `lmray/rewards/*.py`. One that is a function of an answer alone has `score`; others have `start`."""

    weight: Annotated[float, Field(allow_inf_nan=False)] = 1.0
    """What it is multiplied by before rewards are added up."""

    def check(self, *, storage: str | None) -> None:
        """Raises ConfigError, ArtifactError or DataError where what it needs is not there, before a model is loaded;
        `storage` as a job has it."""

    def needs_expected(self) -> bool:
        """Whether it compares with the data's answer."""
        return False

    def check_examples(self, examples: Iterable[Example]) -> None:
        """Raises DataError for a row without the expected answer that this reward compares with."""
        for example in examples if self.needs_expected() else ():
            if example.accepted is None and not example.answer.strip():
                hint = (
                    "name the column with it, like `mapping: {prompt: prompt, completion: answer}`, or remove the row"
                )
                found = (
                    f"has no expected answer for the reward `{self.name}`; its columns: {', '.join(example.columns)}"
                )
                raise DataError(example.where, found, hint=hint)

    def try_out(self, example: Example) -> None:
        """For `lmray check`: scores one completion where that is cheap and may fail. Raises what scoring raises."""

    def start(self, *, storage: str | None, device: str) -> Score:
        """What scores from now on, once a worker."""
        return lambda answers: [self.score(one) for one in answers]

    def score(self, answer: Answered) -> float:
        raise NotImplementedError(f"{self.name} scores no answer by itself")
