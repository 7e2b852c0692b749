"""How a model is talked to, where that is not what lies in its folder: a chat template, and special tokens of its own.

What an artifact says of its base holds both, so that it is asked as it learned.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from lmray.components import TEMPLATES
from lmray.config.paths import found
from lmray.errors import ArtifactError, did_you_mean
from lmray.models.templates.base import ChatTemplate
from lmray.models.vocabulary import Vocabulary

RECORDED = ("chat_template", "add_tokens", "chat_template_kwargs", "vocabulary")
"""What of a base model says it, in plans and artifacts."""
FACTS = "lmray_chat.json"
"""In a model folder that was made for a `Chat`."""
TEXT_TOKENS = "lmray_text_tokens"
"""In a tokenizer's config: the special tokens that count as text in messages and outputs."""
PARSES_SPECIAL_TOKENS = "lmray_parses_special_tokens"
"""An attribute of a loaded tokenizer, never saved with it: special tokens in messages are encoded as such."""


@dataclass(frozen=True)
class Chat:
    """Empty fields: as the model's folder says."""

    template: str | None = None
    """The name of a template, or its text in Jinja."""
    tokens: tuple[str, ...] = ()
    """Special tokens whose rows in embedding and head are trained."""
    kwargs: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """Default values of the template's variables."""
    vocabulary: Vocabulary | None = None
    split_special_tokens: bool = field(default=True, compare=False)
    """A setting of the job at hand, which artifacts do not hand on."""

    def __bool__(self) -> bool:
        return bool(self.record() or not self.split_special_tokens)

    def __str__(self) -> str:
        """As a job writes it."""
        shown = None if self.template is None else self.template if is_named(self.template) else "FILE.jinja"
        fields = {"chat_template": shown, "add_tokens": f"[{', '.join(map(repr, self.tokens))}]" if self.tokens else ""}
        fields |= {
            name: json.dumps(one, ensure_ascii=False) for name, one in self.record().items() if name not in fields
        }
        return ", ".join(f"{name}: {value}" for name, value in fields.items() if value)

    @property
    def member(self) -> ChatTemplate | None:
        """The template that it names, if it names one."""
        return TEMPLATES.load(self.template)() if self.template and is_named(self.template) else None

    def record(self) -> dict[str, Any]:
        """What `of` reads; empty where there is nothing to say."""
        vocabulary = self.vocabulary and self.vocabulary.model_dump(mode="json", exclude_defaults=True)
        values = (self.template, list(self.tokens), dict(self.kwargs), vocabulary)
        return {name: value for name, value in zip(RECORDED, values, strict=True) if value}

    @classmethod
    def of(cls, base: Mapping[str, Any]) -> Chat:
        """What `base`, an artifact's entry of its base model, says of it."""
        template, tokens, kwargs, vocabulary = (base.get(name) for name in RECORDED)
        return cls(template, tuple(tokens or ()), kwargs or {}, Vocabulary(**vocabulary) if vocabulary else None)


AS_IT_IS = Chat()
"""As the model's folder says."""


def is_named(template: str) -> bool:
    return template in TEMPLATES.names()


def read_template(value: str) -> str:
    """`value` of a job as `Chat.template` has it: a name as it is, a file as its text, so that a job needs no file
    where it runs. Raises ValueError for what is neither."""
    if is_named(value) or "{{" in value or "{%" in value:
        return value
    names = ", ".join(TEMPLATES.names())
    path = found(value)
    if path.suffix not in (".jinja", ".jinja2", ".j2"):
        hint = did_you_mean(value, TEMPLATES.names()) or "`lmray show templates` shows them"
        raise ValueError(f"`{value}` is no chat template; allowed: {names}, or a path to a `.jinja` file; hint: {hint}")
    try:
        text = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "not UTF-8"
        raise ValueError(f"chat template {path.absolute()} cannot be read: {reason}") from None
    if "{{" not in text:
        raise ValueError(f"{path.absolute()} is no chat template: it renders nothing; hint: it is text in Jinja")
    return text


def check_same_chat(adapter: str, was: Chat, now: Chat) -> None:
    """Raises ArtifactError where `adapter`, as it is called in messages, learned another template or other tokens than
    the model is asked with."""
    if was == now:
        return
    way = (
        f"set `model: {{{was}}}`" if str(was) else f"leave {' and '.join(f'`model.{one}`' for one in now.record())} out"
    )
    raise ArtifactError(
        adapter,
        f"learned to be asked with {str(was) or 'the template of its base model'}",
        allowed=str(now) or "the model's own template",
        hint=f"{way}; or take it merged, with a template of its own: `artifact:NAME` as a model, `merged: true` served",
    )
