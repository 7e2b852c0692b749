"""Plain text: messages concatenated without role markers, each assistant message ended by EOS."""

from __future__ import annotations

from typing import ClassVar

from lmray.models.templates.base import ChatTemplate


class Plain(ChatTemplate):
    """Prompt, completion and EOS without separators; a system message comes first, as its own paragraph."""

    text: ClassVar[str] = (
        "{% for message in messages %}"
        "{{ message['content'] }}"
        "{% if message['role'] == 'assistant' %}{{ eos_token }}"
        "{% elif message['role'] == 'system' %}{{ '\n\n' }}{% endif %}"
        "{% endfor %}"
    )
