"""Batch encoding of the spans of many documents into flat arrays.

Shapes: D documents, P spans, N tokens of all documents.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np
from transformers import PreTrainedTokenizerFast

from lmray.data.chat.control_tokens import is_escaped
from lmray.data.tokenization.spans import Document, encode
from lmray.data.tokenization.table import IGNORED

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_ENCODE_METHODS = {"__call__", "_encode_plus", "_batch_encode_plus"}
"""A tokenizer class that overrides one of these has custom encoding logic."""


@dataclass(frozen=True, eq=False)
class EncodedDocuments:
    """Concatenated token ids of documents."""

    ids_N: np.ndarray
    """int32: the token ids."""
    labels_N: np.ndarray
    """int32: the token id if supervised, else IGNORED."""
    offsets_D: np.ndarray
    """int64, D + 1: the start of each document, and the end."""
    straddles_D: np.ndarray
    """bool: a token straddles the boundary between a span and its context."""
    is_escaped_D: np.ndarray
    """bool: a message contains the text of a control token."""


def encode_documents(tokenizer: PreTrainedTokenizerBase, documents: Sequence[Document]) -> EncodedDocuments:
    """Encodes each span separately, after its context. Raises TypeError for invalid text."""
    spans = list(chain.from_iterable(documents))
    distinct_contexts = {span.context for span in spans}
    context_ids = {context: encode(tokenizer, context) for context in distinct_contexts}

    texts = [span.context + span.text for span in spans]
    ids = encode_all(tokenizer, texts)

    # The batched call knows nothing of escaped control tokens, so the spans that have one are encoded again.
    is_escaped_P = np.fromiter(map(is_escaped, texts), bool, len(texts))
    for index in np.flatnonzero(is_escaped_P):
        ids[index] = encode(tokenizer, texts[index])

    # Remove the contexts. If one has other tokens than by itself, it has merged with the start of its span.
    straddles_P = np.zeros(len(spans), dtype=bool)
    for index, span in enumerate(spans):
        context = context_ids[span.context]
        if context:
            straddles_P[index] = ids[index][: len(context)] != context
            ids[index] = ids[index][len(context) :]

    lengths_P = np.fromiter(map(len, ids), np.int64, len(ids))
    ids_N = np.fromiter(chain.from_iterable(ids), np.int32, int(lengths_P.sum()))
    is_supervised_P = np.fromiter((span.supervised for span in spans), bool, len(spans))
    labels_N = np.where(np.repeat(is_supervised_P, lengths_P), ids_N, np.int32(IGNORED))

    span_offsets_D = np.cumsum([0, *map(len, documents)])
    return EncodedDocuments(
        ids_N,
        labels_N,
        offsets_D=_sum_before(lengths_P, span_offsets_D),
        straddles_D=_any_per_document(straddles_P, span_offsets_D),
        is_escaped_D=_any_per_document(is_escaped_P, span_offsets_D),
    )


def _sum_before(values_P: np.ndarray, offsets: np.ndarray) -> np.ndarray:
    """`values_P[:offset].sum()` for each of `offsets`."""
    return np.concatenate([np.zeros(1, np.int64), np.cumsum(values_P)])[offsets]


def _any_per_document(flags_P: np.ndarray, span_offsets_D: np.ndarray) -> np.ndarray:
    """Whether each document has a flagged span. `span_offsets_D` is each document's first span, and the end."""
    return np.diff(_sum_before(flags_P, span_offsets_D)) > 0


def encode_all(tokenizer: PreTrainedTokenizerBase, texts: list[str]) -> list[list[int]]:
    """Encodes `texts` without adding special tokens, in a single call, which lets the tokenizer use all cores."""
    if not texts:
        return []
    if not _is_stock_fast(tokenizer):
        encoded = tokenizer(texts, add_special_tokens=False, return_attention_mask=False, return_token_type_ids=False)
        return encoded["input_ids"]  # type: ignore[return-value]

    # The backend keeps the truncation and padding of the tokenizer's last call; this call resets them.
    encode(tokenizer, "")
    backend = tokenizer.backend_tokenizer
    return [encoding.ids for encoding in backend.encode_batch_fast(texts, add_special_tokens=False)]


def _is_stock_fast(tokenizer: PreTrainedTokenizerBase) -> bool:
    """True if `tokenizer` only forwards to its Rust backend, which can then be called without per-text overhead."""
    classes = type(tokenizer).__mro__
    if PreTrainedTokenizerFast not in classes:
        return False
    subclasses = classes[: classes.index(PreTrainedTokenizerFast)]
    return not any(_ENCODE_METHODS & vars(cls).keys() for cls in subclasses)
