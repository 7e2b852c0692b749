"""Batch encoding of the spans of many documents into flat arrays.

Shapes: D documents, P spans, N tokens of all documents.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any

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
    """int32."""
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
    contexts = {context: encode(tokenizer, context) for context in {span.context for span in spans}}
    texts = [span.context + span.text for span in spans]
    ids = encode_all(tokenizer, texts)
    is_escaped_P = np.fromiter(map(is_escaped, texts), bool, len(texts))
    for index in np.flatnonzero(is_escaped_P):
        ids[index] = encode(tokenizer, texts[index])
    straddles_P = np.zeros(len(spans), dtype=bool)
    for index, span in enumerate(spans):
        if context := contexts[span.context]:
            straddles_P[index] = ids[index][: len(context)] != context
            ids[index] = ids[index][len(context) :]
    lengths = np.fromiter(map(len, ids), np.int64, len(ids))
    joined = np.fromiter(chain.from_iterable(ids), np.int32, int(lengths.sum()))
    supervised = np.repeat(np.fromiter((span.supervised for span in spans), bool, len(spans)), lengths)
    ends = np.cumsum([0, *map(len, documents)])
    per_span = (lengths, straddles_P, is_escaped_P)
    offsets, straddling, escaped = (np.concatenate([np.zeros(1, np.int64), np.cumsum(row)])[ends] for row in per_span)
    labels = np.where(supervised, joined, np.int32(IGNORED))
    return EncodedDocuments(joined, labels, offsets, np.diff(straddling) > 0, np.diff(escaped) > 0)


def encode_all(tokenizer: PreTrainedTokenizerBase, texts: list[str]) -> list[list[int]]:
    """Batched `encode`; a single call lets the tokenizer use all cores."""
    if not texts:
        return []
    if not _is_stock_fast(tokenizer):
        options = {"add_special_tokens": False, "return_attention_mask": False, "return_token_type_ids": False}
        return tokenizer(texts, **options)["input_ids"]  # type: ignore[return-value]
    encode(tokenizer, "")  # resets the backend's truncation and padding
    backend: Any = tokenizer.backend_tokenizer  # type: ignore[attr-defined]
    return [encoding.ids for encoding in backend.encode_batch_fast(texts, add_special_tokens=False)]


def _is_stock_fast(tokenizer: PreTrainedTokenizerBase) -> bool:
    """True if `tokenizer` only forwards to its Rust backend, which can then be called without per-text overhead."""
    classes = type(tokenizer).__mro__
    if PreTrainedTokenizerFast not in classes:
        return False
    return not any(_ENCODE_METHODS & vars(cls).keys() for cls in classes[: classes.index(PreTrainedTokenizerFast)])
