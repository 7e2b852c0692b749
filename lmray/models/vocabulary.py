"""An imported adapter's changes to its base model's vocabulary: added tokens, EOS and embedding size."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.config import Config

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

FLAGS = ("special", "lstrip", "rstrip", "normalized", "single_word")


class Token(Config):
    """An entry of `added_tokens` in `tokenizer.json`."""

    id: Annotated[int, Field(ge=0)]
    """The id that the token must get."""
    content: str
    """The token's text."""
    special: bool = False
    """Whether it is a special token, which decoding can skip."""
    lstrip: bool = False
    """Whether the token absorbs the whitespace to its left."""
    rstrip: bool = False
    """Whether the token absorbs the whitespace to its right."""
    normalized: bool = False
    """Whether it is matched in the normalized text instead of the original."""
    single_word: bool = False
    """Whether it matches only as a whole word."""


class Vocabulary(Config):
    """Changes to the base model's vocabulary."""

    added_tokens: tuple[Token, ...] = ()
    """Tokens that the base model's tokenizer lacks, by ascending id."""
    eos_token: str | None = None
    """An EOS token in addition to the base model's."""
    vocab_size: Annotated[int, Field(ge=1)] | None = None
    """Number of rows that the input and output embeddings were resized to."""

    def apply(self, tokenizer: PreTrainedTokenizerBase) -> list[str]:
        """Modifies `tokenizer`; returns the tokens that are missing or got another id."""
        from tokenizers import AddedToken

        tokens = self.added_tokens
        for token in tokens:
            tokenizer.add_tokens([AddedToken(token.content, **{name: getattr(token, name) for name in FLAGS})])
        ids = tokenizer.get_vocab()
        if self.eos_token in ids:
            tokenizer.eos_token = self.eos_token
        wrong = [token.content for token in tokens if ids.get(token.content) != token.id]
        return wrong + [token for token in (self.eos_token,) if token is not None and token not in ids]


def compare_vocabularies(
    tokenizer: PreTrainedTokenizerBase, base: PreTrainedTokenizerBase, *, stop_token_ids: tuple[int, ...], rows: int
) -> Vocabulary:
    """The additions of `tokenizer` over `base`, among ids below `rows`. `stop_token_ids`: the base model's."""
    known = base.get_vocab()
    added = tuple(
        Token(id=id, content=token.content, **{name: getattr(token, name) for name in FLAGS})
        for id, token in sorted(tokenizer.added_tokens_decoder.items())
        if token.content not in known and id < rows
    )
    eos = tokenizer.eos_token_id
    is_new = eos is not None and eos < rows and eos not in (base.eos_token_id, *stop_token_ids)
    return Vocabulary(added_tokens=added, eos_token=str(tokenizer.eos_token) if is_new else None)
