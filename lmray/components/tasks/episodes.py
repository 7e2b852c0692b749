"""Evaluates an agent on episodes with tools, by the loop that trains it.

pass^k: Yao et al. 2024, "tau-bench", arXiv:2406.12045, section 3, with exactly k trials of each task.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import Annotated, Any, get_args

from pydantic import Field, model_validator

from lmray.component_types import REWARDS
from lmray.components.tasks.base import AddUp, ScoredExample, Task, average_present_scores
from lmray.config import Component, ComponentConfig
from lmray.errors import ConfigError
from lmray.inference.episodes.args import EpisodeArgs
from lmray.inference.episodes.episode import Episode, StopReason

STOP_METRICS = {reason: f"stop_{reason}" for reason in get_args(StopReason)}
WITH_STDERR = ("episode_reward", "pass_hat_k")


class Episodes(EpisodeArgs, Task):
    """`eval.episode_reward`, `eval.pass_hat_k`, `eval.turns`, `eval.tool_errors` and the share of each stop reason. In
    a training job, it takes what it does not set from the method, unless it has its own tools or environment."""

    needs = "episodes"
    metrics = (*WITH_STDERR, "turns", "tool_errors", *STOP_METRICS.values())

    rewards: tuple[Annotated[ComponentConfig, Component(REWARDS)], ...] = ()
    """Reward functions, whose weighted sum is added to the environment's reward."""
    max_completion_length: Annotated[int, Field(ge=1)] = 256
    """Maximum tokens of an episode's turns and tool results."""
    num_episodes: Annotated[int, Field(ge=1, le=1024)] = 1
    """Episodes per task, which is a validation row: the k of pass^k."""
    temperature: Annotated[float, Field(ge=0.0, le=2.0)] | None = None
    """Sampling temperature. Default: greedy for one episode per task, else 1."""
    pass_threshold: float = 1.0
    """The reward from which an episode passes."""

    @model_validator(mode="after")
    def _check_limits_are_used(self):
        return self  # the tools may be those of the job's method

    @property
    def sampling_temperature(self) -> float:
        if self.temperature is not None:
            return self.temperature
        return 1.0 if self.num_episodes > 1 else 0.0

    def check(self) -> None:
        if not self.has_episodes:
            hint = "give it `tools` or `environment`, like `{name: episodes, environment: MODULE:CLASS}`"
            raise ConfigError("task `episodes`", "has neither tools nor an environment", hint=hint)

    def score_episodes(self, episodes: Sequence[Episode], rewards: Sequence[float]) -> dict[str, float]:
        """The scores of one task. A reward is NaN if the episode has none; pass^k needs all k."""
        scores = {}
        scored = [reward for reward in rewards if not math.isnan(reward)]
        if scored:
            scores["episode_reward"] = fmean(scored)
        if len(scored) == len(rewards):
            scores["pass_hat_k"] = float(min(scored) >= self.pass_threshold)

        scores["turns"] = fmean(episode.num_turns for episode in episodes)
        scores["tool_errors"] = fmean(episode.num_tool_errors for episode in episodes)
        for reason, name in STOP_METRICS.items():
            scores[name] = fmean(episode.stop_reason == reason for episode in episodes)
        return scores

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        """Means over the tasks that have the score. Episodes of one task are alike, so errors are over tasks."""
        import numpy as np

        metrics = {}
        for name, mean in average_present_scores(scored, self.metrics, add_up).items():
            metrics[name] = mean
            values = [item.scores[name] for item in scored if name in item.scores]
            if name in WITH_STDERR and len(values) > 1:
                metrics[f"{name}_stderr"] = float(np.std(values, ddof=1)) / math.sqrt(len(values))
        return metrics
