"""Conversations and documents to token ids with an exact loss mask: supervised are the assistant's tokens and the stop
token after them, and all of a document.

Prompt and answer are encoded apart, as they are when the model is asked later, so that no token straddles the border.
Special tokens come from the template alone.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from lmray.data.base import Example
from lmray.data.caching.row_locations import Places
from lmray.data.tokenization.background import beside
from lmray.data.tokenization.encode import encode_documents
from lmray.data.tokenization.options import Rules
from lmray.data.tokenization.spans import (
    Conventions,
    Document,
    Messages,
    Tools,
    documents,
    encode,
    render,
    rendered_turns,
)
from lmray.data.tokenization.table import IGNORED, Part, Table, Tokenised
from lmray.data.tokenization.truncate import Chunk, fitted, torn
from lmray.errors import DataError
from lmray.metrics.counter import Counter

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

__all__ = ["IGNORED", "Tokenised", "TokenisedData", "encode", "prompt_ids", "render", "tokenise", "tokenise_all"]

CHUNK = 1000
"""Examples that are rendered and encoded together."""
CHUNK_CHARS = 4_000_000
"""Fewer of them where they have so many characters: encoding takes a hundred times as many bytes for a moment."""
MIN_CUT_CHARS, MAX_TOKEN_CHARS = 1_000_000, 256


@dataclass(frozen=True)
class TokenisedData:
    """Examples that fit, and what became of those that did not."""

    examples: Table
    num_dropped: int = 0
    """Longer than `max_length`."""
    num_truncated: int = 0
    num_empty: int = 0
    """Left out for having no supervised token: no answer, or cut off before it."""
    empty_rows: tuple[str, ...] = ()
    """Where the first of these stand."""

    @classmethod
    def of(
        cls, parts: Sequence[Part], places: Places, *, max_length: int | None, order: np.ndarray | None = None
    ) -> TokenisedData:
        """What became of the examples at `places`, which are `parts` now; with `order`, of those at these indices,
        which may repeat. Raises DataError where nothing supervised is left."""
        num = len(places)
        times = np.ones(num, np.int64) if order is None else np.bincount(order, minlength=num)
        table = Table(parts, places)
        if order is not None:
            table = Table(parts, places, _spread(table.sources, order, num))
        dropped, truncated, empty = map(table.collect, ("dropped_S", "truncated_S", "empty_S"))
        empty_rows = tuple(places[int(index)] for index in empty[:NAMED])
        if not table.supervised.sum():
            rows = ", ".join(empty_rows or places[:NAMED])
            found = f"no supervised token in {times.sum()} example(s), {times[dropped].sum()} too long"
            limit = "" if max_length is None else f"`max_length` is {max_length}; "
            hint = f"{limit}see whether the answers are empty, or all marked as not to be learned"
            raise DataError(f"{rows} and after", found, allowed="at least one answer token", hint=hint)
        counts = [int(times[one].sum()) for one in (dropped, truncated, empty)]
        return cls(table, counts[0], counts[1], counts[2], empty_rows)


NAMED = 3
"""So many rows are named in a message."""


def _spread(sources: np.ndarray, order: np.ndarray, num: int) -> np.ndarray:
    """The places, in `sources` (rising, below `num`), of all that was made of each of `order`, one after the other."""
    starts = np.searchsorted(sources, np.arange(num + 1))
    counts = np.diff(starts)[order]
    skipped = np.repeat(starts[order] - np.cumsum(counts) + counts, counts)
    return skipped + np.arange(len(skipped))


def prompt_ids(
    tokenizer: PreTrainedTokenizerBase, messages: Messages, tools: Tools = None, **told: Any
) -> tuple[int, ...]:
    """Ids that ask the assistant to answer `messages`; the chat template is `told` more."""
    return tuple(encode(tokenizer, render(tokenizer, messages, ask=True, tools=tools, **told)))


def tokenise(tokenizer: PreTrainedTokenizerBase, example: Example) -> Tokenised:
    """`example`, which the template renders in one go, as ids and labels. Raises DataError where it does not."""
    found = _encoded(tokenizer, _rendered(tokenizer, 0, [example], Conventions.of(tokenizer), mask_history=False))
    if found.encoded.is_torn_D.any():
        raise torn(example)
    if len(found.example_D) != 1:
        hint = "the chat template changes earlier turns; keep one assistant turn an example"
        raise DataError(example.where, f"becomes {len(found.example_D)} sequences of tokens", hint=hint)
    return Tokenised(found.encoded.ids_N, found.encoded.labels_N, example.where)


def tokenise_all(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], *, max_length: int, over_long: str, **rules: Any
) -> TokenisedData:
    """All `examples` in memory, longer ones dropped, cut at the end, or refused; documents are cut into several.
    `rules` are further fields of `Rules`. Raises DataError where nothing supervised is left."""
    parts = list(tokenised_parts(tokenizer, examples, Rules(max_length, over_long, **rules)))
    return TokenisedData.of(parts, Places.of(example.where for example in examples), max_length=max_length)


def tokenised_parts(tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], rules: Rules) -> Iterator[Part]:
    """`examples` chunk by chunk; one is encoded while the template renders the next. Raises DataError for one that
    cannot be tokenised exactly or as the rules say."""
    conventions = Conventions.of(tokenizer, rules.stop_token_ids)
    texts = (
        _rendered(tokenizer, first, chunk, conventions, mask_history=rules.mask_history, max_length=rules.max_length)
        for first, chunk in _chunks(examples)
    )
    with Counter("tokenise", len(examples), unit="examples") as counter:
        for chunk in beside(texts, partial(_encoded, tokenizer)):
            yield fitted(chunk, rules, bos=tokenizer.bos_token_id)
            counter.at(chunk.first + len(chunk.examples))


def _chunks(examples: Sequence[Example]) -> Iterator[tuple[int, list[Example]]]:
    """`examples` in pieces, each with the place of its first."""
    chunk: list[Example] = []
    first = size = 0
    for example in examples:
        chunk.append(example)
        size += example.num_chars
        if len(chunk) >= CHUNK or size >= CHUNK_CHARS:
            yield first, chunk
            chunk, first, size = [], first + len(chunk), 0
    if chunk:
        yield first, chunk


@dataclass(frozen=True)
class _Rendered:
    """Examples as text; `found`: their documents, each with its example's place in `examples`."""

    first: int
    examples: list[Example]
    found: list[tuple[int, Document]]


def _rendered(
    tokenizer: PreTrainedTokenizerBase,
    first: int,
    examples: list[Example],
    conventions: Conventions,
    *,
    mask_history: bool,
    max_length: int | None = None,
) -> _Rendered:
    turns = rendered_turns(tokenizer, examples, mask_history=mask_history)
    found = [
        (index, document if examples[index].text is not None else _shorten(document, max_length))
        for index, its_turns in enumerate(turns)
        for document in documents(examples[index], its_turns, conventions)
    ]
    return _Rendered(first, examples, found)


def _shorten(document: Document, max_length: int | None) -> Document:
    """Cuts pieces that are far longer than any `max_length` tokens, which would take gigabytes to encode."""
    limit = max(MIN_CUT_CHARS, MAX_TOKEN_CHARS * (max_length or 0))
    if max_length is None or all(len(piece.text) <= limit for piece in document):
        return document
    return tuple(replace(piece, text=piece.text[:limit]) for piece in document)


def _encoded(tokenizer: PreTrainedTokenizerBase, text: _Rendered) -> Chunk:
    try:
        encoded = encode_documents(tokenizer, [document for _, document in text.found])
    except TypeError:
        for index, document in text.found:
            if not all(_is_text(piece.text) for piece in document):
                hint = "`\\ud800` to `\\udfff` stand in pairs only; write the data again as UTF-8"
                where = text.examples[index].where
                raise DataError(where, "holds half of a surrogate pair, which is no text", hint=hint) from None
        raise
    places = np.fromiter((index for index, _ in text.found), np.int64, len(text.found))
    return Chunk(text.examples, text.first, places, encoded)


def _is_text(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
