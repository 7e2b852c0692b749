"""Prompt lookup (n-gram) speculative decoding: proposes the tokens that followed the last n-gram earlier in the text.

Saxena, "Prompt Lookup Decoding" (2023, github.com/apoorvumang/prompt-lookup-decoding), and Yang et al., "Inference with
Reference", arXiv 2304.04487. Almost free, and useful when a completion repeats its prompt or itself: summaries,
corrections, code, extraction.
"""

from __future__ import annotations

from collections.abc import Sequence as Sequence_
from typing import TYPE_CHECKING, Annotated
from weakref import WeakKeyDictionary

from pydantic import Field

from lmray.inference.engines._native.speculation.base import Proposer, SpeculationConfig

if TYPE_CHECKING:
    from lmray.inference.engines._native.scheduler import SchedulerConfig, Sequence
    from lmray.models.types import HFModel

_MIN_NGRAM_SIZE = 2
"""A single token matches too often."""


class PromptLookup(SpeculationConfig):
    """Proposes draft tokens by n-gram lookup in the sequence's own tokens.

    Differs from its sources in: the last match is used, not the first; a proposal may overlap itself to extend a loop.
    """

    num_tokens: Annotated[int, Field(ge=1, le=16)] = 15
    """Maximum draft tokens per sequence and step, 1 to 16. Fewer, or none, are proposed when that is faster. With 15,
    a sequence verifies 16 tokens at once, a size for which matmul kernels are tiled."""
    max_matching_ngram_size: Annotated[int, Field(ge=1, le=16)] = 3
    """Longest n-gram to match, 1 to 16 tokens. Without a match, shorter n-grams are tried, down to 2."""

    def start(self, model: HFModel, limits: SchedulerConfig) -> Proposer:
        longest = self.max_matching_ngram_size
        return _NgramProposer(range(longest, min(longest, _MIN_NGRAM_SIZE) - 1, -1))


class _NgramProposer:
    def __init__(self, sizes: range):
        """`sizes` are the n-gram sizes, longest first."""
        self._sizes = sizes
        self._indexes: WeakKeyDictionary[Sequence, _NgramIndex] = WeakKeyDictionary()

    def propose(self, requests: Sequence_[tuple[Sequence, int]]) -> list[list[int]]:
        return [self._get_index(sequence).lookup(sequence.token_ids, count) for sequence, count in requests]

    def reset_blocks(self, blocks: Sequence_[int]) -> None:
        """No-op: there is no state per block."""

    def _get_index(self, sequence: Sequence) -> _NgramIndex:
        if sequence not in self._indexes:
            self._indexes[sequence] = _NgramIndex(self._sizes)
        return self._indexes[sequence]


class _NgramIndex:
    """The end position of the last occurrence of each n-gram in one sequence."""

    def __init__(self, sizes: range):
        self._ends: dict[int, dict[tuple[int, ...], int]] = {size: {} for size in sizes}
        self._num_indexed = 0

    def lookup(self, tokens: list[int], count: int) -> list[int]:
        """Up to `count` tokens that followed an earlier occurrence of the last n-gram. `tokens` may only grow."""
        for size, ends in self._ends.items():
            for end in range(max(size, self._num_indexed), len(tokens)):  # the last n-gram has no continuation yet
                ends[tuple(tokens[end - size : end])] = end
        self._num_indexed = len(tokens)
        for size, ends in self._ends.items():
            end = ends.get(tuple(tokens[-size:]))
            if end is not None:
                return _copy(tokens, end, count)
        return []


def _copy(tokens: list[int], start: int, count: int) -> list[int]:
    """`count` tokens from `start`; at the end of `tokens`, the copy repeats itself."""
    copied = tokens[start : start + count]
    while len(copied) < count:
        copied += copied[: count - len(copied)]
    return copied[:count]
