"""Conversations as ShareGPT wrote them: `conversations: [{from, value}, ...]`, with the tags LLaMA-Factory lets a data
set choose."""

from __future__ import annotations

from functools import cache

from lmray.data.base import Example, Mapping, Prompt, Row
from lmray.data.chat.turn_weights import unmarked, up_to_learned
from lmray.data.chat.turns import (
    SHAREGPT,
    Dialect,
    Turn,
    check_answered,
    optional_text,
    optional_tools,
    read_column,
    read_turns,
    with_system,
    without_answer,
)


class Sharegpt(Mapping):
    """One column with turns of `human`, `gpt`, `system`, `observation` (what a tool gave) and `function_call`. Those of
    `gpt` that are marked `loss: false`, `train: false` or `weight: 0` are read and not learned."""

    conversations: str = "conversations"
    system: str | None = "system"
    """Column with a system message, for conversations that hold none. Rows without it have none."""
    tools: str | None = "tools"
    """Column with function schemas, as a list or its JSON text. Rows without it have none."""
    role_tag: str = "from"
    content_tag: str = "value"
    user_tag: str = "human"
    assistant_tag: str = "gpt"
    observation_tag: str = "observation"
    function_tag: str = "function_call"
    """Role of turns that hold calls as JSON: `{"name", "arguments"}`, or a list of those."""
    system_tag: str = "system"

    def example(self, row: Row) -> Example:
        messages = self.turns(row)
        check_answered(messages, f"{row.where}: column `{self.conversations}`")
        return Example(up_to_learned(messages), row.where, columns=row.value, tools=optional_tools(row, self.tools))

    def question(self, row: Row) -> Prompt:
        asked = without_answer(self.turns(row), f"{row.where}: column `{self.conversations}`")
        return Prompt(unmarked(asked), row.where, tools=optional_tools(row, self.tools))

    def turns(self, row: Row) -> tuple[Turn, ...]:
        """The conversation after its system message. Raises DataError naming the turn that is wrong."""
        where = f"{row.where}: column `{self.conversations}`"
        turns = read_turns(read_column(row, self.conversations), where, self.dialect)
        return with_system(turns, optional_text(row, self.system))

    @property
    def dialect(self) -> Dialect:
        tags = (self.user_tag, self.assistant_tag, self.system_tag, self.observation_tag, self.function_tag)
        return _dialect(self.role_tag, self.content_tag, tags)


@cache
def _dialect(role: str, content: str, tags: tuple[str, ...]) -> Dialect:
    own = dict(zip(tags, ("user", "assistant", "system", "tool", "function_call"), strict=True))
    return Dialect(role, content, {**SHAREGPT.roles, **own})
