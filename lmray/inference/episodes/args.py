"""The job fields that describe episodes, which online methods and the task `episodes` share."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import AfterValidator, Field, model_validator

from lmray.config import Config, OmitFromRunKey
from lmray.config.annotations import HoldsCode


def _check_reference(value: str) -> str:
    if not re.fullmatch(r"\w+(\.\w+)*:\w+", value):
        raise ValueError(f"`{value}` is not an import path; allowed: `PACKAGE.MODULE:NAME`")
    return value


Reference = Annotated[str, AfterValidator(_check_reference)]
Seconds = Annotated[float, Field(gt=0.0, le=86_400.0)]


class EpisodeArgs(Config):
    """The tools and limits of episodes. Fields have TRL's names where TRL has them."""

    tools: Annotated[tuple[Reference, ...], HoldsCode()] = ()
    """Functions that the model may call, each `PACKAGE.MODULE:FUNCTION`, sync or `async`. Their type hints and
    docstrings describe them to the model. They run with the job's privileges."""
    environment: Annotated[Reference | None, HoldsCode()] = None
    """A class, `PACKAGE.MODULE:CLASS`, of which each episode gets an instance. `reset` receives the row's columns, and
    may return text that is appended to the prompt. `get_reward` scores the episode, and `close` ends it; both are
    optional. Its other public methods are tools."""
    max_tool_calling_iterations: Annotated[int, Field(ge=1)] | None = None
    """Maximum turns of an episode whose tool calls are run. Empty: only the token limit ends it."""
    max_tool_result_length: Annotated[int, Field(ge=1)] = 4000
    """Maximum characters of a tool's result. The model is told that a longer one was truncated."""
    tool_timeout_s: Annotated[Seconds, OmitFromRunKey()] = 60.0
    """Deadline of one tool call, in seconds. An episode that misses it is left out. Not part of the run key."""
    episode_timeout_s: Annotated[Seconds, OmitFromRunKey()] = 600.0
    """The same for all the time that an episode spends in its tools and its environment; sampling does not count. Not
    part of the run key."""

    @property
    def has_episodes(self) -> bool:
        return bool(self.tools or self.environment)

    def copy_episode_args(self) -> EpisodeArgs:
        """Returns only the settings of episodes, without the fields that a subclass adds."""
        return EpisodeArgs(**{name: getattr(self, name) for name in EpisodeArgs.model_fields})

    @model_validator(mode="after")
    def _check_limits_are_used(self):
        for name, field in EpisodeArgs.model_fields.items():
            if not self.has_episodes and getattr(self, name) != field.default:
                raise ValueError(f"`{name}` limits episodes; hint: add `tools` or `environment`, or remove it")
        return self
