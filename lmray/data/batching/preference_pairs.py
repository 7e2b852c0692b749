"""Preference pairs: chosen and rejected are tokenized like any example and share a sequence, chosen first."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

import numpy as np

from lmray.data.base import Example, check_pair_differs
from lmray.data.batching.batch import PackedDataset
from lmray.data.caching.lazy import LazySequence
from lmray.data.chat.turn_weights import WEIGHT_KEY, Turn
from lmray.data.tokenization.table import TokenTable
from lmray.data.tokenization.tokenize import TokenizedData
from lmray.errors import DataError


class _PairedView(LazySequence[Example]):
    """A view with two conversations per example."""

    def __init__(self, examples: Sequence[Example]):
        self.examples = examples

    def __len__(self) -> int:
        return 2 * len(self.examples)


class ChosenRejected(_PairedView):
    """The chosen, then the rejected conversation of each pair. Raises DataError for an invalid pair."""

    def item(self, index: int) -> Example:
        pair = self.examples[index // 2]
        if pair.rejected is None:
            hint = "provide rows with `prompt`, `chosen` and `rejected`, or train with `method: sft`"
            raise DataError(pair.where, "is not a pair of chosen and rejected completions", hint=hint)
        check_pair_differs(pair)
        sides = zip(pair.messages[:-1], pair.rejected[:-1], strict=False)
        num_shared = len(list(takewhile(lambda both: both[0] == both[1], sides)))
        messages = pair.messages if index % 2 == 0 else pair.rejected
        return replace(pair, rejected=None, messages=_mask_prompt(messages, num_shared))


def _mask_prompt(messages: tuple[Turn, ...], length: int) -> tuple[Turn, ...]:
    """Masks the assistant turns among the first `length` messages: the preference is about what follows them."""
    prompt = ({**turn, WEIGHT_KEY: 0} if turn["role"] == "assistant" else turn for turn in messages[:length])
    return (*prompt, *messages[length:])


class KtoPairs(_PairedView):
    """Each labeled example, then its prompt with the next example's completion (for KTO's KL estimate). Raises
    DataError for an example without a label."""

    def item(self, index: int) -> Example:
        example = self.examples[index // 2]
        if example.label is None:
            hint = "provide rows with `prompt`, `completion` and `label`; for pairs use `method: dpo`"
            raise DataError(example.where, "has no label that marks its completion as desirable or not", hint=hint)
        completion = self.examples[(index // 2 + index % 2) % len(self.examples)].messages[-1]
        length = max((position for position, turn in enumerate(example.messages) if turn["role"] == "user"), default=0)
        return replace(example, messages=_mask_prompt((*example.messages[:-1], completion), length))

    def attach_labels(self, sides: TokenizedData) -> TokenizedData:
        """Attaches the labels to `sides`, the tokenized form of this view."""
        labels = np.fromiter((bool(example.label) for example in self.examples), bool, len(self.examples))
        is_desirable = np.repeat(labels, 2)
        table = sides.examples
        labeled = TokenTable(table.shards, table.locations, table.indices, is_desirable, images=table.images)
        return replace(sides, examples=labeled)


def drop_incomplete_pairs(sides: TokenizedData) -> TokenizedData:
    """Drops the pairs of which one side was too long. Raises DataError if no pair is left."""
    sources = sides.examples.sources
    if len(split := sources[1:][np.diff(sources) == 0]):
        problem = "its response has several turns, and the chat template rewrites the earlier ones"
        raise DataError(sides.examples.locations[int(split[0])], problem, hint="set `data.mask_history=true`")
    pairs, counts = np.unique(sources // 2, return_counts=True)
    complete = sides.examples.filter(np.isin(sources // 2, pairs[counts == 2]))
    if not len(complete):
        hint = "raise `data.max_length`, or set `data.over_long: truncate`"
        raise DataError("data", "no pair has two completions that fit in `data.max_length`", hint=hint)
    return replace(sides, examples=complete, num_dropped=len(np.unique(complete.collect("dropped_S") // 2)))


def pack_pairs(pairs: TokenTable) -> PackedDataset:
    """One sequence per pair; `pairs` comes from `drop_incomplete_pairs`."""
    return PackedDataset(pairs, np.arange(len(pairs)), np.arange(0, len(pairs) + 1, 2))


def select_chosen(pairs: TokenTable) -> PackedDataset:
    """One sequence per chosen completion, or per desirable one for labeled data."""
    indices = np.arange(0, len(pairs), 2)
    if pairs.is_desirable is not None:
        indices = indices[pairs.is_desirable[pairs.sources[indices]]]
    return PackedDataset(pairs, indices, np.arange(len(indices) + 1))
