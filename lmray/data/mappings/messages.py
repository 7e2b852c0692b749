"""The conversational format of OpenAI and TRL: `messages: [{role, content}, ...]`, ending with an assistant turn.

Tool use is a column of function schemas, assistant turns with `tool_calls` and `tool` turns with the results, or
OpenAI's legacy `functions`, `function_call` and `function` turns. `weight: 0` masks an assistant turn out of the loss.
A `system` column is prepended to conversations that have no system message.
"""

from __future__ import annotations

from lmray.data.base import Example, Mapping, Prompt, Row
from lmray.data.chat.turn_weights import unmarked, up_to_learned
from lmray.data.chat.turns import (
    Turn,
    check_answered,
    optional_tools,
    read_column,
    read_turns,
    with_system,
    without_answer,
)


class Messages(Mapping):
    """One column with a list of `{role, content}` turns."""

    column: str = "messages"
    tools: str | None = "tools"
    """Optional column with the function schemas that the conversation may call."""

    def example(self, row: Row) -> Example:
        where = f"{row.where}: column `{self.column}`"
        messages = self._read_turns(row, where)
        check_answered(messages, where)
        return Example(up_to_learned(messages), row.where, columns=row.value, tools=optional_tools(row, self.tools))

    def question(self, row: Row) -> Prompt:
        where = f"{row.where}: column `{self.column}`"
        messages = without_answer(self._read_turns(row, where), where)
        return Prompt(unmarked(messages), row.where, tools=optional_tools(row, self.tools))

    def _read_turns(self, row: Row, where: str) -> tuple[Turn, ...]:
        system = row.value.get("system")
        return with_system(read_turns(read_column(row, self.column), where), system if isinstance(system, str) else "")
