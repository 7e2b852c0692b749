"""The chat template interface: Jinja source for `transformers`, and the special tokens that it uses."""

from __future__ import annotations

from typing import ClassVar

from lmray.config import ComponentConfig


class ChatTemplate(ComponentConfig):
    """Base class of `lmray/models/templates/*.py`. They omit BOS, which is prepended if the tokenizer adds it."""

    text: ClassVar[str]
    """Jinja source, given `messages`, `tools`, `add_generation_prompt` and `eos_token`."""
    tokens: ClassVar[tuple[str, ...]] = ()
    """Its special tokens; those that a tokenizer lacks are added."""
    stop: ClassVar[str | None] = None
    """The end-of-turn token, one of `tokens`. None: the tokenizer's EOS."""
