"""Encoded documents to examples of at most `max_length` tokens, a chunk at a time; those that may not be learned are
refused, and named.

Shapes: D documents, N tokens, K examples that are cut out of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from lmray.data.base import Example
from lmray.data.tokenization.encode import Encoded
from lmray.data.tokenization.options import Rules
from lmray.data.tokenization.table import IGNORED, NONE, Part
from lmray.errors import DataError


@dataclass(frozen=True, eq=False)
class Chunk:
    """Documents, and the examples they are of."""

    examples: Sequence[Example]
    first: int
    """The place of the first example among all that are tokenised."""
    example_D: np.ndarray
    """Of each document, the place of its example in `examples`."""
    encoded: Encoded


def fitted(chunk: Chunk, rules: Rules, *, bos: Any) -> Part:
    """What of `chunk` is learned. Documents of plain text are cut into several examples, which overlap by one token, so
    that each token but the first is predicted once. Raises DataError for the first that breaks a rule."""
    encoded, sources_D = chunk.encoded, chunk.first + chunk.example_D
    lengths = np.diff(encoded.offsets_D)
    is_text = np.array([example.text is not None for example in chunk.examples], bool)[chunk.example_D]
    is_over = ~is_text & (lengths > (np.inf if rules.max_length is None else rules.max_length))
    _check(chunk, rules, bos, is_refused=is_over & (rules.over_long == "error"))
    document_K, starts, stops = _cut(encoded.offsets_D, rules.max_length, is_text)
    if rules.over_long == "drop":
        document_K, starts, stops = (one[~is_over[document_K]] for one in (document_K, starts, stops))
    before = np.concatenate([np.zeros(1, np.int64), np.cumsum(encoded.labels_N != IGNORED)])
    is_kept = before[stops] > before[np.minimum(starts + 1, stops)]  # nothing predicts an example's first token
    places, offsets_K = _between(starts[is_kept], stops[is_kept])
    over = sources_D[is_over]
    return Part.made(
        encoded.ids_N[places],
        encoded.labels_N[places],
        offsets_K,
        sources_D[document_K[is_kept]],
        dropped_S=over if rules.over_long == "drop" else NONE,
        truncated_S=over if rules.over_long == "truncate" else NONE,
        empty_S=sources_D[document_K[~is_kept]],
        escaped_S=sources_D[encoded.is_escaped_D],
    )


def _cut(offsets_D: np.ndarray, limit: int | None, is_text: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The document, the start and the end of each example: the first `limit` tokens, and of texts all others too."""
    lengths, stride = np.diff(offsets_D), 1 if limit is None else limit - 1
    times = np.ones(len(lengths), np.int64)
    if limit is not None:
        times[is_text] = np.maximum(1, -(-(lengths[is_text] - 1) // stride))
    document_K = np.repeat(np.arange(len(lengths)), times)
    number_K = np.arange(len(document_K)) - np.repeat(np.cumsum(times) - times, times)
    starts, ends = offsets_D[document_K] + number_K * stride, offsets_D[document_K + 1]
    return document_K, starts, ends if limit is None else np.minimum(starts + limit, ends)


def _between(starts: np.ndarray, stops: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """All places from each start up to its stop, one after the other; and where each begins among them, and the end."""
    lengths = stops - starts
    offsets = np.concatenate([np.zeros(1, np.int64), np.cumsum(lengths)])
    return np.arange(offsets[-1]) + np.repeat(starts - offsets[:-1], lengths), offsets


def _check(chunk: Chunk, rules: Rules, bos: Any, *, is_refused: np.ndarray) -> None:
    """Raises DataError for the first document that is torn, begins with two start tokens, holds an id that the model
    has no row for, or is refused for its length."""
    encoded, starts = chunk.encoded, chunk.encoded.offsets_D[:-1]
    is_wrong = encoded.is_torn_D | is_refused
    if bos is not None:
        has_two = np.flatnonzero(np.diff(encoded.offsets_D) > 1)
        first, second = (encoded.ids_N[starts[has_two] + place] for place in (0, 1))
        is_wrong[has_two[(first == bos) & (second == bos)]] = True
    if rules.vocab_size is not None:
        beyond = np.flatnonzero(encoded.ids_N >= rules.vocab_size)
        is_wrong[np.searchsorted(encoded.offsets_D, beyond, side="right") - 1] = True
    if is_wrong.any():
        index = int(is_wrong.argmax())
        raise _wrong(encoded, index, chunk.examples[chunk.example_D[index]], rules, bos)


def _wrong(encoded: Encoded, index: int, example: Example, rules: Rules, bos: Any) -> DataError:
    """What is wrong with the document at `index`, which is of `example`."""
    if encoded.is_torn_D[index]:
        return torn(example)
    ids = encoded.ids_N[slice(*encoded.offsets_D[index : index + 2])]
    if bos is not None and len(ids) > 1 and ids[0] == ids[1] == bos:
        hint = "write it once: in the chat template or in the data, not in both"
        return DataError(example.where, f"starts with two start tokens (id {bos})", hint=hint)
    if rules.vocab_size is not None and ids.max() >= rules.vocab_size:
        hint = "the tokenizer is another model's, or tokens were added to it and the model was not resized"
        allowed = f"0 to {rules.vocab_size - 1}, the rows of the model's embedding"
        return DataError(example.where, f"holds token id {ids.max()}", allowed=allowed, hint=hint)
    hint = "raise `max_length`, or `over_long: drop`"
    return DataError(example.where, f"is {len(ids)} tokens long", allowed=f"at most {rules.max_length}", hint=hint)


def torn(example: Example) -> DataError:
    """An answer of `example` shares a token with what is before it."""
    hint = "start the answer with a letter or a digit, or leave the example out"
    return DataError(example.where, "an answer starts in the middle of a token", hint=hint)
