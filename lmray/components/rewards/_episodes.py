"""Applies a job's rewards to episodes. Those that read the environment run with the episode, all others afterwards."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from lmray.components.rewards.base import Reward, RewardFn, RewardInput
from lmray.data.base import Example
from lmray.errors import ConfigError
from lmray.inference.episodes.args import EpisodeArgs
from lmray.inference.episodes.episode import Episode

if TYPE_CHECKING:
    from lmray.inference.episodes.loop import Scorer


def check_environment_rewards(rewards: Sequence[Reward], args: EpisodeArgs | None, where: str) -> None:
    """Raises ConfigError if a reward reads an environment, and the episodes of the section `where` have none."""
    if args is None or args.environment:
        return
    for index, reward in enumerate(rewards):
        if reward.reads_environment():
            found = "takes `environments`, and there are none"
            raise ConfigError(f"{where}.rewards.{index}", found, hint=f"set `{where}.environment`")


def list_environment_scorers(rewards: Sequence[Reward]) -> list[Scorer]:
    """The `scorers` of an `EpisodeRunner`."""
    return [partial(_score_with_environment, reward) for reward in rewards if reward.reads_environment()]


def score_episodes(
    rewards: Sequence[Reward], scorers: Sequence[RewardFn], examples: Sequence[Example], episodes: Sequence[Episode]
) -> list[list[float]]:
    """For each episode, the score of each reward and then that of `get_reward`; NaN where there is none. `scorers` are
    those of `rewards`, and each episode has its example."""
    scores = [[math.nan] * (len(rewards) + 1) for _ in episodes]
    indices = [index for index, episode in enumerate(episodes) if not episode.is_broken]
    if not indices:
        return scores

    inputs = [to_reward_input(examples[index], episodes[index]) for index in indices]
    returned = zip(*(episodes[index].scores for index in indices), strict=True)
    columns: list[Sequence[float | None]] = []
    for reward, score in zip(rewards, scorers, strict=True):
        columns.append(next(returned) if reward.reads_environment() else score(inputs))
    columns.append([episodes[index].reward for index in indices])

    for index, row in zip(indices, zip(*columns, strict=True), strict=True):
        scores[index] = [math.nan if value is None else value for value in row]
    return scores


def to_reward_input(example: Example, episode: Episode) -> RewardInput:
    from lmray.inference.episodes.chat import add_observation
    from lmray.inference.output.responses import join_reasoning

    last = next(message for message in reversed(episode.messages) if message["role"] == "assistant")
    text = join_reasoning(last.get("reasoning_content", ""), last["content"])
    ids = tuple(episode.sampled_ids)
    observed = add_observation(example, episode.observation)
    return RewardInput(observed, text, len(ids), ids, messages=tuple(episode.messages))


def _score_with_environment(
    reward: Reward, example: Example, episode: Episode, environment: object
) -> float | Awaitable[float | None] | None:
    return reward.score_episode(to_reward_input(example, episode), environment)
