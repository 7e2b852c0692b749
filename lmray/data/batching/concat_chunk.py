"""Concatenate and chunk: examples joined end to end and cut into fixed-length sequences, for continual pretraining.

Sequence i holds tokens i (T - 1) to i (T - 1) + T of the corpus. Neighbors overlap by one token, so every token but the
first is predicted once and there is no padding; only the last sequence may be shorter. Sequences are addressed by
index, so a run can resume in the middle of an epoch.

Shapes: T tokens of a sequence (`max_length`), N tokens of all examples.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from lmray.data.caching.lazy import LazySequence
from lmray.data.tokenization.table import TokenizedExample, TokenTable
from lmray.errors import DataError


class ChunkedDataset(LazySequence[tuple[TokenizedExample, ...]]):
    """Fixed-length sequences over `examples`, built lazily; those without a supervised token are dropped. With
    `isolate_examples` positions restart at every example; otherwise attention crosses their boundaries. Raises
    DataError for an example with an image."""

    def __init__(self, examples: Sequence[TokenizedExample], *, max_length: int, isolate_examples: bool):
        self.examples = examples
        self.max_length = max_length
        self.isolate_examples = isolate_examples
        lengths = examples.lengths if isinstance(examples, TokenTable) else np.array(list(map(len, examples)))
        self._ends = np.cumsum(lengths)
        count = -(-int(self._ends[-1] - 1) // (max_length - 1))
        stats = np.array([_count_tokens(self._build_sequence(index)) for index in range(count)], dtype=np.int64)
        self._chunk_indices = np.flatnonzero(stats[:, 2]).tolist()
        self.sizes, self.lengths, self.supervised = stats[self._chunk_indices].T
        """The number of examples, of tokens and of supervised tokens in each sequence."""

    def __len__(self) -> int:
        return len(self._chunk_indices)

    def item(self, index: int) -> tuple[TokenizedExample, ...]:
        return self._build_sequence(self._chunk_indices[index])

    def _build_sequence(self, chunk_index: int) -> tuple[TokenizedExample, ...]:
        start = chunk_index * (self.max_length - 1)
        stop = min(start + self.max_length, int(self._ends[-1]))
        parts = []
        for index in range(int(np.searchsorted(self._ends, start, side="right")), len(self.examples)):
            example = self.examples[index]
            end = int(self._ends[index])
            begin = end - len(example)
            if begin >= stop:
                break
            if example.images:
                found = "has an image, which concatenating and chunking would cut apart"
                raise DataError(
                    example.where, found, hint="use `method: sft`; `data.packing: true` fills its sequences"
                )
            cut = slice(max(start - begin, 0), stop - begin)
            parts.append(TokenizedExample(example.input_ids[cut], example.labels[cut], example.where))
        return tuple(parts) if self.isolate_examples else (_concatenate(parts),)


def _count_tokens(sequence: tuple[TokenizedExample, ...]) -> tuple[int, int, int]:
    return len(sequence), sum(map(len, sequence)), sum(example.num_supervised for example in sequence)


def _concatenate(parts: Sequence[TokenizedExample]) -> TokenizedExample:
    if len(parts) == 1:
        return parts[0]
    ids, labels = (np.concatenate([getattr(example, name) for example in parts]) for name in ("input_ids", "labels"))
    return TokenizedExample(ids, labels, f"{parts[0].where} to {parts[-1].where}")
