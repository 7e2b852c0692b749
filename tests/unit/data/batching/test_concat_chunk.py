"""Concatenate and chunk: full sequences, no lost token, each token predicted once, random access."""

import numpy as np
import pytest

from lmray.data.batching.batch import collate
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.data.tokenization.table import IGNORED, TokenizedExample, TokenShard, TokenTable

LENGTHS = (7, 3, 25, 2, 11)


def documents(lengths=LENGTHS) -> list[TokenizedExample]:
    """Documents with distinct, fully supervised tokens."""
    starts = np.cumsum([0, *lengths])
    ids = [np.arange(start, start + length) for start, length in zip(starts, lengths, strict=False)]
    return [TokenizedExample(one, one, f"doc:{number}") for number, one in enumerate(ids, 1)]


def naive_rows(ids: list[int], length: int) -> list[list[int]]:
    rows = []
    while len(ids) > 1:
        rows.append(ids[:length])
        ids = ids[length - 1 :]
    return rows


@pytest.mark.parametrize("apart", [False, True])
@pytest.mark.parametrize("length", [8, 9, 16, 48, 100])
def test_sequences_are_full_and_no_token_is_lost(length, apart):
    stream = ChunkedDataset(documents(), max_length=length, isolate_examples=apart)
    got = [[int(token) for one in row for token in one.input_ids] for row in stream]
    assert got == naive_rows(list(range(sum(LENGTHS))), length)
    assert all(len(row) == length for row in got[:-1])


@pytest.mark.parametrize("length", [8, 9, 16, 100])
def test_each_token_but_the_first_is_predicted_once(length):
    predicted = []
    for row in ChunkedDataset(documents(), max_length=length, isolate_examples=False):
        (one,) = row
        assert one.labels[1:].tolist() == [int(before) + 1 for before in one.input_ids[:-1]]
        predicted += one.labels[1:].tolist()
    assert predicted == list(range(1, sum(LENGTHS)))


@pytest.mark.parametrize("length", [8, 9, 16, 100])
def test_isolated_documents_do_not_predict_each_other(length):
    rows = list(ChunkedDataset(documents(), max_length=length, isolate_examples=True))
    firsts = np.cumsum([0, *LENGTHS])[:-1].tolist()
    predicted = [label for row in rows for one in row for label in one.labels[1:].tolist()]
    assert predicted == [token for token in range(sum(LENGTHS)) if token not in firsts]
    batch = collate(rows[:1], pad_token_id=0)
    assert [int(place) for place in batch.position_ids_BT[0][:8]] == [0, 1, 2, 3, 4, 5, 6, 0]


def test_sequence_reports_its_source_rows():
    assert ChunkedDataset(documents(), max_length=9, isolate_examples=False)[0][0].where == "doc:1 to doc:2"
    assert [one.where for one in ChunkedDataset(documents(), max_length=9, isolate_examples=True)[0]] == [
        "doc:1",
        "doc:2",
    ]


def test_table_gives_the_same_sequences_by_index():
    table = TokenTable(
        [TokenShard.from_examples(documents()[:2], [0, 1]), TokenShard.from_examples(documents()[2:], [2, 3, 4])]
    )
    of_table, of_list = (ChunkedDataset(one, max_length=9, isolate_examples=False) for one in (table, documents()))
    assert list(of_table) == list(of_list) and of_table[-1] == of_list[len(of_list) - 1]
    assert of_table[1:3] == [of_list[1], of_list[2]]
    with pytest.raises(IndexError):
        of_table[len(of_table)]


def test_sequence_without_supervised_tokens_is_dropped():
    prompt = TokenizedExample(np.arange(40), np.full(40, IGNORED), "chat:1")
    prompt.labels[-3:] = prompt.input_ids[-3:]
    rows = list(ChunkedDataset([*documents((9,)), prompt], max_length=8, isolate_examples=False))
    assert all(sum(one.num_supervised for one in row) > 0 for row in rows)
    assert sum(one.num_supervised for row in rows for one in row) == 8 + 3
