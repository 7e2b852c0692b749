"""The end of an assistant turn in a chat template that has no end-of-turn token.

GLM's templates write nothing after a turn. The model ends it with the token that opens the next one: `<|user|>`, or
`<|observation|>` after a tool call. Its generation config lists both as EOS.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from lmray.data.chat.template import Messages, Tools, render

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_WORD = "wordanswered"
_QUESTION = {"role": "user", "content": "wordasked"}
_ANSWER = {"role": "assistant", "content": _WORD}
_CALL_ID = "a1b2c3d4e"
_CALL = {"id": _CALL_ID, "type": "function", "function": {"name": "look", "arguments": {"key": _WORD}}}
_CALLING = {"role": "assistant", "content": "", "tool_calls": [_CALL]}
_RESULT = {"role": "tool", "content": "wordfound", "name": "look", "tool_call_id": _CALL_ID}
_PARAMETERS = {"type": "object", "properties": {"key": {"type": "string", "description": "A key."}}}
_TOOL = {"type": "function", "function": {"name": "look", "description": "Looks.", "parameters": _PARAMETERS}}


def find_next_role_ending(tokenizer: PreTrainedTokenizerBase, stops: Collection[str], calls_tools: bool) -> str:
    """The one of `stops` that opens the turn after an assistant's, with any white space before it; empty if none does.
    That turn is a tool's result if the assistant `calls_tools`, and otherwise the user's."""
    if calls_tools:
        following = _render_last_turn(tokenizer, [_QUESTION, _CALLING, _RESULT], [_TOOL])
    else:
        following = _render_last_turn(tokenizer, [_QUESTION, _ANSWER, _QUESTION], None)

    space = following[: len(following) - len(following.lstrip())]
    return max((space + stop for stop in stops if following.startswith(space + stop)), key=len, default="")


def _render_last_turn(tokenizer: PreTrainedTokenizerBase, messages: Messages, tools: Tools) -> str:
    """The text that the last of `messages` adds after the assistant's turn; empty if that cannot be told."""
    try:
        without = render(tokenizer, messages[:-1], as_prompt=False, tools=tools)
        whole = render(tokenizer, messages, as_prompt=False, tools=tools)
    except Exception:  # a template can raise anything
        return ""

    # Only the ends are compared, since a template may rewrite the start of a turn once another one follows it.
    _, word, end = without.rpartition(_WORD)
    rest = whole.rpartition(_WORD)[2]
    return rest[len(end) :] if word and rest.startswith(end) else ""
