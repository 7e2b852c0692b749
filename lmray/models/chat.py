"""Chat settings that override the model folder's: the chat template, its variables, added tokens, and image sizes.

An artifact records them with its base model, so that inference uses the same prompt format as training.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from lmray.component_types import TEMPLATES
from lmray.config.paths import resolve_path
from lmray.errors import ArtifactError, did_you_mean
from lmray.models.templates.base import ChatTemplate
from lmray.models.templates.chatml_eos import NAME as EOS_TEMPLATE
from lmray.models.vocabulary import Vocabulary

RECORDED_FIELDS = ("chat_template", "add_tokens", "chat_template_kwargs", "vocabulary", "vision")
"""Keys of the chat settings in the base model record of plans and artifacts."""
CHAT_METADATA_FILE = "lmray_chat.json"
"""Metadata file in a model folder that was built for `ChatSettings`."""
DECISION_FILE = "decision.json"
"""File in an adapter or a model with the question that it was trained on; see `lmray.data.question`."""
HEAD_FILE = "decision_head.json"
"""File in an embedder that decides, beside DECISION_FILE; see `lmray.models.pooling.head`."""
CALL_FILE = "call.json"
"""File in an adapter or a model that says how it is called; see `lmray.models.call`."""
CALL_FILES = (DECISION_FILE, CALL_FILE, HEAD_FILE)
"""The files that stay with a model's weights through every merge and conversion."""
TEXT_TOKENS = "lmray_text_tokens"
"""Key in a tokenizer's config: the special tokens that count as text in messages and outputs."""
PARSES_SPECIAL_TOKENS = "lmray_parses_special_tokens"
"""Attribute of a loaded tokenizer, never saved: special tokens in messages are encoded as special tokens."""


@dataclass(frozen=True)
class ChatSettings:
    """Overrides of a model's chat format. Empty fields fall back to the model folder."""

    template: str | None = None
    """A template name, or Jinja source."""
    tokens: tuple[str, ...] = ()
    """Special tokens whose input and output embeddings are trained."""
    kwargs: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """Default values of the template's variables."""
    vocabulary: Vocabulary | None = None
    split_special_tokens: bool = field(default=True, compare=False)
    """Applies to the current job only; artifacts do not record it."""
    processor_kwargs: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """Settings of the image processor."""

    def __bool__(self) -> bool:
        return bool(self.to_record() or not self.split_special_tokens)

    def __str__(self) -> str:
        """The settings in job file syntax."""
        shown = self.template
        if shown is not None and not is_template_name(shown):
            shown = "FILE.jinja"
        fields = {"chat_template": shown, "add_tokens": f"[{', '.join(map(repr, self.tokens))}]" if self.tokens else ""}
        others = {name: value for name, value in self.to_record().items() if name not in fields}
        fields |= {name: json.dumps(value, ensure_ascii=False) for name, value in others.items()}
        return ", ".join(f"{name}: {value}" for name, value in fields.items() if value)

    @property
    def named_template(self) -> ChatTemplate | None:
        """The built-in template, if `template` is a name."""
        return TEMPLATES.load(self.template)() if self.template and is_template_name(self.template) else None

    def with_eos_template(self) -> ChatSettings:
        """These settings with the template `chatml_eos`, which has no variables."""
        return replace(self, template=EOS_TEMPLATE, kwargs={})

    def to_record(self) -> dict[str, Any]:
        """The non-default settings, as `from_record` reads them."""
        vocabulary = self.vocabulary and self.vocabulary.model_dump(mode="json", exclude_defaults=True)
        vision = self.processor_kwargs and {"processor_kwargs": dict(self.processor_kwargs)}
        values = (self.template, list(self.tokens), dict(self.kwargs), vocabulary, vision)
        return {name: value for name, value in zip(RECORDED_FIELDS, values, strict=True) if value}

    @classmethod
    def from_record(cls, base: Mapping[str, Any]) -> ChatSettings:
        """The settings in `base`, an artifact's base model record."""
        template, tokens, kwargs, vocabulary, vision = (base.get(name) for name in RECORDED_FIELDS)
        vocabulary = Vocabulary(**vocabulary) if vocabulary else None
        return cls(template, tuple(tokens or ()), kwargs or {}, vocabulary, **(vision or {}))


DEFAULT_CHAT = ChatSettings()
"""No overrides: the model folder's own settings."""


def set_eos_template(section: Mapping[str, Any]) -> dict[str, Any]:
    """`ChatSettings.with_eos_template` for a copy of a job's `model` section."""
    return {**section, "chat_template": EOS_TEMPLATE, "chat_template_kwargs": {}}


def match_eos_template(section: Mapping[str, Any], trained: ChatSettings) -> dict[str, Any]:
    """A job's `model` section, with `chatml_eos` if an adapter was `trained` with that template."""
    return set_eos_template(section) if trained.template == EOS_TEMPLATE else dict(section)


def is_template_name(template: str) -> bool:
    return template in TEMPLATES.names()


def read_template(value: str) -> str:
    """A template name as it is, or a file's text, so that workers need no file. Raises ValueError otherwise."""
    if is_template_name(value) or "{{" in value or "{%" in value:
        return value
    names = ", ".join(TEMPLATES.names())
    path = resolve_path(value)
    if path.suffix not in (".jinja", ".jinja2", ".j2"):
        hint = did_you_mean(value, TEMPLATES.names()) or "`lmray show templates` lists them"
        raise ValueError(f"`{value}` is not a chat template; allowed: {names}, or a `.jinja` file; hint: {hint}")
    try:
        text = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "not UTF-8"
        raise ValueError(f"chat template {path.absolute()} cannot be read: {reason}") from None
    if "{{" not in text:
        raise ValueError(f"{path.absolute()} is not a chat template: it renders nothing; hint: write it in Jinja")
    return text


def check_same_chat(adapter: str, trained: ChatSettings, current: ChatSettings) -> None:
    """Raises ArtifactError if the adapter, called `adapter` in the message, was trained with other chat settings."""
    if trained == current:
        return
    fields = " and ".join(f"`model.{name}`" for name in current.to_record())
    fix = f"set `model: {{{trained}}}`" if str(trained) else f"remove {fields}"
    raise ArtifactError(
        adapter,
        f"was trained with {str(trained) or 'the template of its base model'}",
        allowed=str(current) or "the model's own template",
        hint=f"{fix}; or merge it, which keeps its template: `artifact:NAME` as the model, or serve `merged: true`",
    )
