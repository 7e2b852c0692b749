"""Assistant turns of reasoning templates, as the model generates them.

Many such templates render a finished turn otherwise than it was generated: they cut its reasoning, or their generation
prompt opens a block that the finished turn lacks. Training needs the generation prompt followed by what the model is
to write.
"""

from __future__ import annotations

from typing import Any

from lmray.data.chat.turns import THOUGHTS
from lmray.data.reasoning import MARKERS, Markers, find_open_block, split_reasoning
from lmray.errors import DataError

_OPENING_CHARS = 64
"""So far from its end a generation prompt may begin its reasoning block."""


def restore_reasoning(template: str, prompt: str, rendered: str, message: dict[str, Any], where: str) -> str:
    """The conversation through the assistant's `message`, beginning with `prompt`; `rendered` is the template's own
    version, which is returned where it is right or cannot be mended. Raises DataError for reasoning that the generation
    prompt leaves no room for."""
    markers = next((one for one in MARKERS if one.close in template or one.open in template), None)
    if markers is None:
        return rendered
    reasoning = (message.get(THOUGHTS[0]) or "").strip() or split_reasoning(message["content"])[0]
    is_open = find_open_block(prompt) is not None
    if rendered.startswith(prompt):
        turn = rendered[len(prompt) :]
        if reasoning in turn and (not is_open or markers.close in turn):
            return rendered
    elif (turn := _find_turn(prompt, rendered, markers)) is None:
        return rendered
    answer = split_reasoning(turn)[1] if markers.close in turn else turn.lstrip("\n")
    if is_open:
        return prompt + markers.finish(reasoning) + answer
    if not reasoning:
        return prompt + answer
    if not prompt.rstrip().endswith(markers.close):
        return prompt + markers.open + markers.lead + markers.finish(reasoning) + answer
    switch = next((name for name in ("enable_thinking", "thinking") if f" {name} " in template), None)
    hint = f"set `model.chat_template_kwargs.{switch}=true`" if switch else "set `model.chat_template=chatml`"
    raise DataError(where, "has reasoning, and the chat template asks for an answer without any", hint=hint)


def _find_turn(prompt: str, rendered: str, markers: Markers) -> str | None:
    """The assistant's turn in `rendered`, where that differs from `prompt` only from the reasoning block on."""
    tail = max(0, len(prompt) - _OPENING_CHARS)
    start = prompt.rfind(markers.open, tail)
    start = start if start >= 0 else prompt.rfind(markers.close, tail)
    if start < 0 or prompt[start:].removeprefix(markers.open).removeprefix(markers.lead).strip() not in (
        "",
        markers.close,
    ):
        return None
    shared = next((one for one in (prompt[:start], prompt[:start].rstrip()) if rendered.startswith(one)), None)
    return None if shared is None else rendered[len(shared) :]
