"""Pairs of a better and a worse answer: both sides are tokenised like any example, and share a row, better first."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

import numpy as np

from lmray.data.base import Example, check_sides_differ
from lmray.data.batching.batch import PackedRows
from lmray.data.caching.lazy import LazySequence
from lmray.data.chat.turn_weights import MARK, Turn
from lmray.data.tokenization.table import Table
from lmray.data.tokenization.tokenize import TokenisedData
from lmray.errors import DataError


class _Twice(LazySequence[Example]):
    """Two conversations of each of `examples`."""

    def __init__(self, examples: Sequence[Example]):
        self.examples = examples

    def __len__(self) -> int:
        return 2 * len(self.examples)


class Sides(_Twice):
    """Of each pair the better conversation, then the worse one. Raises DataError for an example that is none, or
    whose sides are the same."""

    def item(self, index: int) -> Example:
        pair = self.examples[index // 2]
        if pair.rejected is None:
            hint = "give rows with `prompt`, `chosen` and `rejected`, or train with `method: sft`"
            raise DataError(pair.where, "is no pair of a better and a worse answer", hint=hint)
        check_sides_differ(pair)
        sides = zip(pair.messages[:-1], pair.rejected[:-1], strict=False)
        num_shared = len(list(takewhile(lambda both: both[0] == both[1], sides)))
        messages = pair.messages if index % 2 == 0 else pair.rejected
        return replace(pair, rejected=None, messages=_mask_prompt(messages, num_shared))


def _mask_prompt(messages: tuple[Turn, ...], length: int) -> tuple[Turn, ...]:
    """Assistant turns among the first `length` messages are context: a preference is about what follows them."""
    prompt = ({**one, MARK: 0} if one["role"] == "assistant" else one for one in messages[:length])
    return (*prompt, *messages[length:])


class Mismatched(_Twice):
    """Of each single answer with a mark the example, and its question with the answer of the next.
    Raises DataError for an example without a mark."""

    def item(self, index: int) -> Example:
        one = self.examples[index // 2]
        if one.label is None:
            hint = "give rows with `prompt`, `completion` and `label`; for pairs take `method: dpo`"
            raise DataError(one.where, "does not say whether its answer is wanted", hint=hint)
        answer = self.examples[(index // 2 + index % 2) % len(self.examples)].messages[-1]
        length = max((place for place, turn in enumerate(one.messages) if turn["role"] == "user"), default=0)
        return replace(one, messages=_mask_prompt((*one.messages[:-1], answer), length))

    def marked(self, sides: TokenisedData) -> TokenisedData:
        """`sides`, which were made of these, with their marks."""
        wanted = np.repeat(np.fromiter((bool(one.label) for one in self.examples), bool, len(self.examples)), 2)
        table = sides.examples
        return replace(sides, examples=Table(table.parts, table.places, table.chosen, wanted))


def whole_pairs(sides: TokenisedData) -> TokenisedData:
    """Those of `sides`, which were made of `Sides`, of which both are there: of the others one was too long. Raises
    DataError where none is."""
    sources = sides.examples.sources
    if len(split := sources[1:][np.diff(sources) == 0]):
        found = "its response has several turns, and the chat template rewrites the earlier ones"
        raise DataError(sides.examples.places[int(split[0])], found, hint="set `data.mask_history=true`")
    pairs, counts = np.unique(sources // 2, return_counts=True)
    found = sides.examples.only(np.isin(sources // 2, pairs[counts == 2]))
    if not len(found):
        hint = "raise `data.max_length`, or set `data.over_long: truncate`"
        raise DataError("data", "no pair has two answers that fit into `data.max_length`", hint=hint)
    return replace(sides, examples=found, num_dropped=len(np.unique(found.collect("dropped_S") // 2)))


def pair_rows(pairs: Table) -> PackedRows:
    """A row for each of `pairs`, which are `whole_pairs`."""
    return PackedRows(pairs, np.arange(len(pairs)), np.arange(0, len(pairs) + 1, 2))


def better_rows(pairs: Table) -> PackedRows:
    """A row for the better side of each, or of marked answers for each that is wanted."""
    members = np.arange(0, len(pairs), 2)
    if pairs.wanted is not None:
        members = members[pairs.wanted[pairs.sources[members]]]
    return PackedRows(pairs, members, np.arange(len(members) + 1))
