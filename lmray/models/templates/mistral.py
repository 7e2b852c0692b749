"""Mistral: user messages between `[INST]` and `[/INST]`, assistant messages ended by EOS."""

from __future__ import annotations

from typing import ClassVar

from lmray.models.templates.base import ChatTemplate


class Mistral(ChatTemplate):
    """`[INST] prompt[/INST] response`; a system message opens the first prompt. No tool calling."""

    text: ClassVar[str] = (
        "{% set has_system = messages[0]['role'] == 'system' %}"
        "{% for message in messages %}"
        "{% if message['role'] == 'assistant' %}"
        "{{ ' ' + (message['content'] | trim) + eos_token }}"
        "{% elif not (loop.first and has_system) %}"
        "{{ '[INST] ' + (messages[0]['content'] + '\n\n' if has_system and loop.index0 == 1 else '') }}"
        "{{ message['content'] + '[/INST]' }}"
        "{% endif %}"
        "{% endfor %}"
    )
