"""Control tokens: only a chat template writes them, and outputs do not show them.

A tokenizer finds its special tokens anywhere in a text, so `<|im_end|>` in a message would end the turn. Before
rendering, such text gets MARK after its first character; a copy of the tokenizer drops MARK only after it has looked
for special tokens, and so encodes the text exactly as ordinary text.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from tokenizers import AddedToken, Regex, Tokenizer, normalizers

from lmray.data.reasoning import MARKER_TOKENS, Markers, find_open_block
from lmray.models.chat import PARSES_SPECIAL_TOKENS, TEXT_TOKENS

MARK = "\ufdd0\ufdef"
"""Two Unicode noncharacters, which are reserved for a program's internal use."""
_MARK_IN_JSON = r"\ufdd0\ufdef"
_BRACKETED = re.compile(r"<.+>|\[.+\]", re.DOTALL)
_PROBE = [{"role": role, "content": "x"} for role in ("user", "assistant", "user")]
_CACHED = "_lmray_control_tokens"


@dataclass
class ControlTokens:
    """Those of one tokenizer with one chat template."""

    template: Any
    backend: Tokenizer | None
    texts: frozenset[str]
    """What is escaped in messages."""
    hidden_ids: frozenset[int]
    """What is left out of outputs."""

    def escape_messages(self, messages: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """An assistant's own reasoning markers stay tokens."""
        return [self.escape(one, keep=MARKER_TOKENS if one["role"] == "assistant" else ()) for one in messages]

    def escape(self, value: Any, *, keep: frozenset[str] | tuple[()] = ()) -> Any:
        """`value`, a tree of JSON, with MARK in every control token of its strings."""
        if isinstance(value, str):
            if not any(start in value for start in self._starts):
                return value
            return self._pattern.sub(lambda found: found[0] if found[1] in keep else found[0] + MARK, value)
        if isinstance(value, dict):
            return {self.escape(key, keep=keep): self.escape(one, keep=keep) for key, one in value.items()}
        return [self.escape(one, keep=keep) for one in value] if isinstance(value, list | tuple) else value

    @cached_property
    def _starts(self) -> tuple[str, ...]:
        return tuple({text[0] for text in self.texts})

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        return re.compile(f"(?=({'|'.join(map(re.escape, sorted(self.texts, key=len, reverse=True)))})).", re.DOTALL)

    @cached_property
    def unescaping(self) -> Tokenizer:
        """The copy of the tokenizer that drops MARK."""
        assert self.backend is not None
        copy: Any = Tokenizer.from_str(self.backend.to_str())
        copy.no_truncation()
        copy.no_padding()
        drop = normalizers.Replace(Regex(f"{MARK}|{re.escape(_MARK_IN_JSON)}"), "")
        copy.normalizer = normalizers.Sequence([drop, *([copy.normalizer] if copy.normalizer else [])])  # type: ignore
        for one in copy.get_added_tokens_decoder().values():
            if one.normalized and one.content in self.texts:  # it would be found once MARK is dropped
                how = {name: getattr(one, name) for name in ("lstrip", "rstrip", "single_word", "special")}
                copy.add_tokens([AddedToken(one.content, normalized=False, **how)])
        return copy


def get_control_tokens(tokenizer: Any) -> ControlTokens:
    """Special tokens other than `model.add_tokens`, and added tokens with which the template delimits turns."""
    known: ControlTokens | None = tokenizer.__dict__.get(_CACHED)
    if known is None or known.template != tokenizer.chat_template:
        known = tokenizer.__dict__[_CACHED] = _find_control_tokens(tokenizer)
    return known


def _find_control_tokens(tokenizer: Any) -> ControlTokens:
    own, added = set(tokenizer.init_kwargs.get(TEXT_TOKENS) or ()), tokenizer.added_tokens_decoder
    special = {token.content: id for id, token in added.items() if token.special}
    special |= dict(zip(tokenizer.all_special_tokens, tokenizer.all_special_ids, strict=False))
    frame = ""
    with suppress(Exception):  # a template is a program of the model's own
        frame = tokenizer.apply_chat_template(_PROBE, tokenize=False, add_generation_prompt=True)
    framing = {one.content for one in added.values() if one.content in frame and _BRACKETED.fullmatch(one.content)}
    texts = set() if getattr(tokenizer, PARSES_SPECIAL_TOKENS, False) else {*special, *(framing - MARKER_TOKENS)} - own
    hidden = frozenset(id for text, id in special.items() if text not in own and text not in MARKER_TOKENS)
    backend = tokenizer.backend_tokenizer if tokenizer.is_fast else None
    return ControlTokens(tokenizer.chat_template, backend, frozenset(one for one in texts if len(one) > 1), hidden)


def is_escaped(text: str) -> bool:
    return MARK in text or _MARK_IN_JSON in text


def encode_escaped(tokenizer: Any, text: str) -> list[int]:
    """The ids of rendered text that holds MARK."""
    control = get_control_tokens(tokenizer)
    if control.backend is not None:
        return control.unescaping.encode(text, add_special_tokens=False).ids
    parts = text.replace(_MARK_IN_JSON, MARK).split(MARK)
    return [id for part in parts for id in tokenizer(part, add_special_tokens=False)["input_ids"]]


def decode_output(tokenizer: Any, ids: Sequence[int]) -> str:
    """Generated tokens as text: without control tokens, with reasoning markers and `model.add_tokens`."""
    hidden = get_control_tokens(tokenizer).hidden_ids
    shown = [id for id in ids if id not in hidden]
    return str(tokenizer.decode(shown, skip_special_tokens=False, clean_up_tokenization_spaces=False))


def find_prompt_block(tokenizer: Any, prompt_ids: Sequence[int]) -> Markers | None:
    """The reasoning block that a prompt leaves open, so that the output begins inside it."""
    return find_open_block(str(tokenizer.decode(list(prompt_ids[-32:]), skip_special_tokens=False)))
