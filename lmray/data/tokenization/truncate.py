"""Validates encoded documents and cuts them into examples of at most `max_length` tokens.

Shapes: D documents, N tokens, K examples cut from them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from lmray.data.base import Example
from lmray.data.tokenization.encode import EncodedDocuments
from lmray.data.tokenization.image_spans import ImageSpan
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.table import IGNORED, NO_INDICES, TokenShard
from lmray.errors import DataError


@dataclass(frozen=True, eq=False)
class EncodedChunk:
    """Encoded documents and the examples they came from."""

    examples: Sequence[Example]
    first: int
    """Source index of the first example."""
    example_D: np.ndarray
    """Index in `examples` of each document."""
    encoded: EncodedDocuments
    images: Mapping[int, Sequence[ImageSpan]] = field(default_factory=dict)
    """By document."""


def apply_max_length(chunk: EncodedChunk, options: TokenizeOptions, *, bos: Any) -> TokenShard:
    """Applies `max_length` to `chunk`. Plain text is cut into examples that overlap by one token, so that every token
    but the first is predicted once. A cut that would fall inside an image moves before it. Raises DataError for the
    first invalid document."""
    encoded = chunk.encoded
    sources_D = chunk.first + chunk.example_D
    lengths = np.diff(encoded.offsets_D)
    is_text = np.array([example.text is not None for example in chunk.examples], bool)[chunk.example_D]
    is_over = ~is_text & (lengths > (np.inf if options.max_length is None else options.max_length))
    _validate(chunk, options, bos, is_rejected=is_over & (options.over_long == "error"))
    document_K, starts, stops = _cut(encoded.offsets_D, options.max_length, is_text)
    for index in np.flatnonzero(is_over[document_K]) if chunk.images else ():
        spans = chunk.images.get(int(document_K[index]), ())
        stops[index] = next((span.start for span in spans if span.start < stops[index] < span.stop), stops[index])
    if options.over_long == "drop":
        document_K, starts, stops = (array[~is_over[document_K]] for array in (document_K, starts, stops))
    cumulative = np.concatenate([np.zeros(1, np.int64), np.cumsum(encoded.labels_N != IGNORED)])
    is_kept = cumulative[stops] > cumulative[np.minimum(starts + 1, stops)]  # nothing predicts an example's first token
    positions, offsets_K = _concat_ranges(starts[is_kept], stops[is_kept])
    over = sources_D[is_over]
    shard = TokenShard.from_arrays(
        encoded.ids_N[positions],
        encoded.labels_N[positions],
        offsets_K,
        sources_D[document_K[is_kept]],
        dropped_S=over if options.over_long == "drop" else NO_INDICES,
        truncated_S=over if options.over_long == "truncate" else NO_INDICES,
        empty_S=sources_D[document_K[~is_kept]],
        escaped_S=sources_D[encoded.is_escaped_D],
    )
    if not chunk.images:
        return shard
    ends = zip(document_K[is_kept].tolist(), stops[is_kept].tolist(), strict=True)
    kept = [[span for span in chunk.images.get(document, ()) if span.stop <= stop] for document, stop in ends]
    num_tokens = [sum(span.stop - span.start for span in spans) for spans in kept]
    return shard.with_images([[span.image for span in spans] for spans in kept], num_tokens)


def _cut(offsets_D: np.ndarray, limit: int | None, is_text: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Document, start and end of each example: the first `limit` tokens, and for plain text all later chunks too."""
    lengths = np.diff(offsets_D)
    stride = 1 if limit is None else limit - 1
    num_chunks = np.ones(len(lengths), np.int64)
    if limit is not None:
        num_chunks[is_text] = np.maximum(1, -(-(lengths[is_text] - 1) // stride))
    document_K = np.repeat(np.arange(len(lengths)), num_chunks)
    number_K = np.arange(len(document_K)) - np.repeat(np.cumsum(num_chunks) - num_chunks, num_chunks)
    starts = offsets_D[document_K] + number_K * stride
    ends = offsets_D[document_K + 1]
    return document_K, starts, ends if limit is None else np.minimum(starts + limit, ends)


def _concat_ranges(starts: np.ndarray, stops: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The concatenated ranges from `starts` to `stops`, and their offsets."""
    lengths = stops - starts
    offsets = np.concatenate([np.zeros(1, np.int64), np.cumsum(lengths)])
    return np.arange(offsets[-1]) + np.repeat(starts - offsets[:-1], lengths), offsets


def _validate(chunk: EncodedChunk, options: TokenizeOptions, bos: Any, *, is_rejected: np.ndarray) -> None:
    """Raises DataError for the first document that has a token across the completion boundary, two BOS tokens or an id
    outside the vocabulary, or that is rejected for its length."""
    encoded = chunk.encoded
    starts = chunk.encoded.offsets_D[:-1]
    is_invalid = encoded.straddles_D | is_rejected
    if bos is not None:
        has_two = np.flatnonzero(np.diff(encoded.offsets_D) > 1)
        first, second = (encoded.ids_N[starts[has_two] + offset] for offset in (0, 1))
        is_invalid[has_two[(first == bos) & (second == bos)]] = True
    if options.vocab_size is not None:
        beyond = np.flatnonzero(encoded.ids_N >= options.vocab_size)
        is_invalid[np.searchsorted(encoded.offsets_D, beyond, side="right") - 1] = True
    if is_invalid.any():
        index = int(is_invalid.argmax())
        raise _make_error(encoded, index, chunk.examples[chunk.example_D[index]], options, bos)


def _make_error(
    encoded: EncodedDocuments, index: int, example: Example, options: TokenizeOptions, bos: Any
) -> DataError:
    if encoded.straddles_D[index]:
        return make_boundary_error(example)
    ids = encoded.ids_N[slice(*encoded.offsets_D[index : index + 2])]
    if bos is not None and len(ids) > 1 and ids[0] == ids[1] == bos:
        hint = "write it once: in the chat template or in the data, not in both"
        return DataError(example.where, f"starts with two BOS tokens (id {bos})", hint=hint)
    if options.vocab_size is not None and ids.max() >= options.vocab_size:
        hint = "the tokenizer belongs to another model, or tokens were added to it and the model was not resized"
        allowed = f"0 to {options.vocab_size - 1}, the model's vocabulary"
        return DataError(example.where, f"holds token id {ids.max()}", allowed=allowed, hint=hint)
    hint = "raise `max_length`, or `over_long: drop`"
    return DataError(example.where, f"is {len(ids)} tokens long", allowed=f"at most {options.max_length}", hint=hint)


def make_boundary_error(example: Example) -> DataError:
    hint = "start the completion with a letter or a digit, or remove the example"
    return DataError(example.where, "a completion starts in the middle of a token", hint=hint)
