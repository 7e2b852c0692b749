"""The Stanford Alpaca format: `instruction`, `input`, `output`, plus LLaMA-Factory's `system` and `history`."""

from __future__ import annotations

from lmray.data.base import ChatMapping, DataRow, Example, Prompt
from lmray.data.cells.text import read_cell, read_optional_cell, read_reply
from lmray.data.chat.turns import Turn, get_text, get_tools, prepend_system, read_history


class Alpaca(ChatMapping):
    """Alpaca format: an instruction with an optional input and an optional history of earlier turns."""

    instruction: str = "instruction"
    """Column with the instruction, which becomes the user turn."""
    input: str | None = "input"
    """Optional column that is appended to the instruction, after `separator`."""
    separator: str = "\n"
    """Text between the instruction and the input. Default: a line break."""
    output: str = "output"
    """Column with the completion."""
    system: str | None = "system"
    """Optional column with a system message."""
    history: str | None = "history"
    """Optional column with earlier turns, as `[[instruction, output], ...]`."""
    tools: str | None = "tools"
    """Optional column with function schemas."""

    def to_example(self, row: DataRow) -> Example:
        prompt = self.read_prompt(row)
        messages = (*prompt, *read_reply(row, self.output))
        return Example(messages, row.where, columns=row.value, tools=get_tools(row, self.tools))

    def to_prompt(self, row: DataRow) -> Prompt:
        return Prompt(self.read_prompt(row), row.where, tools=get_tools(row, self.tools))

    def read_prompt(self, row: DataRow) -> tuple[Turn, ...]:
        """The system, history and instruction turns. Raises DataError with the column."""
        parts = (read_cell(row, self.instruction), read_optional_cell(row, self.input))
        user_turn = {"role": "user", "content": self.separator.join(part for part in parts if part)}
        return prepend_system((*read_history(row, self.history), user_turn), get_text(row, self.system))
