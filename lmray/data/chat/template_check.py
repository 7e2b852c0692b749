"""Detects content that a chat template silently drops from a conversation."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from lmray.data.base import Example
from lmray.data.chat.contents import IMAGE_MARK
from lmray.data.chat.template import REASONING, TOOL_CALLS, Messages, Tools, render
from lmray.data.chat.turn_weights import Turn
from lmray.data.reasoning import split_reasoning
from lmray.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

HINT = "use a template that supports it: `model.chat_template=chatml`"


def check_nothing_dropped(
    tokenizer: PreTrainedTokenizerBase, example: Example, renderings: Sequence[tuple[int, str]]
) -> None:
    """Raises DataError if changing part of `example` does not change its rendering. `renderings` has, for each
    assistant turn, its index and the rendered conversation through that turn."""
    last = renderings[-1][0]
    for position, text in renderings:
        if position != last and not example.messages[position].keys() & {TOOL_CALLS, REASONING}:
            continue  # covered by the rendering through the last turn
        for part, messages, tools in _iter_suspects(example, position, text, is_last=position == last):
            if render(tokenizer, messages, as_prompt=False, tools=tools, fixed_date=True) == text:
                raise DataError(f"{example.where}, turn {position + 1}", f"the chat template drops {part}", hint=HINT)


def _iter_suspects(example: Example, index: int, text: str, *, is_last: bool) -> Iterator[tuple[str, Messages, Tools]]:
    """Yields each part that is not in `text` verbatim, and the conversation with that part changed. A template may
    format a part differently, and may drop the reasoning of earlier turns."""
    messages = example.messages[: index + 1]
    assistant = example.messages[index]
    tools = example.tools
    for call in assistant.get(TOOL_CALLS, ()):
        name = call["function"]["name"]
        if name not in text:
            yield f"the call of `{name}`", _replace_turn(messages, index, _drop_key(assistant, TOOL_CALLS)), tools
    if (assistant.get(REASONING) or "").strip() not in text:
        yield f"`{REASONING}`", _replace_turn(messages, index, _drop_key(assistant, REASONING)), tools
    reasoning, final = split_reasoning(assistant["content"] or "")
    if reasoning not in text:
        content = assistant["content"].replace(reasoning, "")
        yield "the reasoning", _replace_turn(messages, index, {**assistant, "content": content}), tools
    if final.strip() not in text:
        yield "the completion", _replace_turn(messages, index, {**assistant, "content": f"{final} and more"}), tools
    if not is_last:
        return
    for tool in tools or ():
        if tool["function"]["name"] not in text:
            yield f"the tool `{tool['function']['name']}`", messages, None
            break
    for position, turn in enumerate(messages):
        if turn["role"] != "assistant" and any(part.strip() not in text for part in turn["content"].split(IMAGE_MARK)):
            changed = _replace_turn(messages, position, {**turn, "content": f"{turn['content']} and more"})
            yield f"turn {position + 1} (`{turn['role']}`)", changed, tools


def _replace_turn(messages: Sequence[Turn], position: int, turn: Turn) -> Messages:
    return [*messages[:position], turn, *messages[position + 1 :]]


def _drop_key(turn: Turn, key: str) -> Turn:
    return {name: value for name, value in turn.items() if name != key}
