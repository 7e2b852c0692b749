"""Base of the online RL methods: the settings for sampling and scoring completions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, cast

from pydantic import Field

from lmray.component_types import ENGINES, REWARDS
from lmray.components.methods.base import DataKind, Method, RolloutConfig
from lmray.components.rewards.base import Reward
from lmray.config import Component, dump, dump_for_run_key
from lmray.inference.engines.base import EngineConfig
from lmray.inference.episodes.args import EpisodeArgs
from lmray.store.upgrade.sections import to_digest_form


class OnlineMethod(EpisodeArgs, Method):
    """Base of the methods that train on the policy's own completions (rollouts). Fields have TRL's names."""

    data_kind: ClassVar[DataKind] = "prompts"
    num_trained: ClassVar[int | None] = None
    """The number of each prompt's completions that are trained on. None means all completions."""
    validation_metrics: ClassVar[tuple[str, ...]] = ("eval.greedy_reward",)

    rewards: tuple[Annotated[Reward, Component(REWARDS)], ...] = ()
    """Reward functions that score each completion. The reward is their sum, each times its `weight`, plus the
    environment's. A completion for which all of them return None is left out."""
    num_prompts: Annotated[int, Field(ge=1)] = 16
    """Prompts per rollout round. Their completions are sampled first, and then trained on."""
    num_generations: Annotated[int, Field(ge=2, le=1024)] = 8
    """Completions sampled per prompt: the group size."""
    max_completion_length: Annotated[int, Field(ge=1)] = 256
    """Maximum tokens per completion; of an episode, those of all its turns and tool results. Prompt and completion
    together are also limited by `data.max_length`."""
    engine: Annotated[EngineConfig, Component(ENGINES)] = Field(default=cast(Any, "native"), validate_default=True)
    """Inference engine that samples the rollouts. A larger `max_batch_size` is faster and needs more memory. Engines
    other than `native` need workers of their own: `resources.rollout_workers`."""
    num_iterations: Annotated[int, Field(ge=1)] = 1
    """Training passes over the rollouts of a round."""

    mask_truncated_completions: bool = False
    """Excludes completions that hit the token limit from the loss, and episodes that end without an answer."""

    @property
    def sampling_temperature(self) -> float:
        """The temperature at which rollouts are sampled."""
        return 1.0

    def get_metric_settings(self, metric: str) -> Mapping[str, Any]:
        """Returns the settings for sampling and scoring completions. They define the validation reward, which does not
        depend on how the method learns from the completions."""
        episodes = self.rollout_config.episodes
        return {
            **(to_digest_form("tasks.episodes", dump_for_run_key(episodes)) if episodes else {}),
            "rewards": [to_digest_form("rewards", dump(reward), is_whole=True) for reward in self.rewards],
            "temperature": self.sampling_temperature,
            "max_completion_length": self.max_completion_length,
        }

    @property
    def rollout_config(self) -> RolloutConfig:
        return RolloutConfig(
            num_prompts=self.num_prompts,
            num_generations=self.num_generations,
            max_tokens=self.max_completion_length,
            temperature=self.sampling_temperature,
            engine=self.engine,
            rewards=self.rewards,
            num_trained=self.num_trained or self.num_generations,
            num_iterations=self.num_iterations,
            mask_truncated=self.mask_truncated_completions,
            episodes=self.copy_episode_args() if self.has_episodes else None,
        )
