"""What the methods share that learn from the model's own answers: how they are asked for and scored."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, cast

from pydantic import Field

from lmray.components import ENGINES, REWARDS
from lmray.config import Member
from lmray.engines.base import EngineConfig
from lmray.methods.base import Asking, Method, Takes
from lmray.rewards.base import Reward


class OwnAnswers(Method):
    """Base of the methods that learn from answers of the model itself. Fields have TRL's names."""

    takes: ClassVar[Takes] = "questions"
    num_learned: ClassVar[int | None] = None
    """Answers to a question that are learned from. None: all."""

    rewards: Annotated[tuple[Annotated[Reward, Member(REWARDS)], ...], Field(min_length=1)]
    """What says how good an answer is; several are added up, each times its `weight`."""
    num_questions: Annotated[int, Field(ge=1)] = 16
    """Questions of a round: they are answered, and then learned from."""
    num_generations: Annotated[int, Field(ge=2, le=1024)] = 8
    """Answers to each question."""
    max_completion_length: Annotated[int, Field(ge=1)] = 256
    """Tokens of an answer, at most; with its question no more than `data.max_length`."""
    engine: Annotated[EngineConfig, Member(ENGINES)] = Field(default=cast(Any, "native"), validate_default=True)
    """What draws answers. Its `max_batch_size` says how many side by side: more are faster, and take more memory.
    Others than `native` run on workers of their own: `resources.answer_workers`."""
    num_iterations: Annotated[int, Field(ge=1)] = 1
    """Passes over the answers of a round."""

    mask_truncated_completions: bool = False
    """Learn nothing from answers that did not come to an end."""

    @property
    def draws_at(self) -> float:
        """The temperature of answers."""
        return 1.0

    @property
    def asking(self) -> Asking:
        return Asking(
            num_questions=self.num_questions,
            num_answers=self.num_generations,
            max_tokens=self.max_completion_length,
            temperature=self.draws_at,
            engine=self.engine,
            rewards=self.rewards,
            num_learned=self.num_learned or self.num_generations,
            num_passes=self.num_iterations,
            only_finished=self.mask_truncated_completions,
        )
