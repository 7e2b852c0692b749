"""The n-gram index of prompt lookup, without a model."""

from __future__ import annotations

import random

from lmray.inference.engines._native.speculation.prompt_lookup import _NgramIndex


def propose(tokens: list[int], num: int = 4, sizes: range = range(3, 1, -1)) -> list[int]:
    return _NgramIndex(sizes).lookup(tokens, num)


def test_continuation_of_the_last_ngram_is_proposed():
    assert propose([1, 2, 3, 4, 5, 6, 7, 1, 2, 3]) == [4, 5, 6, 7]
    assert propose([1, 2, 3, 4, 9, 2, 3]) == [4, 9, 2, 3], "falls back to a bigram"
    assert propose([1, 2, 3, 8, 2, 3, 9, 1, 2, 3]) == [8, 2, 3, 9], "the longest n-gram wins"
    assert propose([5, 1, 2, 3, 8, 1, 2, 3, 9, 1, 2, 3]) == [9, 1, 2, 3], "the last occurrence wins"
    assert propose([7, 1, 2, 1, 2, 1, 2], 5) == [1, 2, 1, 2, 1], "a loop is continued"
    assert propose([4, 4, 4], 3) == [4, 4, 4]
    assert propose([1, 2, 3, 4]) == propose([3]) == propose([]) == []


def test_incremental_index_matches_a_fresh_one():
    source = random.Random(0)
    tokens = [source.randrange(3) for _ in range(120)]
    growing = _NgramIndex(range(3, 1, -1))
    num_seen = 0
    while num_seen < len(tokens):
        num_seen += source.randrange(1, 4)
        assert growing.lookup(tokens[:num_seen], 6) == propose(tokens[:num_seen], 6)
