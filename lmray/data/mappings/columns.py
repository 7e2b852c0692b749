"""Any columns as prompt and completion."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import model_validator

from lmray.data.base import ChatMapping, DataRow, Example, Prompt
from lmray.data.cells.class_labels import describe_renamed_class, find_choice_index
from lmray.data.cells.row_choices import read_choices
from lmray.data.cells.text import (
    ColumnNames,
    Renames,
    find_turns,
    format_names,
    get_speaker,
    has_other_texts,
    is_turn_list,
    list_names,
    read_cell,
    read_input,
    read_label,
    read_reply,
)
from lmray.data.chat.contents import read_content
from lmray.data.chat.turns import Turn, detect_dialect, get_tools, prepend_system, read_turns, strip_completion
from lmray.data.fields import get_field


class Columns(ChatMapping):
    """`{prompt: COLUMN, completion: COLUMN}`: a user and an assistant turn. A name like `answers.text.0` is a nested
    field."""

    prompt: ColumnNames = "prompt"
    """Column with the prompt: a text, JSON or messages. Of a list of columns, each gives a line `NAME: TEXT`."""
    completion: str = "completion"
    """Column with the completion: a text, a number, JSON or messages."""
    system: str | None = None
    """Column with a system message. Default: no system message."""
    choices: ColumnNames | None = None
    """Column with a row's choices, or a list of columns with one each. The prompt lists them, `completion` holds the
    index or letter of one, and the model learns that choice's text. Default: no choices."""
    first_index: Literal[0, 1] | None = 0
    """Index of the first of `choices`. Null: `completion` holds the choice's text."""
    rename: Renames | None = None
    """Replaces whole completions, like `{"0": bad, "1": good, "-1": null}`. Null drops the row. Default: none."""

    @model_validator(mode="after")
    def _check_first_index(self):
        if self.choices is None and self.first_index != 0:
            raise ValueError("`first_index` needs `choices`; hint: name their columns, like `choices: [a, b, c]`")
        return self

    @property
    def input_columns(self) -> tuple[str, ...]:
        return list_names(self.prompt)

    def to_example(self, row: DataRow) -> Example:
        turns = self._read_turns(row)
        prompt = turns or (self._read_user_turn(row),)
        reply = self._read_reply(row, follows_turns=bool(turns))
        if len(reply) > len(turns) and reply[: len(turns)] == turns:  # an agent's log repeats its input in its output
            reply = reply[len(turns) :]

        has_calls = any("tool_calls" in turn for turn in reply)
        tools = self._read_tools(row, has_turns=bool(turns)) if turns or has_calls else None
        return Example((*self._read_system(row), *prompt, *reply), row.where, row.value, tools=tools)

    def to_prompt(self, row: DataRow) -> Prompt:
        turns = self._read_turns(row)
        prompt = strip_completion(turns, row.locate(self.input_columns[0])) if turns else (self._read_user_turn(row),)
        return Prompt((*self._read_system(row), *prompt), row.where, tools=self._read_tools(row, has_turns=bool(turns)))

    def describe_unused(self, row: DataRow) -> str | None:
        if self.choices is None and (note := describe_renamed_class(row, self.completion, self.rename)):
            return note
        system = row.value.get("system")
        if self.system is not None or "system" in self.input_columns:
            return None
        if not isinstance(system, str) or not system.strip():
            return None
        suggestion = f"{{prompt: {format_names(self.prompt)}, completion: {self.completion}, system: system}}"
        return f"its column `system` is not read, `mapping: {suggestion}` reads it"

    def _read_turns(self, row: DataRow) -> tuple[Turn, ...]:
        """The prompt's messages; none if the prompt is a text."""
        column, *others = self.input_columns
        if others or self.choices is not None:
            return ()
        cell = get_field(row.value, column)
        turns = find_turns(cell)
        if turns is None and (cell == [] or is_turn_list(cell)):
            turns = cell
        if turns is None:
            return ()

        # A finished dialogue, or a record with one, is a text to work on, unless the completion continues it.
        is_transcript = isinstance(cell, str) and get_speaker(turns[-1]) in ("assistant", None)
        if (is_transcript or has_other_texts(cell)) and not find_turns(get_field(row.value, self.completion)):
            return ()

        where = row.locate(column)
        system = get_field(row.value, f"{column}.system") if self.system is None else None  # in Anthropic's requests
        return prepend_system(read_turns(turns, where, detect_dialect(turns)), read_content(system or "", where))

    def _read_tools(self, row: DataRow, *, has_turns: bool) -> tuple[dict[str, Any], ...] | None:
        """The row's tools, or else those beside the messages of a request."""
        tools = get_tools(row, "tools")
        if tools or not has_turns:
            return tools
        request = self.input_columns[0].removesuffix(".messages")
        return get_tools(row, f"{request}.tools")

    def _read_user_turn(self, row: DataRow) -> Turn:
        """The user turn of `row`. For captions, the image alone is the prompt."""
        is_caption = self.image and row.value.get(self.image) and self.prompt == "prompt" and "prompt" not in row.value
        text = "" if is_caption else read_input(row, self.input_columns)
        if self.choices is not None:
            text += "\n" + read_choices(row, list_names(self.choices)).render()
        return {"role": "user", "content": text}

    def _read_reply(self, row: DataRow, *, follows_turns: bool) -> tuple[Turn, ...]:
        if self.choices is None and not self.rename:
            return read_reply(row, self.completion, follows_turns=follows_turns)
        if self.choices is None:
            answer = read_label(row, self.completion, self.rename or {})
        else:
            choices = read_choices(row, list_names(self.choices))
            answer = choices.select(self._read_pointer(row), self.first_index, row.locate(self.completion))
        return ({"role": "assistant", "content": answer},)

    def _read_pointer(self, row: DataRow) -> str:
        """What points to the right choice: its index, letter or text. The names of a `ClassLabel` may be none of these,
        so they count only where they are the choices' marks or texts."""
        rename = self.rename or {}
        if self.first_index is None:
            return read_label(row, self.completion, rename)
        if not rename and (index := find_choice_index(row, self.completion)) is not None:
            return str(index + self.first_index)
        return read_label(DataRow(row.where, row.value), self.completion, rename)

    def _read_system(self, row: DataRow) -> tuple[Turn, ...]:
        return ({"role": "system", "content": read_cell(row, self.system)},) if self.system else ()
