"""A function of one's own, called as TRL's trainers call theirs."""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Awaitable, Callable, Sequence
from importlib import import_module
from typing import Annotated, Any

from pydantic import field_validator

from lmray.config import Later
from lmray.data.base import Example
from lmray.data.chat.turn_weights import unmarked
from lmray.errors import ConfigError
from lmray.rewards.base import Answered, Reward, Score


class Python(Reward):
    """What a Python function says of answers; it runs on every worker, as the user who runs the job."""

    function: str
    """`PACKAGE.MODULE:FUNCTION`, plain or `async`. It is given lists, those that it asks for by name: `prompts`,
    `completions`, `completion_ids`, `final_answers` (completions after their reasoning), `expected` (the data's
    answers) and every column of the data. It returns a number for each completion, or None where it does not apply."""
    conversational: Annotated[bool | None, Later()] = None
    """Whether prompts and completions are lists of messages instead of texts. Empty: as in TRL, where the column
    `prompt` holds messages, unless the function treats them as texts."""

    @field_validator("function")
    @classmethod
    def _is_dotted(cls, value: str):
        module, _, name = value.partition(":")
        if not name.isidentifier() or not all(map(str.isidentifier, module.split("."))):
            raise ValueError("names no function; allowed: `PACKAGE.MODULE:FUNCTION`")
        return value

    def check(self, *, storage: str | None) -> None:
        self._found()

    def needs_expected(self) -> bool:
        return "expected" in inspect.signature(self._found()).parameters

    def try_out(self, example: Example) -> None:
        self.start(storage=None, device="cpu")([Answered(example, example.answer or "An answer.", 1, (0,))])

    def start(self, *, storage: str | None, device: str) -> Score:
        return _Calls(self.function, self._found(), self.conversational)

    def _found(self) -> Callable[..., Any]:
        where, (module, _, name) = "reward `python`", self.function.partition(":")
        try:
            found = getattr(import_module(module), name)
        except Exception as error:  # whatever the module does
            hint = "put its folder into `PYTHONPATH`, on the workers, too"
            raise ConfigError(where, f"`{self.function}`: {type(error).__name__}: {error}", hint=hint) from None
        if not callable(found):
            raise ConfigError(where, f"`{self.function}` is no function but {type(found).__name__}")
        return found


class _Calls:
    """Calls one function; the first call settles whether it gets messages or texts."""

    def __init__(self, name: str, function: Callable[..., Any], conversational: bool | None):
        self._where, self._function, self._conversational = f"reward `{name}`", function, conversational
        self._runner = asyncio.Runner()  # one event loop for all calls: async clients are bound to theirs

    def __call__(self, answers: Sequence[Answered]) -> list[float]:
        if self._conversational is None and not isinstance(answers[0].example.columns.get("prompt"), list):
            self._conversational = False
        if self._conversational is not None:
            return self._call(answers, list if self._conversational else None)
        # Earlier releases always passed texts, and functions written for them keep getting texts.
        uses, failure = set[str](), None
        try:
            rewards = self._call(answers, _make_watched_list(uses))
            if uses != {"text"}:
                self._conversational = True
                return rewards
        except ConfigError as error:
            failure = error
        try:
            rewards, self._conversational = self._call(answers, None), False
        except ConfigError as error:
            raise failure or error from None
        return rewards

    def _call(self, answers: Sequence[Answered], messages: type[list] | None) -> list[float]:
        given = _make_arguments(answers, messages)
        asks = inspect.signature(self._function).parameters.values()
        if not any(one.kind is inspect.Parameter.VAR_KEYWORD for one in asks):
            given = {one.name: given[one.name] for one in asks if one.name in given}
        try:
            result = self._function(**given)
            result = self._runner.run(_await(result)) if inspect.isawaitable(result) else result
            found = [0.0 if one is None else float(one) for one in result]
        except Exception as error:  # whatever it does
            raise ConfigError(self._where, f"failed: {type(error).__name__}: {error}") from error
        if len(found) != len(answers) or not all(map(math.isfinite, found)):
            told = f"returned {len(found)} numbers for {len(answers)} answers"
            if len(found) == len(answers):
                told = f"returned {next(one for one in found if not math.isfinite(one))}"
            raise ConfigError(self._where, told, allowed="a finite number or None for each answer")
        return found


def _make_arguments(answers: Sequence[Answered], messages: type[list] | None) -> dict[str, list[Any]]:
    """`messages`: the class of a conversation; None for texts."""
    columns = {name for one in answers for name in one.example.columns}
    given: dict[str, list[Any]] = {name: [one.example.columns.get(name) for one in answers] for name in columns}
    if messages is None:
        given["prompts"] = [one.example.prompt[-1]["content"] for one in answers]
        given["completions"] = [one.text for one in answers]
    else:
        given["prompts"] = [messages(map(dict, unmarked(one.example.prompt))) for one in answers]
        given["completions"] = [messages([{"role": "assistant", "content": one.text}]) for one in answers]
    given["completion_ids"] = [list(one.token_ids) for one in answers]
    given["final_answers"] = [one.final_answer for one in answers]
    return given | {"expected": [one.example.answer for one in answers]}


def _make_watched_list(uses: set[str]) -> type[list]:
    """A list that adds to `uses` whether its `messages` are read, or it is only used in ways that suit a `text`."""

    def watch(name: str, use: str) -> Callable[..., Any]:
        def method(self: list, *arguments: Any) -> Any:
            uses.add(use)
            return getattr(list, name)(self, *arguments)

        return method

    methods = {name: watch(name, "text") for name in ("__len__", "__contains__", "__eq__", "__ne__", "count")}
    return type("Messages", (list,), methods | {name: watch(name, "messages") for name in ("__getitem__", "__iter__")})


async def _await(result: Awaitable[Any]) -> Any:
    return await result
