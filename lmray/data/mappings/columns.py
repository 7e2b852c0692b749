"""Any two columns as prompt and completion."""

from __future__ import annotations

from lmray.data.base import Example, Mapping, Prompt, Row
from lmray.data.cells import cell_text
from lmray.data.chat.turns import (
    Turn,
    check_answered,
    dialect_of,
    optional_tools,
    read_column,
    read_turns,
    without_answer,
)


class Columns(Mapping):
    """`{prompt: COLUMN, completion: COLUMN}`: a user and an assistant turn. The prompt, or both, may be turn lists."""

    prompt: str = "prompt"
    completion: str = "completion"
    system: str | None = None
    """Column with a system message. Default: no system message."""

    def example(self, row: Row) -> Example:
        if isinstance(row.value.get(self.prompt), list):
            return self._read_conversation(row)
        roles = {"system": self.system, "user": self.prompt, "assistant": self.completion}
        messages = tuple({"role": role, "content": cell_text(row, column)} for role, column in roles.items() if column)
        return Example(messages, row.where, columns=row.value)

    def unread(self, row: Row) -> str | None:
        system = row.value.get("system")
        if self.system is not None or not isinstance(system, str) or not system.strip():
            return None
        suggestion = f"{{prompt: {self.prompt}, completion: {self.completion}, system: system}}"
        return f"its column `system` is not read, `mapping: {suggestion}` reads it"

    def _read_conversation(self, row: Row) -> Example:
        turns = []
        for column in (self.prompt, self.completion):
            value = read_column(row, column)
            if not isinstance(value, list):
                turns.append({"role": "assistant", "content": cell_text(row, column)})
                continue
            turns += read_turns(value, f"{row.where}: column `{column}`", dialect_of(value))
        check_answered(tuple(turns), f"{row.where}: column `{self.completion}`")
        if self.system:
            turns = [{"role": "system", "content": cell_text(row, self.system)}, *turns]
        return Example(tuple(turns), row.where, columns=row.value, tools=optional_tools(row, "tools"))

    def question(self, row: Row) -> Prompt:
        value, where = read_column(row, self.prompt), f"{row.where}: column `{self.prompt}`"
        if isinstance(value, list):
            prompt = without_answer(read_turns(value, where, dialect_of(value)), where)
        else:
            prompt = ({"role": "user", "content": cell_text(row, self.prompt)},)
        system: tuple[Turn, ...] = ()
        if self.system:
            system = ({"role": "system", "content": cell_text(row, self.system)},)
        return Prompt((*system, *prompt), row.where, tools=optional_tools(row, "tools"))
