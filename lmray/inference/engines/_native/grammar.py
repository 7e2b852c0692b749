"""Structured output (guided decoding): masks the tokens that would break a grammar, using `llguidance` (the extra
`lmray[guided]`). V is the width of the model's logits. Imports no torch: the gateway checks grammars too."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import numpy as np
from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from lmray.errors import DataError

if TYPE_CHECKING:
    from llguidance import LLMatcher

FLEXIBLE_SPACE = {"whitespace_flexible": True, "whitespace_pattern": r"[ \n\t]{0,20}"}
"""Allows indentation, but not endless whitespace."""


def json_grammar(schema: Mapping[str, Any]) -> str:
    """The `llguidance` grammar of JSON that matches `schema`."""
    with_options = {**schema, "x-guidance": FLEXIBLE_SPACE}
    return json.dumps({"grammars": [{"name": "json_schema", "json_schema": with_options}]}, ensure_ascii=False)


def find_grammar_error(grammar: str) -> str | None:
    """Why `grammar` cannot be enforced, or None. Lenient schemas are enforced best-effort. Slow for large grammars."""
    from llguidance import LLMatcher  # type: ignore[import-not-found]

    failed, messages = LLMatcher.validate_grammar_with_warnings(grammar)
    return messages[0].splitlines()[0][:300] if failed else None


class GrammarBackend:
    """The tokenizer as `llguidance` sees it; creates one matcher per request."""

    def __init__(self, tokenizer: PreTrainedTokenizerFast, vocab_size: int, stop_token_ids: Sequence[int]):
        """Takes about a second for a vocabulary of 50,000. A completion may end with any of `stop_token_ids`."""
        from llguidance.hf import from_tokenizer  # type: ignore[import-not-found]

        self._vocab_size = vocab_size
        self._tokens = from_tokenizer(tokenizer, n_vocab=vocab_size, eos_token=list(stop_token_ids))

    @classmethod
    def create(
        cls, tokenizer: PreTrainedTokenizerBase | None, vocab_size: int, stop_token_ids: Sequence[int]
    ) -> GrammarBackend | None:
        """The backend for `tokenizer`; None if guided decoding is unavailable: there is no fast tokenizer or no stop
        token, or the extra is missing."""
        if isinstance(tokenizer, PreTrainedTokenizerFast) and stop_token_ids and find_spec("llguidance"):
            return cls(tokenizer, vocab_size, stop_token_ids)
        return None

    def make_matcher(self, grammar: str) -> GrammarMatcher:
        """A matcher for one completion. An invalid grammar is reported with the first mask."""
        from llguidance import LLMatcher  # type: ignore[import-not-found]

        return GrammarMatcher(LLMatcher(self._tokens, grammar, log_level=0), self._vocab_size)


class GrammarMatcher:
    """The state of one completion in its grammar."""

    def __init__(self, matcher: LLMatcher, vocab_size: int):
        self._matcher = matcher
        self._vocab_size = vocab_size

    def compute_mask(self) -> np.ndarray:
        """Mask [V] of the tokens that may come next; at the end of the grammar, the stop tokens. Raises DataError if
        the grammar is invalid or too large."""
        bits = np.frombuffer(self._matcher.compute_bitmask(), np.uint8)
        if self._matcher.is_error():
            first = (self._matcher.get_error().splitlines() or ["unknown"])[0]
            raise DataError("grammar", f"cannot be enforced: {first[:200]}", hint="use a simpler schema")
        return np.unpackbits(bits, count=self._vocab_size, bitorder="little").astype(np.bool_)

    def accept_token(self, token_id: int) -> None:
        """Advance past `token_id`, which must be allowed."""
        self._matcher.consume_token(token_id)
