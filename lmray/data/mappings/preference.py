"""Preference data: `prompt`, `chosen` and `rejected`, or `prompt`, `completion` and a boolean `label`.

Each may be text or turns (`role`/`content` or `from`/`value`). If `chosen` and `rejected` are full conversations,
`prompt` is ignored. Also supported: Anthropic's transcripts (`\\n\\nHuman: ...\\n\\nAssistant: ...`), and OpenAI's
`input` with `messages` and `tools` as the prompt.
"""

from __future__ import annotations

import re
from typing import Any, Literal, TypeGuard

from lmray.data.base import ChatMapping, DataRow, Example
from lmray.data.cells.text import format_cell
from lmray.data.chat.turns import (
    Turn,
    check_has_completion,
    detect_dialect,
    get_text,
    get_tools,
    prepend_system,
    read_column,
    read_history,
    read_turns,
)
from lmray.data.fields import get_field, has_field
from lmray.data.values import describe_type, parse_bool
from lmray.errors import DataError

_TRANSCRIPT = re.compile(r"\s*Human:.*\n\nAssistant:", re.DOTALL)


class Preference(ChatMapping):
    """A chosen and a rejected completion, or one completion with a desirable/undesirable label."""

    prompt: str = "prompt"
    """Column with the prompt, as text or turns. Not needed if the completions are whole conversations."""
    input: str | None = None
    """Optional column that is appended to a plain-text prompt on a new line."""
    chosen: str = "chosen"
    """Column with the preferred completion of a pair, as text or turns."""
    rejected: str = "rejected"
    """Column with the rejected completion of a pair, as text or turns."""
    completion: str = "completion"
    """Column with the single completion of a row that has `label` instead of a pair."""
    label: str = "label"
    """Boolean column that marks `completion` as desirable, for rows without `chosen`."""
    system: str | None = None
    """Column with a system message. Default: no system message."""
    history: str | None = "history"
    """Optional column with earlier turns, as `[[instruction, output], ...]`."""
    tools: str | None = "tools"
    """Optional column with function schemas."""
    use: Literal["both", "chosen"] = "both"
    """Completions to use. `chosen` keeps only the chosen ones, as conversations for supervised fine-tuning, and skips
    rows whose label is false."""

    def accepts(self, row: DataRow) -> bool:
        return self.use == "both" or self._is_pair(row) or parse_bool(get_field(row.value, self.label)) is not False

    def to_example(self, row: DataRow) -> Example:
        request = dict.get(row.value, self.prompt)
        tools = get_tools(DataRow(row.where, request) if _is_request(request) else row, self.tools)
        if not self._is_pair(row):
            label = parse_bool(read_column(row, self.label))
            if label is None:
                found = f"holds {describe_type(read_column(row, self.label))}"
                raise DataError(row.locate(self.label), found, allowed="true or false")
            label = label if self.use == "both" else None
            messages = self._read_conversation(row, self.completion)
            return Example(messages, row.where, row.value, tools=tools, label=label)
        chosen = self._read_conversation(row, self.chosen)
        if read_column(row, self.rejected) is None:
            if self.use == "both":  # the model would learn only that any answer is better than none
                raise DataError(row.locate(self.rejected), "holds nothing", allowed="text or turns")
            return Example(chosen, row.where, row.value, tools=tools)
        rejected = self._read_conversation(row, self.rejected)
        if chosen[0] != rejected[0]:
            where = f"{row.where}: columns `{self.chosen}`, `{self.rejected}`"
            raise DataError(where, "begin with different turns", allowed="two completions of one prompt")
        rejected_turns = rejected if self.use == "both" else None
        return Example(chosen, row.where, row.value, tools=tools, rejected=rejected_turns)

    def _is_pair(self, row: DataRow) -> bool:
        return not has_field(row.value, self.label) or has_field(row.value, self.chosen)

    def _read_conversation(self, row: DataRow, column: str) -> tuple[Turn, ...]:
        where = row.locate(column)
        completion = _parse_turns(read_column(row, column), where, "assistant")
        check_has_completion(completion, where)
        if completion[0]["role"] in ("system", "user"):  # a full conversation
            return prepend_system(completion, get_text(row, self.system))
        value = read_column(row, self.prompt)
        prompt = _parse_turns(value["messages"] if _is_request(value) else value, row.locate(self.prompt), "user")
        extra_input = get_text(row, self.input)
        if extra_input and isinstance(value, str | None):
            prompt = (*prompt[:-1], {"role": "user", "content": "\n".join(filter(None, (value, extra_input)))})
        first = int(prompt[0]["role"] == "system")
        prompt = (*prompt[:first], *read_history(row, self.history), *prompt[first:])
        return prepend_system((*prompt, *completion), get_text(row, self.system))


def _is_request(value: object) -> TypeGuard[dict[str, Any]]:
    return isinstance(value, dict) and "messages" in value


def _read_transcript(text: str, *, is_prompt: bool) -> tuple[Turn, ...]:
    _, *parts = re.split(r"(?:\A\s*|\n\n)(Human|Assistant):", text)
    turns = tuple(
        {"role": "user" if speaker == "Human" else "assistant", "content": content.strip()}
        for speaker, content in zip(parts[::2], parts[1::2], strict=True)
    )
    return turns[:-1] if is_prompt and turns[-1] == {"role": "assistant", "content": ""} else turns


def _parse_turns(value: object, where: str, role: str) -> tuple[Turn, ...]:
    """Parses turns in either dialect. A string becomes one turn of `role`, and an object one turn."""
    if value is None or type(value) in (int, float):
        value = format_cell(value) or ""
    if isinstance(value, str) and _TRANSCRIPT.match(value):
        return _read_transcript(value, is_prompt=role == "user")
    if isinstance(value, str):
        return ({"role": role, "content": value},)
    turns = [value] if isinstance(value, dict) else value
    return read_turns(turns, where, detect_dialect(turns))
