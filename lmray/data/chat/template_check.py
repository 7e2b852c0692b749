"""Names what a chat template leaves out of a conversation, so that nothing is learned without it unnoticed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from lmray.data.base import Example
from lmray.data.chat.template import CALLED, THOUGHT, Messages, Tools, render
from lmray.data.chat.turn_weights import Turn
from lmray.data.reasoning import split_reasoning
from lmray.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

HINT = "take a template that has a place for it: `model.chat_template=chatml`"


def check_seen(tokenizer: PreTrainedTokenizerBase, example: Example, answers: Sequence[tuple[int, str]]) -> None:
    """`answers`: the place of each assistant turn that was asked for, and the conversation through it as the template
    has it. Raises DataError where another conversation would look the same."""
    last = answers[-1][0]
    for place, text in answers:
        if place != last and not example.messages[place].keys() & {CALLED, THOUGHT}:
            continue  # it is in the rendering through the last turn, too
        for what, messages, tools in _doubts(example, place, text, is_last=place == last):
            if render(tokenizer, messages, ask=False, tools=tools, fixed_date=True) == text:
                raise DataError(f"{example.where}, turn {place + 1}", f"the chat template leaves out {what}", hint=HINT)


def _doubts(example: Example, place: int, text: str, *, is_last: bool) -> Iterator[tuple[str, Messages, Tools]]:
    """What does not stand in `text` word for word, and the conversation without it. A template may write it in another
    way, and may leave out what was thought earlier."""
    messages, answer = example.messages[: place + 1], example.messages[place]
    for call in answer.get(CALLED, ()):
        name = call["function"]["name"]
        if name not in text:
            yield f"the call of `{name}`", _with(messages, place, _without(answer, CALLED)), example.tools
    if (answer.get(THOUGHT) or "").strip() not in text:
        yield f"`{THOUGHT}`", _with(messages, place, _without(answer, THOUGHT)), example.tools
    reasoning, final = split_reasoning(answer["content"] or "")
    if reasoning not in text:
        yield (
            "the reasoning",
            _with(messages, place, {**answer, "content": answer["content"].replace(reasoning, "")}),
            example.tools,
        )
    if final.strip() not in text:
        yield "the answer's text", _with(messages, place, {**answer, "content": f"{final} and more"}), example.tools
    if not is_last:
        return
    for tool in example.tools or ():
        if tool["function"]["name"] not in text:
            yield f"the tool `{tool['function']['name']}`", messages, None
            break
    for index, one in enumerate(messages):
        if one["role"] != "assistant" and one["content"].strip() not in text:
            changed = _with(messages, index, {**one, "content": f"{one['content']} and more"})
            yield f"turn {index + 1} (`{one['role']}`)", changed, example.tools


def _with(messages: Sequence[Turn], place: int, turn: Turn) -> Messages:
    return [*messages[:place], turn, *messages[place + 1 :]]


def _without(turn: Turn, key: str) -> Turn:
    return {name: value for name, value in turn.items() if name != key}
