"""The Stanford Alpaca prompt, for base models: a preamble, `### Instruction:` and `### Response:`."""

from __future__ import annotations

from typing import ClassVar

from lmray.models.templates.base import ChatTemplate

INPUT_SEPARATOR = "\n\n### Input:\n"
"""Separates an instruction from its input in a user message."""


class Alpaca(ChatTemplate):
    """`### Instruction:`, the text, `### Response:`, after Alpaca's preamble or a system message. No tool calling."""

    text: ClassVar[str] = (
        "{% if messages[0]['role'] != 'system' %}"
        "{{ 'Below is an instruction that describes a task' }}"
        f"{{% if {INPUT_SEPARATOR!r} in messages[0]['content'] %}}"
        "{{ ', paired with an input that provides further context' }}"
        "{% endif %}"
        "{{ '. Write a response that appropriately completes the request.' }}"
        "{% endif %}"
        "{% for message in messages %}"
        "{% if message['role'] == 'system' %}{{ message['content'] }}"
        "{% elif message['role'] == 'user' %}{{ '\n\n### Instruction:\n' + message['content'] }}"
        "{% elif message['role'] == 'assistant' %}{{ '\n\n### Response:\n' + message['content'] + eos_token }}"
        "{% endif %}"
        "{% endfor %}"
        "{% if add_generation_prompt %}{{ '\n\n### Response:\n' }}{% endif %}"
    )
