"""ChatML: every turn between `<|im_start|>ROLE` and `<|im_end|>`, OpenAI's format that most open models use."""

from __future__ import annotations

from typing import ClassVar

from lmray.models.templates.base import ChatTemplate


class Chatml(ChatTemplate):
    """`<|im_start|>user`, a line break, the text, `<|im_end|>`; no tool calling."""

    text: ClassVar[str] = (
        "{% for message in messages %}"
        "{{ '<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>\n' }}"
        "{% endfor %}"
        "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
    )
    tokens: ClassVar[tuple[str, ...]] = ("<|im_start|>", "<|im_end|>")
    stop: ClassVar[str | None] = "<|im_end|>"
