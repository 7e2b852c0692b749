"""Base of the online RL methods: the settings for sampling and scoring completions."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, cast

from pydantic import Field

from lmray.components import ENGINES, REWARDS
from lmray.config import Member
from lmray.config.annotations import Renamed
from lmray.engines.base import EngineConfig
from lmray.methods.base import Asking, Method, Takes
from lmray.rewards.base import Reward


class OwnAnswers(Method):
    """Base of the methods that train on the policy's own completions (rollouts). Fields have TRL's names."""

    takes: ClassVar[Takes] = "questions"
    num_learned: ClassVar[int | None] = None
    """Completions per prompt that are trained on. None: all."""

    rewards: Annotated[tuple[Annotated[Reward, Member(REWARDS)], ...], Field(min_length=1)]
    """Reward functions that score each completion. The reward is their sum, each times its `weight`."""
    num_questions: Annotated[int, Field(ge=1), Renamed("num_prompts")] = 16
    """Prompts per rollout round. Their completions are sampled first, and then trained on."""
    num_generations: Annotated[int, Field(ge=2, le=1024)] = 8
    """Completions sampled per prompt: the group size."""
    max_completion_length: Annotated[int, Field(ge=1)] = 256
    """Maximum tokens per completion. Prompt and completion together are also limited by `data.max_length`."""
    engine: Annotated[EngineConfig, Member(ENGINES)] = Field(default=cast(Any, "native"), validate_default=True)
    """Inference engine that samples the rollouts. A larger `max_batch_size` is faster and needs more memory. Engines
    other than `native` need workers of their own: `resources.rollout_workers`."""
    num_iterations: Annotated[int, Field(ge=1)] = 1
    """Training passes over the rollouts of a round."""

    mask_truncated_completions: bool = False
    """Excludes completions that hit the token limit from the loss."""

    @property
    def draws_at(self) -> float:
        """Sampling temperature of the rollouts."""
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
