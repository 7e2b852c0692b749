"""Validates encoded documents and cuts them into examples of at most `max_length` tokens.

Shapes: D documents, N tokens, K examples cut from them. An example is a range of the N tokens, from its start to its
stop. Its source is the index in the dataset of the row that it came from.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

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
    """The token ranges of the images, by the index of their document."""


def apply_max_length(chunk: EncodedChunk, options: TokenizeOptions, *, bos: int | None) -> TokenShard:
    """Applies `max_length` to `chunk`. Plain text is cut into examples that overlap by one token, so that every token
    but the first is predicted once. A cut that would fall inside an image moves before it. Raises DataError for the
    first invalid document."""
    encoded = chunk.encoded

    # Plain text is never too long, since it is cut into as many examples as it needs.
    is_text_D = np.array([example.text is not None for example in chunk.examples], bool)[chunk.example_D]
    max_length = np.inf if options.max_length is None else options.max_length
    is_too_long_D = ~is_text_D & (np.diff(encoded.offsets_D) > max_length)
    _validate(chunk, options, bos, is_rejected=is_too_long_D & (options.over_long == "error"))

    document_K, starts_K, stops_K = _cut(encoded.offsets_D, options.max_length, is_text_D)
    is_too_long_K = is_too_long_D[document_K]
    if chunk.images:
        for index in np.flatnonzero(is_too_long_K):
            spans = chunk.images.get(int(document_K[index]), ())
            stops_K[index] = _move_before_image(stops_K[index], spans)
    if options.over_long == "drop":
        document_K = document_K[~is_too_long_K]
        starts_K = starts_K[~is_too_long_K]
        stops_K = stops_K[~is_too_long_K]

    is_kept_K = _has_supervised_token(encoded.labels_N, starts_K, stops_K)
    positions, offsets_K = _concat_ranges(starts_K[is_kept_K], stops_K[is_kept_K])
    sources_D = chunk.first + chunk.example_D
    too_long_sources = sources_D[is_too_long_D]
    shard = TokenShard.from_arrays(
        encoded.ids_N[positions],
        encoded.labels_N[positions],
        offsets_K,
        sources_D[document_K[is_kept_K]],
        dropped_S=too_long_sources if options.over_long == "drop" else NO_INDICES,
        truncated_S=too_long_sources if options.over_long == "truncate" else NO_INDICES,
        empty_S=sources_D[document_K[~is_kept_K]],
        escaped_S=sources_D[encoded.is_escaped_D],
    )

    if chunk.images:
        shard = _attach_images(shard, chunk.images, document_K[is_kept_K], stops_K[is_kept_K])
    return shard


def _move_before_image(stop: int, spans: Sequence[ImageSpan]) -> int:
    """The start of the image that a cut at `stop` would split; `stop` itself if it splits none."""
    for span in spans:
        if span.start < stop < span.stop:
            return span.start
    return stop


def _has_supervised_token(labels_N: np.ndarray, starts_K: np.ndarray, stops_K: np.ndarray) -> np.ndarray:
    """Whether each example has a token that contributes to the loss."""
    num_supervised_before = np.concatenate([np.zeros(1, np.int64), np.cumsum(labels_N != IGNORED)])
    second_K = np.minimum(starts_K + 1, stops_K)  # nothing predicts an example's first token
    return num_supervised_before[stops_K] > num_supervised_before[second_K]


def _attach_images(
    shard: TokenShard, images: Mapping[int, Sequence[ImageSpan]], document_K: np.ndarray, stops_K: np.ndarray
) -> TokenShard:
    """`shard` with the images of each example: those of its document that end before the cut."""
    kept_images = []
    num_image_tokens = []
    for document, stop in zip(document_K.tolist(), stops_K.tolist(), strict=True):
        spans = [span for span in images.get(document, ()) if span.stop <= stop]
        kept_images.append([span.image for span in spans])
        num_image_tokens.append(sum(span.stop - span.start for span in spans))
    return shard.with_images(kept_images, num_image_tokens)


def _cut(
    offsets_D: np.ndarray, max_length: int | None, is_text_D: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The document, start and stop of each example. A conversation gives one example, its first `max_length` tokens;
    plain text gives as many as cover it."""
    lengths_D = np.diff(offsets_D)
    num_examples_D = np.ones(len(lengths_D), np.int64)
    stride = 1
    if max_length is not None:
        # Nothing predicts an example's first token, so each example starts with the last token of the one before.
        stride = max_length - 1
        num_predicted = lengths_D[is_text_D] - 1
        num_examples_D[is_text_D] = np.maximum(1, (num_predicted + stride - 1) // stride)  # rounded up

    document_K = np.repeat(np.arange(len(lengths_D)), num_examples_D)
    first_example_D = np.cumsum(num_examples_D) - num_examples_D
    index_in_document_K = np.arange(len(document_K)) - first_example_D[document_K]

    starts_K = offsets_D[document_K] + index_in_document_K * stride
    stops_K = offsets_D[document_K + 1]
    if max_length is not None:
        stops_K = np.minimum(starts_K + max_length, stops_K)
    return document_K, starts_K, stops_K


def _concat_ranges(starts: np.ndarray, stops: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The concatenated ranges from `starts` to `stops`, and the offset of each range in them, with the end.

    Starts [2, 7] and stops [4, 10] give [2, 3, 7, 8, 9] and [0, 2, 5].
    """
    lengths = stops - starts
    offsets = np.concatenate([np.zeros(1, np.int64), np.cumsum(lengths)])
    return np.arange(offsets[-1]) + np.repeat(starts - offsets[:-1], lengths), offsets


def _validate(chunk: EncodedChunk, options: TokenizeOptions, bos: int | None, *, is_rejected: np.ndarray) -> None:
    """Raises DataError for the first document that has a token across the completion boundary, two BOS tokens or an id
    outside the vocabulary, or that is rejected for its length."""
    encoded = chunk.encoded
    is_invalid_D = encoded.straddles_D | is_rejected

    if bos is not None:
        documents = np.flatnonzero(np.diff(encoded.offsets_D) > 1)  # those that have a second token
        starts = encoded.offsets_D[documents]
        has_two_bos = (encoded.ids_N[starts] == bos) & (encoded.ids_N[starts + 1] == bos)
        is_invalid_D[documents[has_two_bos]] = True

    if options.vocab_size is not None:
        positions = np.flatnonzero(encoded.ids_N >= options.vocab_size)
        documents = np.searchsorted(encoded.offsets_D, positions, side="right") - 1
        is_invalid_D[documents] = True

    # All faults are collected before one is raised, so that the error names the first bad row of the chunk.
    if is_invalid_D.any():
        index = int(is_invalid_D.argmax())
        raise _make_error(encoded, index, chunk.examples[chunk.example_D[index]], options, bos)


def _make_error(
    encoded: EncodedDocuments, index: int, example: Example, options: TokenizeOptions, bos: int | None
) -> DataError:
    """The error for the document `index`, which `_validate` found invalid."""
    if encoded.straddles_D[index]:
        return make_boundary_error(example)

    start, stop = encoded.offsets_D[index : index + 2]
    ids = encoded.ids_N[start:stop]
    if bos is not None and len(ids) > 1 and ids[0] == ids[1] == bos:
        hint = "write it once: in the chat template or in the data, not in both"
        return DataError(example.where, f"starts with two BOS tokens (id {bos})", hint=hint)
    if options.vocab_size is not None and ids.max() >= options.vocab_size:
        hint = "the tokenizer belongs to another model, or tokens were added to it and the model was not resized"
        allowed = f"0 to {options.vocab_size - 1}, the model's vocabulary"
        return DataError(example.where, f"holds token id {ids.max()}", allowed=allowed, hint=hint)

    hint = "`data.over_long=drop` leaves out such rows; or raise `data.max_length`, if the model has room"
    return DataError(example.where, f"is {len(ids)} tokens long", allowed=f"at most {options.max_length}", hint=hint)


def make_boundary_error(example: Example) -> DataError:
    """The error for an example whose prompt and completion share a token, so that no loss mask is exact."""
    hint = "start the completion with a letter or a digit, or remove the example"
    return DataError(example.where, "a completion starts in the middle of a token", hint=hint)
