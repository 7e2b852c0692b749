"""The vectorized split matches a naive reference."""

import hashlib
import random

import numpy as np
import pytest

from lmray.data.base import Example
from lmray.data.spec import EvalData
from lmray.data.splitting.split import get_group_id, select_validation


def slow_held_out(examples: list[Example], spec: EvalData) -> list[bool]:
    """Takes groups in the order of the SHA-256 of seed and name until there are enough. Without a column, each location
    is a group, named by order of appearance."""
    assert spec.split is not None
    groups = [str(one.columns[spec.by]) if spec.by else one.where for one in examples]
    names = {group: group if spec.by else str(number) for number, group in enumerate(dict.fromkeys(groups))}
    chosen: list[str] = []
    for group in sorted(names, key=lambda group: hashlib.sha256(f"{spec.seed} {names[group]}".encode()).digest()):
        if sum(map(groups.count, chosen)) >= spec.split * len(examples):
            break
        chosen.append(group)
    return [group in chosen for group in groups]


@pytest.mark.parametrize("by", [None, "topic"])
@pytest.mark.parametrize("split", [0.01, 0.2, 0.5, 0.99])
def test_whole_groups_are_held_out_in_the_order_of_their_digests(split, by):
    chance = random.Random(f"{split} {by}")
    for seed in range(5):
        places = [f"file:{number}" for number in range(40)] + [
            f"file:{number}" for number in range(10)
        ]  # with duplicates
        examples = [Example((), place, {"topic": chance.choice(("赤", "b", 3, None))}) for place in places]
        spec = EvalData(split=split, by=by, seed=seed, by_content=False)
        numbers = np.array([get_group_id(one, spec) for one in examples], dtype=np.uint64)
        assert select_validation(numbers, spec).tolist() == slow_held_out(examples, spec)
