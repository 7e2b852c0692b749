"""Instructions as Stanford Alpaca wrote them: `instruction`, `input`, `output`; LLaMA-Factory adds `system`,
`history`."""

from __future__ import annotations

from lmray.data.base import Example, Mapping, Prompt, Row
from lmray.data.cells import cell_text, optional_cell
from lmray.data.chat.turns import Turn, optional_text, optional_tools, read_history, with_system


class Alpaca(Mapping):
    """One instruction with an optional input, after the turns of an optional history."""

    instruction: str = "instruction"
    input: str | None = "input"
    """Column that is added to the instruction on a line of its own. Rows without it have none."""
    output: str = "output"
    system: str | None = "system"
    """Column with a system message. Rows without it have none."""
    history: str | None = "history"
    """Column with earlier turns as `[[instruction, output], ...]`. Rows without it have none."""
    tools: str | None = "tools"
    """Column with function schemas. Rows without it have none."""

    def example(self, row: Row) -> Example:
        prompt = self.prompt_turns(row)
        messages = (*prompt, {"role": "assistant", "content": cell_text(row, self.output)})
        return Example(messages, row.where, columns=row.value, tools=optional_tools(row, self.tools))

    def question(self, row: Row) -> Prompt:
        return Prompt(self.prompt_turns(row), row.where, tools=optional_tools(row, self.tools))

    def prompt_turns(self, row: Row) -> tuple[Turn, ...]:
        """System, history and instruction. Raises DataError naming the column."""
        parts = (cell_text(row, self.instruction), optional_cell(row, self.input))
        asked = {"role": "user", "content": "\n".join(part for part in parts if part)}
        return with_system((*read_history(row, self.history), asked), optional_text(row, self.system))
