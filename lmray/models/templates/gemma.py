"""Gemma: turns of `user` and `model` between `<start_of_turn>` and `<end_of_turn>`; there is no system turn."""

from __future__ import annotations

from typing import ClassVar

from lmray.models.templates.base import ChatTemplate


class Gemma(ChatTemplate):
    """`<start_of_turn>user`, the text, `<end_of_turn>`; a system message opens the first turn. No tool calling."""

    text: ClassVar[str] = (
        "{% set has_system = messages[0]['role'] == 'system' %}"
        "{% for message in messages %}"
        "{% if not (loop.first and has_system) %}"
        "{{ '<start_of_turn>' + ('model' if message['role'] == 'assistant' else message['role']) + '\n' }}"
        "{{ (messages[0]['content'] | trim) + '\n\n' if has_system and loop.index0 == 1 else '' }}"
        "{{ (message['content'] | trim) + '<end_of_turn>\n' }}"
        "{% endif %}"
        "{% endfor %}"
        "{% if add_generation_prompt %}{{ '<start_of_turn>model\n' }}{% endif %}"
    )
    tokens: ClassVar[tuple[str, ...]] = ("<start_of_turn>", "<end_of_turn>")
    stop: ClassVar[str | None] = "<end_of_turn>"
