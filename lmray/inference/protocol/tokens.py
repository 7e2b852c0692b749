"""The tokens of a prompt, token bytes, and log-probabilities in OpenAI's formats."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from transformers import PreTrainedTokenizerBase, TokenizersBackend

from lmray.data.chat.control_tokens import is_escaped
from lmray.data.tokenization.spans import encode
from lmray.inference.engines.base import TokenLogprob
from lmray.models.transformers_internals import bytes_to_unicode

_MIN_LOGPROB = -9999.0
"""OpenAI's stand-in for minus infinity, which JSON lacks."""
_BYTES = {character: byte for byte, character in bytes_to_unicode().items()}
"""Byte-level vocabularies represent every byte as one printable character."""
_ONE_BYTE = re.compile(r"<0x([0-9A-F]{2})>")
"""A SentencePiece byte-fallback token."""


@dataclass(frozen=True)
class TokenInfo:
    """A token with its position in the text and its log-probability."""

    token_id: int
    offset: int
    """The token's position in the text, in characters."""
    logprob: TokenLogprob | None
    """The token's log-probability; None for the first token of a prompt."""


def encode_prompt(tokenizer: PreTrainedTokenizerBase, text: str) -> tuple[int, ...]:
    """The ids of `lmray.data.tokenization.spans.encode`. Where it can, it skips the offsets, masks and conversions of
    transformers."""
    if not isinstance(tokenizer, TokenizersBackend) or _overrides_encode(type(tokenizer)) or is_escaped(text):
        return tuple(encode(tokenizer, text))

    # The backend keeps the settings of the tokenizer's last call, and `encode` resets them.
    backend = tokenizer.backend_tokenizer
    splits_special_tokens = getattr(tokenizer, "split_special_tokens", False)
    if backend.truncation or backend.padding or backend.encode_special_tokens != splits_special_tokens:
        return tuple(encode(tokenizer, text))
    [encoding] = backend.encode_batch_fast([text], add_special_tokens=False)
    return tuple(encoding.ids)


def _overrides_encode(cls: type[TokenizersBackend]) -> bool:
    names = ("__call__", "_encode_plus", "_batch_encode_plus")
    return any(getattr(cls, name, None) is not getattr(TokenizersBackend, name, None) for name in names)


@lru_cache(maxsize=2**18)  # top log-probabilities repeat the same few thousand tokens
def token_bytes(tokenizer: PreTrainedTokenizerBase, token_id: int) -> bytes:
    """The bytes of one token, which may be partial characters; empty for an id without a token."""
    piece = tokenizer.convert_ids_to_tokens(token_id)
    if not isinstance(piece, str):
        return b""
    text = str(tokenizer.decode([token_id], skip_special_tokens=False, clean_up_tokenization_spaces=False))
    if all(character in _BYTES for character in piece):
        raw = bytes(_BYTES[character] for character in piece)
        if raw.decode(errors="replace") == text:  # confirms a byte-level vocabulary
            return raw
    if (byte := _ONE_BYTE.fullmatch(piece)) is not None:
        return bytes.fromhex(byte[1])
    space = " " if piece.startswith("\u2581") and not text.startswith(" ") else ""  # decoders strip a leading space
    return (space + text).encode()


def chat_logprobs(tokenizer: PreTrainedTokenizerBase, tokens: Iterable[TokenInfo]) -> dict[str, Any]:
    """The `logprobs` object of a chat completion."""

    def entry(token_id: int, logprob: float) -> dict[str, Any]:
        raw = token_bytes(tokenizer, token_id)
        return {"token": raw.decode(errors="replace"), "logprob": max(logprob, _MIN_LOGPROB), "bytes": list(raw)}

    logprobs = [token.logprob for token in tokens if token.logprob is not None]
    content = [
        {**entry(token.token_id, token.logprob), "top_logprobs": [entry(*other) for other in token.top]}
        for token in logprobs
    ]
    return {"content": content, "refusal": None}


def text_logprobs(tokenizer: PreTrainedTokenizerBase, tokens: Sequence[TokenInfo]) -> dict[str, Any]:
    """The `logprobs` object of a text completion: four lists with one entry per token. Of top tokens with the same
    text, the most likely one is reported."""
    tops: list[dict[str, float] | None] = []
    for token in tokens:
        if token.logprob is None:
            tops.append(None)
            continue
        top: dict[str, float] = {}
        for token_id, logprob in (*token.logprob.top, (token.token_id, token.logprob.logprob)):
            top.setdefault(_token_text(tokenizer, token_id), max(logprob, _MIN_LOGPROB))
        tops.append(top)
    return {
        "tokens": [_token_text(tokenizer, token.token_id) for token in tokens],
        "token_logprobs": [max(token.logprob.logprob, _MIN_LOGPROB) if token.logprob else None for token in tokens],
        "top_logprobs": tops,
        "text_offset": [token.offset for token in tokens],
    }


def prompt_logprobs(
    tokenizer: PreTrainedTokenizerBase, logprobs: Iterable[TokenLogprob | None]
) -> list[dict[str, Any] | None]:
    """Prompt log-probabilities by token id, in vLLM's format."""

    def entries(token: TokenLogprob) -> dict[str, Any]:
        values = {**dict(token.top), token.token_id: token.logprob}
        return {
            str(token_id): {"logprob": max(logprob, _MIN_LOGPROB), "decoded_token": _token_text(tokenizer, token_id)}
            for token_id, logprob in values.items()
        }

    return [None if token is None else entries(token) for token in logprobs]


def _token_text(tokenizer: PreTrainedTokenizerBase, token_id: int) -> str:
    """A token as text; a partial character as `bytes:` and its escaped bytes, as OpenAI does."""
    raw = token_bytes(tokenizer, token_id)
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return "bytes:" + "".join(f"\\x{byte:02x}" for byte in raw)
