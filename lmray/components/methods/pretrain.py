"""Continued pre-training: next-token cross-entropy on every token of a corpus.

Documents are concatenated, separated by the tokenizer's EOS token, and chunked into full rows
(`lmray.data.batching.concat_chunk`). Conversations can be mixed in against forgetting; each source sets whether the
loss covers all their tokens or only the completions. Runs on every rank.
Differs from the paper in: nothing; there is no single paper.
"""

from __future__ import annotations

from lmray.components.methods.base import Method, Objective
from lmray.components.methods.sft import sft_loss
from lmray.data.spec import ConcatMode


class Pretrain(Method):
    """Continued pre-training on plain text. Rows are always full, so `data.packing` and `over_long` have no effect."""

    cross_document_attention: bool = True
    """Lets a document attend to the preceding ones in its row. If false, each one's positions also start at 0."""

    @property
    def concat_mode(self) -> ConcatMode:
        return "through" if self.cross_document_attention else "apart"

    def objective(self) -> Objective:
        return Objective("pretrain", sft_loss, lambda batch: batch.num_supervised)
