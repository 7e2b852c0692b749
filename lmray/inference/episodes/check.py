"""Tries an episode's start without a model, for `lmray check`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from lmray.data.base import Example
from lmray.errors import ConfigError, DataError
from lmray.inference.episodes.args import EpisodeArgs
from lmray.inference.episodes.chat import ChatTurn, add_observation, make_result
from lmray.inference.episodes.loop import EpisodeRunner
from lmray.inference.episodes.session import BrokenEnvironmentError
from lmray.inference.episodes.tools import list_public_methods
from lmray.inference.protocol.failures import RequestError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True)
class FirstTurn:
    """What the first episode starts with."""

    tool_names: tuple[str, ...]
    num_prompt_tokens: int
    helper_names: tuple[str, ...] = ()
    """The environment's public methods that are no tools."""


def try_reset(
    args: EpisodeArgs,
    tokenizer: PreTrainedTokenizerBase,
    example: Example,
    *,
    max_length: int,
    has_rewards: bool,
    where: str,
) -> FirstTurn:
    """Resets and closes one environment, and renders a call of a tool without running it. Raises ConfigError at the
    field `where`. `has_rewards`: whether the job has reward functions."""
    runner = EpisodeRunner(args, tokenizer, max_length=max_length)
    try:
        with ThreadPoolExecutor(1) as executor:  # the caller's thread may have an event loop, as in a notebook
            observation, tools, has_reward, helpers = executor.submit(asyncio.run, _reset(runner, example)).result()
    except BrokenEnvironmentError as error:
        hint = f"`reset` gets the row's columns: {', '.join(example.columns)}"
        raise ConfigError(f"{where}.environment", f"with {example.where}, {error}", hint=hint) from None
    if not has_reward and not has_rewards:
        found = "is empty, and there is no environment with a method `get_reward`"
        raise ConfigError(f"{where}.rewards", found, hint="add either, like `rewards: [exact_match]`")

    prompt = add_observation(example, observation).prompt
    try:
        num_tokens = len(ChatTurn(tokenizer, prompt, tools).prompt.ids)
        if tools:
            call = {"id": "a1b2c3d4e", "function": {"name": tools[0]["function"]["name"], "arguments": {}}}
            reply = {"role": "assistant", "content": "", "tool_calls": [call]}
            ChatTurn(tokenizer, [*prompt, reply, make_result(call, "done")], tools)
    except RequestError as error:
        found = f"an endpoint would refuse the episode of {example.where}: {error.where}: {error.found}"
        raise ConfigError(where, found, hint="use another model, or `model.chat_template=chatml`") from None

    if num_tokens >= max_length:
        found = f"is {max_length}, and the prompt of {example.where} has {num_tokens} tokens with its tools"
        raise ConfigError("data.max_length", found, hint=f"set `data.max_length={2 * num_tokens}`")
    return FirstTurn(tuple(tool["function"]["name"] for tool in tools), num_tokens, helpers)


def check_row_tools(examples: Iterable[Example], tool_names: tuple[str, ...]) -> None:
    """Raises DataError for a row that offers a tool which no function stands behind."""
    for example in examples:
        for tool in example.tools or ():
            if (name := tool["function"]["name"]) not in tool_names:
                hint = "add it to `tools` or to the environment, or remove it from the row"
                found = f"offers the tool `{name}`, which an episode cannot run"
                raise DataError(example.where, found, allowed=", ".join(tool_names) or None, hint=hint)


async def _reset(runner: EpisodeRunner, example: Example) -> tuple[str, list[dict[str, Any]], bool, tuple[str, ...]]:
    session = runner.open_session()
    try:
        observation = await session.reset(example.columns)
        helpers = tuple(name for name in list_public_methods(session.environment) if name not in session.tools)
        return observation, runner.describe_tools(session), hasattr(session.environment, "get_reward"), helpers
    finally:
        await session.close()
