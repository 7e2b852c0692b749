"""Whether an adapter learned to be asked otherwise than its base."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from lmray.models.loading.load import load_tokenizer

FILE = "chat_template.jinja"
_TALKS = (
    [{"role": "user", "content": "one"}],
    [{"role": "user", "content": "one"}, {"role": "assistant", "content": "two"}, {"role": "user", "content": "three"}],
    [{"role": "system", "content": "zero"}, {"role": "user", "content": "one"}],
)


def learned_template(adapter: Path, base: Path) -> str | None:
    """The chat template in folder `adapter`, where it writes conversations otherwise than that of the model in folder
    `base`: trainers change its text and not its meaning. None where there is none, or the same."""
    own: Any = load_tokenizer(base, chat=False)
    if (adapter / "tokenizer_config.json").is_file():
        tokenizer: Any = load_tokenizer(adapter, chat=False)
        text = tokenizer.chat_template
    else:
        tokenizer = own
        text = (adapter / FILE).read_text(encoding="utf-8") if (adapter / FILE).is_file() else None
    if isinstance(text, dict):  # several, by name
        text = text.get("default")
    if not text or text == own.chat_template or _written(tokenizer, text) == _written(own, own.chat_template):
        return None
    return text


def _written(tokenizer: Any, template: Any) -> list[str | None]:
    """A few conversations as `template` writes them; None for what it refuses."""

    def one(talk: list[dict[str, str]]) -> str | None:
        try:
            return tokenizer.apply_chat_template(
                talk, chat_template=template, tokenize=False, add_generation_prompt=True
            )
        except Exception:  # a template is a program, and many take no system message
            return None

    return [one(talk) for talk in _TALKS]
