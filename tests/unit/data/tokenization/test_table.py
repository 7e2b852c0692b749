import numpy as np
import pytest

from lmray.data.caching.row_locations import RowLocations
from lmray.data.tokenization.table import IGNORED, TokenizedExample, TokenShard, TokenTable


def example(*ids: int) -> TokenizedExample:
    return TokenizedExample(np.array(ids), np.array([IGNORED, *ids[1:]]))


PARTS = [
    TokenShard.from_examples([example(1, 2), example(3)], [0, 0]),
    TokenShard.from_examples([], []),
    TokenShard.from_examples([example(4, 5, 6)], [1]),
]


def test_shards_form_one_sequence():
    table = TokenTable(PARTS)
    assert list(table) == [example(1, 2), example(3), example(4, 5, 6)]
    assert table[-1] == table[2] and table[1:] == [table[1], table[2]]
    assert table.lengths.tolist() == [2, 1, 3]
    for beyond in (3, -4):
        with pytest.raises(IndexError):
            table[beyond]


def test_examples_know_their_source():
    table = TokenTable(PARTS, RowLocations.from_strings(["file:1", "file:2"]))
    assert [one.where for one in table] == ["file:1", "file:1", "file:2"]
    assert [one.where for one in TokenTable(PARTS)] == ["", "", ""]
    joined = TokenTable([TokenShard.concatenate(PARTS)], table.locations)
    assert list(joined) == list(table) and [one.where for one in joined] == [one.where for one in table]


def test_a_table_may_be_empty():
    assert list(TokenTable([])) == [] and TokenTable([]).lengths.tolist() == []


def test_tokens_take_four_bytes_each_and_are_not_copied():
    table = TokenTable([TokenShard.from_examples([example(1, 2, 3)] * 100, range(100))])
    (part,) = table.shards
    assert part.ids_N.nbytes + part.labels_N.nbytes == 100 * 3 * 8
    assert np.shares_memory(table[50].input_ids, part.ids_N)


def test_examples_are_equal_by_content():
    assert example(1, 2) == example(1, 2)
    assert example(1, 2) != example(1, 3)
    assert example(1, 2) != TokenizedExample((1, 2), (1, 2))
    assert example(1, 2) != "something else"
