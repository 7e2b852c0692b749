"""The ShareGPT format: `conversations: [{from, value}, ...]`, with LLaMA-Factory's configurable tags."""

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
    """ShareGPT format: one column of `human`, `gpt`, `system`, `observation` (tool result) and `function_call` turns.
    `loss: false`, `train: false` or `weight: 0` masks a `gpt` turn out of the loss."""

    conversations: str = "conversations"
    system: str | None = "system"
    """Optional column with a system message, for conversations that have none."""
    tools: str | None = "tools"
    """Optional column with function schemas, as a list or its JSON text."""
    role_tag: str = "from"
    content_tag: str = "value"
    user_tag: str = "human"
    assistant_tag: str = "gpt"
    observation_tag: str = "observation"
    function_tag: str = "function_call"
    """Role of turns whose content is tool calls in JSON: `{"name", "arguments"}`, or a list of those."""
    system_tag: str = "system"

    def example(self, row: Row) -> Example:
        messages = self.turns(row)
        check_answered(messages, f"{row.where}: column `{self.conversations}`")
        return Example(up_to_learned(messages), row.where, columns=row.value, tools=optional_tools(row, self.tools))

    def question(self, row: Row) -> Prompt:
        prompt = without_answer(self.turns(row), f"{row.where}: column `{self.conversations}`")
        return Prompt(unmarked(prompt), row.where, tools=optional_tools(row, self.tools))

    def turns(self, row: Row) -> tuple[Turn, ...]:
        """The conversation, including its system message. Raises DataError with the number of the invalid turn."""
        where = f"{row.where}: column `{self.conversations}`"
        turns = read_turns(read_column(row, self.conversations), where, self.dialect)
        return with_system(turns, optional_text(row, self.system))

    @property
    def dialect(self) -> Dialect:
        tags = (self.user_tag, self.assistant_tag, self.system_tag, self.observation_tag, self.function_tag)
        return _make_dialect(self.role_tag, self.content_tag, tags)


@cache
def _make_dialect(role: str, content: str, tags: tuple[str, ...]) -> Dialect:
    custom = dict(zip(tags, ("user", "assistant", "system", "tool", "function_call"), strict=True))
    return Dialect(role, content, {**SHAREGPT.roles, **custom})
