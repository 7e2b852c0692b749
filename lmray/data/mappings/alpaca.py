"""The Stanford Alpaca format: `instruction`, `input`, `output`, plus LLaMA-Factory's `system` and `history`."""

from __future__ import annotations

from lmray.data.base import Example, Mapping, Prompt, Row
from lmray.data.cells import cell_text, optional_cell
from lmray.data.chat.turns import Turn, optional_text, optional_tools, read_history, with_system


class Alpaca(Mapping):
    """Alpaca format: an instruction with an optional input and an optional history of earlier turns."""

    instruction: str = "instruction"
    input: str | None = "input"
    """Optional column that is appended to the instruction on a new line."""
    output: str = "output"
    system: str | None = "system"
    """Optional column with a system message."""
    history: str | None = "history"
    """Optional column with earlier turns, as `[[instruction, output], ...]`."""
    tools: str | None = "tools"
    """Optional column with function schemas."""

    def example(self, row: Row) -> Example:
        prompt = self.prompt_turns(row)
        messages = (*prompt, {"role": "assistant", "content": cell_text(row, self.output)})
        return Example(messages, row.where, columns=row.value, tools=optional_tools(row, self.tools))

    def question(self, row: Row) -> Prompt:
        return Prompt(self.prompt_turns(row), row.where, tools=optional_tools(row, self.tools))

    def prompt_turns(self, row: Row) -> tuple[Turn, ...]:
        """The system, history and instruction turns. Raises DataError with the column."""
        parts = (cell_text(row, self.instruction), optional_cell(row, self.input))
        user_turn = {"role": "user", "content": "\n".join(part for part in parts if part)}
        return with_system((*read_history(row, self.history), user_turn), optional_text(row, self.system))
