"""Conversations as the field writes them: `messages: [{role, content}, ...]`, the last turn the assistant's.

With tools: a column of function schemas, assistant turns with `tool_calls`, turns of `tool` with what came back, or
OpenAI's older `functions`, `function_call` and turns of `function`. An assistant's turn with `weight: 0` is read and
not learned. A column `system` opens conversations that do not open with a system message themselves.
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
    """One column with a list of turns."""

    column: str = "messages"
    tools: str | None = "tools"
    """Column with the function schemas that the conversation may call. Rows without it have none."""

    def example(self, row: Row) -> Example:
        where = f"{row.where}: column `{self.column}`"
        messages = self._turns(row, where)
        check_answered(messages, where)
        return Example(up_to_learned(messages), row.where, columns=row.value, tools=optional_tools(row, self.tools))

    def question(self, row: Row) -> Prompt:
        where = f"{row.where}: column `{self.column}`"
        messages = without_answer(self._turns(row, where), where)
        return Prompt(unmarked(messages), row.where, tools=optional_tools(row, self.tools))

    def _turns(self, row: Row, where: str) -> tuple[Turn, ...]:
        system = row.value.get("system")
        return with_system(read_turns(read_column(row, self.column), where), system if isinstance(system, str) else "")
