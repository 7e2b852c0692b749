"""Custom reward function, with the calling convention of TRL's trainers."""

from __future__ import annotations

import asyncio
import inspect
import math
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Annotated, Any

from pydantic import field_validator

from lmray.components.rewards.base import Reward, RewardFn, RewardInput
from lmray.config.annotations import HoldsCode
from lmray.data.base import Example
from lmray.data.chat.contents import IMAGE_MARK, list_images, to_content_parts
from lmray.data.chat.turn_weights import strip_weights
from lmray.errors import ConfigError
from lmray.inference.episodes.tools import import_callable


class Python(Reward):
    """Scores completions with a Python function, which runs on every worker with the job's privileges."""

    function: Annotated[str, HoldsCode()]
    """The reward function, `PACKAGE.MODULE:FUNCTION`, sync or `async`. It receives the lists that it names as
    parameters: `prompts`, `completions`, `completion_ids`, `final_answers` (completions without reasoning content),
    `expected` (the dataset's answers), `images` (each prompt's, as Pillow images), `environments` and any dataset
    column. It returns a number for each completion, or None if it does not apply."""
    conversational: bool | None = None
    """Conversational format: pass prompts and completions as lists of messages instead of strings. Default: as in TRL,
    if the column `prompt` holds messages."""

    @field_validator("function")
    @classmethod
    def _check_path(cls, value: str):
        module, _, name = value.partition(":")
        if not name.isidentifier() or not all(map(str.isidentifier, module.split("."))):
            raise ValueError("is not a function path; allowed: `PACKAGE.MODULE:FUNCTION`")
        return value

    def check(self, *, storage: str | None) -> None:
        self._import_function()

    def needs_expected(self) -> bool:
        return "expected" in inspect.signature(self._import_function()).parameters

    def reads_environment(self) -> bool:
        function = self._import_function()
        if "environments" in inspect.signature(function).parameters:
            return True
        try:  # TRL's functions also take it from `**kwargs`
            return re.search(r"""["']environments["']""", _read_source(function)) is not None
        except (OSError, TypeError):
            return False

    def score_episode(self, completion: RewardInput, environment: object) -> float | Awaitable[float | None] | None:
        function = self._import_function()
        arguments = _select_arguments(function, [completion], self.conversational is not False)
        result = function(**arguments | {"environments": [environment]})
        return _await_only(result) if inspect.isawaitable(result) else _get_only(result)

    def dry_run(self, example: Example) -> None:
        completion = RewardInput(example, example.completion or "An answer.", 1, (0,))
        self.make_scorer(storage=None, device="cpu")([completion])

    def make_scorer(self, *, storage: str | None, device: str) -> RewardFn:
        return _FunctionScorer(self.function, self._import_function(), self.conversational)

    def _import_function(self) -> Callable[..., Any]:
        return import_callable(self.function, "reward `python`")


def _read_source(function: Callable[..., object]) -> str:
    """The source of a function, also through `functools.partial`. Of a callable object, that of its methods."""
    while isinstance(function, partial):
        function = function.func
    function = inspect.unwrap(function)
    if inspect.isroutine(function):
        return inspect.getsource(function)

    sources = []
    for _, method in inspect.getmembers(type(function), inspect.isfunction):
        with suppress(OSError):  # the methods that `dataclass` generates have no source
            sources.append(inspect.getsource(method))
    return "".join(sources)


class _FunctionScorer:
    """Calls a reward function; the first call determines whether it gets messages or strings."""

    def __init__(self, name: str, function: Callable[..., Any], conversational: bool | None):
        self._where = f"reward `{name}`"
        self._function = function
        self._conversational = conversational
        self._runner = asyncio.Runner()  # one event loop for all calls: async clients are bound to theirs

    def __call__(self, completions: Sequence[RewardInput]) -> list[float]:
        if self._conversational is None:
            first = completions[0]
            self._conversational = bool(first.messages) or isinstance(first.example.columns.get("prompt"), list)

        arguments = _select_arguments(self._function, completions, self._conversational)
        try:
            result = self._function(**arguments)
            result = self._runner.run(_await(result)) if inspect.isawaitable(result) else result
            rewards = [None if value is None else float(value) for value in result]
        except Exception as error:  # user code
            raise ConfigError(self._where, f"failed: {type(error).__name__}: {error}") from error

        allowed = "a finite number or None for each completion"
        if len(rewards) != len(completions):
            found = f"returned {len(rewards)} numbers for {len(completions)} completions"
            raise ConfigError(self._where, found, allowed=allowed)
        for reward in rewards:
            if reward is not None and not math.isfinite(reward):
                raise ConfigError(self._where, f"returned {reward}", allowed=allowed)
        return [math.nan if reward is None else reward for reward in rewards]


def _select_arguments(
    function: Callable[..., Any], completions: Sequence[RewardInput], is_conversational: bool
) -> dict[str, list[Any]]:
    """The arguments that `function` takes."""
    arguments = _make_arguments(completions, is_conversational)
    parameters = inspect.signature(function).parameters
    images = [list_images(item.example.prompt) for item in completions]
    if "images" in parameters and (any(images) or "images" not in arguments):
        decoded = {image: image.decode() for image in set().union(*images)}
        arguments["images"] = [[decoded[image] for image in own] for own in images]
    if any(parameter.kind is inspect.Parameter.VAR_KEYWORD for parameter in parameters.values()):
        return arguments
    return {name: arguments[name] for name in parameters if name in arguments}


def _make_arguments(completions: Sequence[RewardInput], is_conversational: bool) -> dict[str, list[Any]]:
    """All arguments of a reward function, with prompts and completions as messages or as strings."""
    columns = {name for item in completions for name in item.example.columns}
    arguments: dict[str, Any] = {name: [item.example.columns.get(name) for item in completions] for name in columns}
    if not is_conversational:
        arguments["prompts"] = [
            item.example.prompt[-1]["content"].replace(IMAGE_MARK, "<image>") for item in completions
        ]
        arguments["completions"] = [item.text for item in completions]
    else:
        arguments["prompts"] = [list(map(_to_message, strip_weights(item.example.prompt))) for item in completions]
        arguments["completions"] = [_list_messages(item) for item in completions]
    arguments["completion_ids"] = [list(item.token_ids) for item in completions]
    arguments["final_answers"] = [item.final_answer for item in completions]
    return arguments | {"expected": [item.example.completion for item in completions]}


def _list_messages(item: RewardInput) -> list[dict[str, Any]]:
    return deepcopy(list(item.messages)) or [{"role": "assistant", "content": item.text}]


def _to_message(turn: dict[str, Any]) -> dict[str, Any]:
    return to_content_parts(turn) if turn.get("images") else dict(turn)


async def _await(result: Awaitable[Any]) -> Any:
    return await result


def _get_only(rewards: Sequence[Any]) -> Any:
    if len(rewards) != 1:
        raise ValueError(f"returned {len(rewards)} numbers for one episode")
    return rewards[0]


async def _await_only(result: Awaitable[Any]) -> Any:
    return _get_only(await result)
