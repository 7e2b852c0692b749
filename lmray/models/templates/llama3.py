"""Llama 3: the role between `<|start_header_id|>` and `<|end_header_id|>`, the turn ended by `<|eot_id|>`."""

from __future__ import annotations

from typing import ClassVar

from lmray.models.templates.base import ChatTemplate


class Llama3(ChatTemplate):
    """`<|start_header_id|>user<|end_header_id|>`, an empty line, the text, `<|eot_id|>`; no tool calling."""

    text: ClassVar[str] = (
        "{% for message in messages %}"
        "{{ '<|start_header_id|>' + message['role'] + '<|end_header_id|>\n\n' }}"
        "{{ (message['content'] | trim) + '<|eot_id|>' }}"
        "{% endfor %}"
        "{% if add_generation_prompt %}{{ '<|start_header_id|>assistant<|end_header_id|>\n\n' }}{% endif %}"
    )
    tokens: ClassVar[tuple[str, ...]] = ("<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>")
    stop: ClassVar[str | None] = "<|eot_id|>"
