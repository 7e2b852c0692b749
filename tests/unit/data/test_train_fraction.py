"""`data.train_fraction` selects nested subsets of whole groups, and leaves the validation set alone."""

from collections import Counter

import pytest

from lmray.data.examples import read_examples
from lmray.data.spec import DataSpec
from lmray.testing.jobs import write_jsonl

ROWS = [{"prompt": f"q{index // 2}", "completion": f"a{index}", "topic": index // 4} for index in range(80)]


def read(tmp_path, rows=ROWS, **spec):
    halves = [write_jsonl(tmp_path / f"{half}.jsonl", rows[half::2]) for half in (0, 1)]
    return read_examples(DataSpec(train=[{"source": str(path)} for path in halves], **spec))


def completions(examples) -> set[str]:
    return {example.completion for example in examples}


@pytest.mark.parametrize(
    ("grouping", "column", "size"), [({"by_prompt": True}, "prompt", 2), ({"by": "topic"}, "topic", 4)]
)
def test_fractions_are_nested_whole_groups_with_one_validation_set(tmp_path, grouping, column, size):
    split = {"split": 0.2, "by_content": False, **grouping}
    whole = larger = read(tmp_path, eval=split)
    for fraction, count in ((0.5, 32), (0.25, 16), (0.125, 8), (0.001, size)):
        part = read(tmp_path, eval=split, train_fraction=fraction)
        assert len(part.train) == count and completions(part.train) < completions(larger.train)
        assert set(Counter(example.columns[column] for example in part.train).values()) == {size}
        assert completions(part.eval) == completions(whole.eval)
        assert +Counter(part.dropped) == {"by `train_fraction`": 64 - count}
        assert f"{32 - count // 2} omitted by `train_fraction`, 8 held out" in part.formats[0]
        larger = part


def test_the_seed_selects_other_rows(tmp_path):
    first, second = (read(tmp_path, train_fraction=0.25, seed=seed) for seed in (0, 1))
    assert completions(first.train) != completions(second.train)


def test_rows_that_all_share_a_prompt_are_selected_one_by_one(tmp_path):
    assert len(read(tmp_path, [row | {"prompt": "A poem."} for row in ROWS], train_fraction=0.25).train) == 20
