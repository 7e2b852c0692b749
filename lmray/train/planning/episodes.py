"""Checks the episodes of a training job's method and of its evaluation, by resetting one environment."""

from __future__ import annotations

from itertools import chain

from lmray.data.caching.examples import deduplicate
from lmray.evaluate.episodes import EpisodeTarget, check_episode_task, find_episode_task
from lmray.inference.episodes.check import check_row_tools, try_reset
from lmray.job import TrainJob
from lmray.train.planning.prepare import PreparedTraining


def check_episodes(job: TrainJob, prepared: PreparedTraining) -> dict[str, str]:
    """The plan's reason `episodes`, if the method has any. Raises ConfigError or DataError if they cannot run."""
    config = job.method.rollout_config
    examples = prepared.examples
    max_length = job.data.max_length
    reasons = {}
    first_turn = None
    if config is not None and config.episodes is not None:
        first_turn = try_reset(
            config.episodes,
            prepared.tokenizer,
            examples.train[0],
            max_length=max_length,
            has_rewards=bool(config.rewards),
            where="method",
        )
        check_row_tools(chain(deduplicate(examples.train)[0], examples.eval), first_turn.tool_names)
        tools = f"tools {', '.join(first_turn.tool_names)}" if first_turn.tool_names else "no tools"
        if first_turn.helper_names:
            tools += f" (not offered, for lack of type hints or a docstring: {', '.join(first_turn.helper_names)})"
        num_left = min(config.max_tokens, max_length - first_turn.num_prompt_tokens)
        reasons["episodes"] = f"{tools}; the first has {first_turn.num_prompt_tokens} prompt tokens and {num_left} more"

    if (task := find_episode_task(job.evaluate.tasks)) is not None:
        is_tried = config and (config.episodes, config.rewards) == (task.copy_episode_args(), task.rewards)
        target = EpisodeTarget(max_length, job.storage)
        tried = first_turn if is_tried else None
        check_episode_task(
            task, prepared.tokenizer, examples.eval, target, engine=job.evaluate.engine, first_turn=tried
        )
    return reasons
