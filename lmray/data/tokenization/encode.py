"""Texts to token ids: one, or the pieces of many documents together in flat arrays.

Shapes: D documents, P their pieces, N tokens of all of them.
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

_OWN = {"__call__", "_encode_plus", "_batch_encode_plus"}
"""Methods by which a tokenizer's class encodes in a way of its own."""


@dataclass(frozen=True, eq=False)
class Encoded:
    """Documents one after the other."""

    ids_N: np.ndarray
    """int32."""
    labels_N: np.ndarray
    """int32: the id where it is supervised, else IGNORED."""
    offsets_D: np.ndarray
    """int64, one more than there are documents: where each starts, and the end."""
    is_torn_D: np.ndarray
    """bool: whether a piece starts in the middle of a token, which holds the end of its context."""
    is_escaped_D: np.ndarray
    """bool: whether a message holds the text of a control token."""


def encode_documents(tokenizer: PreTrainedTokenizerBase, documents: Sequence[Document]) -> Encoded:
    """The pieces of `documents`, each encoded by itself after its context. Raises TypeError for what is no text."""
    pieces = list(chain.from_iterable(documents))
    contexts = {context: encode(tokenizer, context) for context in {piece.context for piece in pieces}}
    texts = [piece.context + piece.text for piece in pieces]
    ids, is_escaped_P = encode_all(tokenizer, texts), np.fromiter(map(is_escaped, texts), bool, len(texts))
    for place in np.flatnonzero(is_escaped_P):
        ids[place] = encode(tokenizer, texts[place])
    is_torn = np.zeros(len(pieces), dtype=bool)
    for place, piece in enumerate(pieces):
        if context := contexts[piece.context]:
            is_torn[place] = ids[place][: len(context)] != context
            ids[place] = ids[place][len(context) :]
    lengths = np.fromiter(map(len, ids), np.int64, len(ids))
    joined = np.fromiter(chain.from_iterable(ids), np.int32, int(lengths.sum()))
    supervised = np.repeat(np.fromiter((piece.supervised for piece in pieces), bool, len(pieces)), lengths)
    ends = np.cumsum([0, *map(len, documents)])
    before = np.concatenate([np.zeros(1, np.int64), np.cumsum(lengths)])
    torn = np.concatenate([np.zeros(1, np.int64), np.cumsum(is_torn)])
    escaped = np.concatenate([np.zeros(1, np.int64), np.cumsum(is_escaped_P)])
    labels = np.where(supervised, joined, np.int32(IGNORED))
    return Encoded(joined, labels, before[ends], np.diff(torn[ends]) > 0, np.diff(escaped[ends]) > 0)


def encode_all(tokenizer: PreTrainedTokenizerBase, texts: list[str]) -> list[list[int]]:
    """Ids of each text, as `encode` has them; in one call, for the tokenizer encodes on all cores."""
    if not texts:
        return []
    if not _is_plain(tokenizer):
        options = {"add_special_tokens": False, "return_attention_mask": False, "return_token_type_ids": False}
        return tokenizer(texts, **options)["input_ids"]  # type: ignore[return-value]
    encode(tokenizer, "")  # has it neither cut nor pad what follows
    core: Any = tokenizer.backend_tokenizer  # type: ignore[attr-defined]
    return [one.ids for one in core.encode_batch_fast(texts, add_special_tokens=False)]


def _is_plain(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Whether `tokenizer`, when it is called, asks its core and does no more: then the core can be asked at once, which
    spares what Python does for each text."""
    classes = type(tokenizer).__mro__
    if PreTrainedTokenizerFast not in classes:
        return False
    return not any(_OWN & vars(one).keys() for one in classes[: classes.index(PreTrainedTokenizerFast)])
