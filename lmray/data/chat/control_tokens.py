"""Control tokens: only the chat template may write them, and they are hidden in outputs.

A tokenizer matches special tokens anywhere, so `<|im_end|>` in a message would end the turn. Before rendering, such
text gets ESCAPE_MARK after its first character. A copy of the tokenizer removes the mark only after it has matched
special tokens, and therefore encodes the text exactly like ordinary text.
"""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from tokenizers import AddedToken, Regex, Tokenizer, normalizers

from lmray.data.chat.content_format import make_format_options
from lmray.data.reasoning import MARKER_TOKENS, ReasoningMarkers, find_open_block, find_output_markers
from lmray.models.chat import PARSES_SPECIAL_TOKENS, TEXT_TOKENS

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

ESCAPE_MARK = "\ufdd0\ufdef"
"""Two Unicode noncharacters, which are reserved for a program's internal use."""
_MARK_IN_JSON = r"\ufdd0\ufdef"
_BRACKETED = re.compile(r"<.+>|\[.+\]", re.DOTALL)
_PROBE = [{"role": role, "content": "x"} for role in ("user", "assistant", "user")]
_CACHE_ATTRIBUTE = "_lmray_control_tokens"


@dataclass
class ControlTokens:
    """The control tokens of one tokenizer with one chat template."""

    template: str | dict[str, str] | None
    backend: Tokenizer | None
    texts: frozenset[str]
    """Tokens that are escaped in messages."""
    hidden_ids: frozenset[int]
    """Tokens that are removed from outputs."""

    def escape_messages(self, messages: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Escapes `messages`, except for the reasoning markers in assistant turns."""
        return [self.escape(turn, keep=MARKER_TOKENS if turn["role"] == "assistant" else ()) for turn in messages]

    def escape(self, value: object, *, keep: frozenset[str] | tuple[()] = ()) -> Any:
        """Inserts ESCAPE_MARK into every control token in the strings of the JSON tree `value`."""
        if isinstance(value, str):
            if not any(start in value for start in self._starts):
                return value
            return self._pattern.sub(lambda match: match[0] if match[1] in keep else match[0] + ESCAPE_MARK, value)
        if isinstance(value, dict):
            return {self.escape(key, keep=keep): self.escape(item, keep=keep) for key, item in value.items()}
        return [self.escape(item, keep=keep) for item in value] if isinstance(value, list | tuple) else value

    @cached_property
    def _starts(self) -> tuple[str, ...]:
        return tuple({text[0] for text in self.texts})

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        return re.compile(f"(?=({'|'.join(map(re.escape, sorted(self.texts, key=len, reverse=True)))})).", re.DOTALL)

    @cached_property
    def unescaping_tokenizer(self) -> Tokenizer:
        """A copy of the tokenizer that removes ESCAPE_MARK."""
        assert self.backend is not None
        copy: Any = Tokenizer.from_str(self.backend.to_str())
        copy.no_truncation()
        copy.no_padding()
        drop = normalizers.Replace(Regex(f"{ESCAPE_MARK}|{re.escape(_MARK_IN_JSON)}"), "")
        copy.normalizer = normalizers.Sequence([drop, *([copy.normalizer] if copy.normalizer else [])])  # type: ignore
        for token in copy.get_added_tokens_decoder().values():
            if token.normalized and token.content in self.texts:  # it would match once the mark is removed
                flags = {name: getattr(token, name) for name in ("lstrip", "rstrip", "single_word", "special")}
                copy.add_tokens([AddedToken(token.content, normalized=False, **flags)])
        return copy


def get_control_tokens(tokenizer: PreTrainedTokenizerBase) -> ControlTokens:
    """Special tokens other than `model.add_tokens`, and added tokens with which the template delimits turns."""
    control: ControlTokens | None = tokenizer.__dict__.get(_CACHE_ATTRIBUTE)
    if control is None or control.template != tokenizer.chat_template:
        control = tokenizer.__dict__[_CACHE_ATTRIBUTE] = _find_control_tokens(tokenizer)
    return control


def _find_control_tokens(tokenizer: PreTrainedTokenizerBase) -> ControlTokens:
    text_tokens = set(tokenizer.init_kwargs.get(TEXT_TOKENS) or ())
    added = tokenizer.added_tokens_decoder
    special = {token.content: id for id, token in added.items() if token.special}
    special |= dict(zip(tokenizer.all_special_tokens, tokenizer.all_special_ids, strict=False))
    rendered = ""
    options = make_format_options(tokenizer)
    with suppress(Exception):  # a template can raise anything
        rendered = tokenizer.apply_chat_template(_PROBE, tokenize=False, add_generation_prompt=True, **options)
    bracketed = {token.content for token in added.values() if _BRACKETED.fullmatch(token.content)}
    delimiters = {text for text in bracketed if text in rendered} - MARKER_TOKENS
    texts = set() if getattr(tokenizer, PARSES_SPECIAL_TOKENS, False) else {*special, *delimiters} - text_tokens
    visible = text_tokens | find_output_markers(special)
    hidden = frozenset(id for text, id in special.items() if text not in visible)
    backend = tokenizer.backend_tokenizer if tokenizer.is_fast else None
    return ControlTokens(tokenizer.chat_template, backend, frozenset(text for text in texts if len(text) > 1), hidden)


def is_escaped(text: str) -> bool:
    return ESCAPE_MARK in text or _MARK_IN_JSON in text


def encode_escaped(tokenizer: PreTrainedTokenizerBase, text: str) -> list[int]:
    control = get_control_tokens(tokenizer)
    if control.backend is not None:
        return control.unescaping_tokenizer.encode(text, add_special_tokens=False).ids
    parts = text.replace(_MARK_IN_JSON, ESCAPE_MARK).split(ESCAPE_MARK)
    return [id for part in parts for id in tokenizer(part, add_special_tokens=False)["input_ids"]]


def decode_visible(tokenizer: PreTrainedTokenizerBase, ids: Sequence[int], *, keep: Container[object] = ()) -> str:
    """Decodes generated tokens. Control tokens are dropped, except the ids in `keep`; reasoning markers and
    `model.add_tokens` remain."""
    hidden = get_control_tokens(tokenizer).hidden_ids
    visible = [id for id in ids if id not in hidden or id in keep]
    return str(tokenizer.decode(visible, skip_special_tokens=False, clean_up_tokenization_spaces=False))


def find_prompt_block(tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int]) -> ReasoningMarkers | None:
    """The reasoning block that a prompt leaves open, so that the output begins inside it."""
    return find_open_block(str(tokenizer.decode(list(prompt_ids[-32:]), skip_special_tokens=False)))
