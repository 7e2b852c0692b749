"""Any two columns as prompt and completion."""

from __future__ import annotations

from lmray.data.base import ChatMapping, DataRow, Example, Prompt
from lmray.data.cells import read_cell
from lmray.data.chat.turns import (
    check_has_completion,
    detect_dialect,
    get_tools,
    read_column,
    read_turns,
    strip_completion,
)


class Columns(ChatMapping):
    """`{prompt: COLUMN, completion: COLUMN}`: a user and an assistant turn. The prompt, or both, may be turn lists."""

    prompt: str = "prompt"
    """Column with the prompt: a text, or a list of turns."""
    completion: str = "completion"
    """Column with the completion: a text, or a list of turns if the prompt is one too."""
    system: str | None = None
    """Column with a system message. Default: no system message."""

    def to_example(self, row: DataRow) -> Example:
        if isinstance(row.value.get(self.prompt), list):
            return self._read_conversation(row)
        prompt = (*self._read_system(row), self._read_user_turn(row))
        return Example(
            (*prompt, {"role": "assistant", "content": read_cell(row, self.completion)}), row.where, row.value
        )

    def describe_unused(self, row: DataRow) -> str | None:
        system = row.value.get("system")
        if self.system is not None or not isinstance(system, str) or not system.strip():
            return None
        suggestion = f"{{prompt: {self.prompt}, completion: {self.completion}, system: system}}"
        return f"its column `system` is not read, `mapping: {suggestion}` reads it"

    def _read_conversation(self, row: DataRow) -> Example:
        turns = []
        for column in (self.prompt, self.completion):
            value = read_column(row, column)
            if not isinstance(value, list):
                turns.append({"role": "assistant", "content": read_cell(row, column)})
                continue
            turns += read_turns(value, row.locate(column), detect_dialect(value))
        check_has_completion(tuple(turns), row.locate(self.completion))
        return Example((*self._read_system(row), *turns), row.where, columns=row.value, tools=get_tools(row, "tools"))

    def to_prompt(self, row: DataRow) -> Prompt:
        value = row.value.get(self.prompt)
        where = row.locate(self.prompt)
        if isinstance(value, list):
            prompt = strip_completion(read_turns(value, where, detect_dialect(value)), where)
        else:
            prompt = (self._read_user_turn(row),)
        return Prompt((*self._read_system(row), *prompt), row.where, tools=get_tools(row, "tools"))

    def _read_user_turn(self, row: DataRow) -> dict[str, str]:
        """The user turn of `row`. For captions, the image alone is the prompt."""
        is_caption = self.image and row.value.get(self.image) and self.prompt == "prompt" and "prompt" not in row.value
        return {"role": "user", "content": "" if is_caption else read_cell(row, self.prompt)}

    def _read_system(self, row: DataRow) -> tuple[dict[str, str], ...]:
        return ({"role": "system", "content": read_cell(row, self.system)},) if self.system else ()
