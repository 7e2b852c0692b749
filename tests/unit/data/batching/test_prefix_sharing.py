"""The prefix tree of a micro-batch against a naive set of prefixes, and when it is worth building."""

from __future__ import annotations

import numpy as np
import torch

from lmray.data.batching.batch import Batch, collate
from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.data.tokenization.table import TokenizedExample


def make_batch(*sequences: list[list[int]]) -> Batch:
    return collate([tuple(TokenizedExample(ids, ids) for ids in sequence) for sequence in sequences], pad_token_id=0)


def test_every_token_attends_to_exactly_its_prefix():
    random = np.random.default_rng(0)
    for trial in range(60):  # two token ids give duplicates, nested prefixes and examples inside others
        examples = [random.choice([1, 256], random.integers(1, 7)).tolist() for _ in range(9)]
        attention_cost = [None, 0.0, 1.0][trial % 3]
        batch = make_batch(examples[:4], examples[4:5], examples[5:])
        tree = PrefixSharing(attention_cost=attention_cost).attach_tree(batch, lambda length: length + 2).prefix_tree
        assert tree is not None
        width, mask_BT = tree.input_ids_RS.shape[1], batch.token_mask
        prefixes = [ids[:stop] for ids in examples for stop in range(1, len(ids) + 1)]
        for index, prefix in zip(tree.indices_BT[mask_BT].tolist(), prefixes, strict=True):
            row, query = divmod(index, width)
            keys = [key for key in range(query + 1) if query < tree.ends_RS[row, key]]
            assert tree.input_ids_RS[row, keys].tolist() == prefix
            assert tree.position_ids_RS[row, keys].tolist() == list(range(len(prefix)))
        counts = torch.bincount(tree.indices_BT[mask_BT], minlength=tree.counts_RS.numel())
        assert torch.equal(tree.counts_RS.flatten(), counts) and tree.num_tokens == int((counts > 0).sum())
        if attention_cost is None:
            assert tree.num_tokens == len(set(map(tuple, prefixes)))


def test_tree_is_built_only_if_it_saves_enough():
    def count(sharing: PrefixSharing, num_shared: int) -> int:
        batch = make_batch(*([[7] * num_shared + [token] * (100 - num_shared)] for token in range(1, 5)))
        return sharing.attach_tree(batch).num_computed_tokens

    assert [count(PrefixSharing(min_saving=0.1), shared) for shared in (0, 10, 20)] == [400, 400, 340]
    assert [count(PrefixSharing(), shared) for shared in (0, 1)] == [400, 397]
    assert count(PrefixSharing(0.1, attention_cost=0.01), 20) == 400, "a longer row makes attention cost more"
    assert count(PrefixSharing(0.1, attention_cost=0.0, is_eager=True), 40) == 400, "it would store more scores"
    assert count(PrefixSharing(0.1, attention_cost=0.0, is_eager=True), 80) == 160


def test_pairs_get_rows_of_their_own_if_attention_is_costly():
    batch = make_batch(*([[9] + [prompt] * 50 + [side] * 10 for side in (1, 2)] for prompt in range(3, 7)))
    trees = (PrefixSharing(0.1, attention_cost=cost).attach_tree(batch).prefix_tree for cost in (0.0, 0.01))
    assert [tree and tuple(tree.input_ids_RS.shape) for tree in trees] == [(1, 281), (4, 71)]


def test_examples_beyond_the_length_limit_share_nothing():
    batch = make_batch([[1] * 4 + [2]], [[1] * 4 + [3] * 5], [[1] * 4 + [4]], [[1] * 4 + [3] * 6])
    assert PrefixSharing(max_length=8).attach_tree(batch).num_computed_tokens == 6 + 9 + 10
