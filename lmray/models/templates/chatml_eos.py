"""ChatML for base models: an assistant turn ends with the model's own EOS, which pre-training has taught it."""

from __future__ import annotations

from typing import ClassVar

from lmray.models.templates.base import ChatTemplate

NAME = "chatml_eos"


class ChatmlEos(ChatTemplate):
    """ChatML in which EOS ends the assistant's turns, so that an adapter on a base model learns to stop. It adds no
    tokens: if the tokenizer lacks `<|im_end|>`, EOS ends the other turns too."""

    text: ClassVar[str] = (
        "{% for message in messages %}"
        "{{ '<|im_start|>' + message['role'] + '\n' + message['content'] }}"
        "{{ (eos_token if message['role'] == 'assistant' else '<|im_end|>') + '\n' }}"
        "{% endfor %}"
        "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
    )
