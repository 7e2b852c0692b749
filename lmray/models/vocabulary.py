"""How an imported adapter changed its base model's vocabulary: added tokens, EOS and embedding rows."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field
from tokenizers import AddedToken

from lmray.config import Config

FLAGS = ("special", "lstrip", "rstrip", "normalized", "single_word")


class Token(Config):
    """An entry of `added_tokens` in `tokenizer.json`."""

    id: Annotated[int, Field(ge=0)]
    content: str
    special: bool = False
    lstrip: bool = False
    rstrip: bool = False
    normalized: bool = False
    single_word: bool = False


class Vocabulary(Config):
    added_tokens: tuple[Token, ...] = ()
    """Those that the base model's tokenizer lacks, by rising id."""
    eos_token: str | None = None
    """Ends an answer besides the base model's stop tokens."""
    vocab_size: Annotated[int, Field(ge=1)] | None = None
    """Rows that the embedding and the head were resized to."""

    def apply(self, tokenizer: Any) -> list[str]:
        """Changes `tokenizer`; returns the tokens that did not get their id, or are missing."""
        tokens = self.added_tokens
        for one in tokens:
            tokenizer.add_tokens([AddedToken(one.content, **{name: getattr(one, name) for name in FLAGS})])
        ids = tokenizer.get_vocab()
        if self.eos_token in ids:
            tokenizer.eos_token = self.eos_token
        wrong = [one.content for one in tokens if ids.get(one.content) != one.id]
        return wrong + [one for one in (self.eos_token,) if one is not None and one not in ids]


def compare_vocabularies(own: Any, base: Any, *, stop_token_ids: tuple[int, ...], rows: int) -> Vocabulary:
    """What the tokenizer `own` has beyond `base`, among the ids below `rows`; `stop_token_ids`: the base model's."""
    known = base.get_vocab()
    added = tuple(
        Token(id=id, content=one.content, **{name: getattr(one, name) for name in FLAGS})
        for id, one in sorted(own.added_tokens_decoder.items())
        if one.content not in known and id < rows
    )
    eos = own.eos_token_id
    is_new = eos is not None and eos < rows and eos not in (base.eos_token_id, *stop_token_ids)
    return Vocabulary(added_tokens=added, eos_token=str(own.eos_token) if is_new else None)
