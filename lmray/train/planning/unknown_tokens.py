"""Finds text that the tokenizer has no tokens for. Without byte fallback, such text becomes the unknown token."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from lmray.data.tokenization.table import TokenizedExample

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MAX_EXAMPLES = 5000
"""Of more examples, an even sample is read: the tokens of a large dataset are on disk, or in a bucket."""
NUM_CONTEXT_TOKENS = 6
_RARE_TEXT = "a\n\t\U00020bb7 \U00013000 \U0001fae8"


def describe_unknown_tokens(tokenizer: PreTrainedTokenizerBase, examples: Sequence[TokenizedExample]) -> str | None:
    """A warning if `examples` have unknown tokens."""
    unknown_id = tokenizer.unk_token_id
    # A byte-level tokenizer knows all text, and often gives its EOS token as the unknown one.
    if unknown_id not in tokenizer.encode(_RARE_TEXT, add_special_tokens=False):
        return None

    indices = np.linspace(0, len(examples) - 1, min(len(examples), MAX_EXAMPLES), dtype=int).tolist()
    sample = (examples[index] for index in indices)
    affected = [example for example in sample if unknown_id in example.input_ids]
    if not affected:
        return None

    ids = affected[0].input_ids.tolist()
    position = ids.index(unknown_id)
    context = tokenizer.decode(ids[max(0, position - NUM_CONTEXT_TOKENS) : position + NUM_CONTEXT_TOKENS])
    noun = "examples" if len(indices) == len(examples) else "sampled examples"
    found = f"{len(affected)} of {len(indices)} {noun} have text that becomes the unknown token {tokenizer.unk_token}"
    hint = "replace those characters, or use a model whose tokenizer has them"
    return f"{found}, as in {affected[0].where}: {context!r}. The model can neither read nor write that text; {hint}"
