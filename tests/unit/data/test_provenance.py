"""Model-generated rows are trained on, never evaluated on, and never across the split from a parent."""

from __future__ import annotations

import pytest

from lmray.components.recipes.base import list_parents
from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.data.provenance import make_provenance
from lmray.data.spec import DataSpec
from lmray.data.splitting.group_ids import hash_prompt
from lmray.errors import DataError
from lmray.testing.jobs import write_jsonl

REAL = [{"prompt": f"q{index}", "completion": f"a{index}", "topic": f"t{index % 5}"} for index in range(10)]


def source(path, rows) -> dict[str, str]:
    return {"source": str(write_jsonl(path, rows))}


def completions(examples) -> list[str]:
    return [example.completion for example in examples]


@pytest.fixture
def real(tmp_path):
    return source(tmp_path / "real.jsonl", REAL)


@pytest.fixture
def generated(real):
    """Two rows for each real one, with its completion."""
    return [
        {"prompt": f"{word} {index}", "completion": parent.completion}
        | {"provenance": make_provenance([index, hash_prompt(parent, None)][:: 1 if word == "say" else -1])}
        for index, parent in enumerate(read_examples(DataSpec(train=[real])).train)
        for word in ("say", "tell")
    ]


@pytest.mark.parametrize("grouping", [{}, {"by": "topic"}, {"by_prompt": True}])
@pytest.mark.parametrize("layout", ["after", "before", "one file"])
def test_the_split_is_that_of_the_real_rows_and_their_children_follow(tmp_path, real, generated, grouping, layout):
    split, new = {"split": 0.4, "by_content": False, **grouping}, source(tmp_path / "new.jsonl", generated)
    mixed = source(tmp_path / "mixed.jsonl", [*generated[:7], *REAL, *generated[7:]])
    train = {"after": [real, new], "before": [new, real], "one file": [mixed]}[layout]
    alone, both = (read_examples(DataSpec(train=sources, eval=split)) for sources in ([real], train))
    assert [example.messages for example in both.eval] == [example.messages for example in alone.eval]
    assert sorted(completions(both.train)) == sorted(3 * completions(alone.train))
    assert {reason: count for reason, count in both.dropped.items() if count} == {
        "model-generated, of the validation set": 8
    }
    assert any("20 of them model-generated, 8 of those dropped" in line for line in both.formats)
    assert all("provenance" not in columns for columns in both.findings["unused_columns"].values())


@pytest.mark.parametrize(("earlier", "later"), [("Be brief.", "Be kind."), ("Be brief.", None), (None, "Be kind.")])
def test_child_of_a_validation_row_is_dropped_after_the_system_message_has_changed(tmp_path, earlier, later):
    def make_turns(system, question):
        turns = [{"role": "user", "content": question}, {"role": "assistant", "content": "a"}]
        return [{"role": "system", "content": system}, *turns] if system else turns

    provenance = make_provenance(list_parents(Example(tuple(make_turns(earlier, "held out")), "real:1")))
    rows = [{"messages": make_turns(earlier, "reworded"), "provenance": provenance}]
    train = [source(tmp_path / "new.jsonl", rows), source(tmp_path / "real.jsonl", REAL[:1])]
    held_out = source(tmp_path / "eval.jsonl", [{"messages": make_turns(later, "held out")}])
    assert completions(read_examples(DataSpec(train=train, eval={"sources": [held_out]})).train) == ["a0"]


def test_rows_whose_input_is_their_system_message_are_not_each_others_parents(tmp_path):
    def make_turns(document):
        turns = [("system", document), ("user", "Summarize."), ("assistant", document.upper())]
        return [{"role": role, "content": content} for role, content in turns]

    provenance = make_provenance(list_parents(Example(tuple(make_turns("a")), "real:1")))
    rows = [{"messages": make_turns("a")}, {"messages": make_turns("like a"), "provenance": provenance}]
    held_out = source(tmp_path / "eval.jsonl", [{"messages": make_turns("b")}])
    splits = read_examples(DataSpec(train=[source(tmp_path / "rows.jsonl", rows)], eval={"sources": [held_out]}))
    assert completions(splits.train) == ["A", "LIKE A"]


def test_validation_sources_lose_their_generated_rows_and_exclude_their_children(tmp_path, generated):
    held_out, new = source(tmp_path / "eval.jsonl", [REAL[0], generated[5]]), source(tmp_path / "new.jsonl", generated)
    splits = read_examples(DataSpec(train=[new], eval={"sources": [held_out]}))
    assert completions(splits.eval) == ["a0"] and len(splits.train) == 18 and "a0" not in completions(splits.train)
    assert splits.num_read == 18 + 1 + sum(splits.dropped.values())


def test_a_generated_row_of_a_held_out_group_is_dropped(tmp_path, real):
    rows = [row | {"prompt": "new", "provenance": {"model_generated": True}} for row in REAL]
    train = [real, source(tmp_path / "new.jsonl", rows)]
    splits = read_examples(DataSpec(train=train, eval={"split": 0.4, "by": "topic", "by_content": False}))
    assert len(splits.train) == 12 and set(completions(splits.eval)).isdisjoint(completions(splits.train))


def test_without_real_rows_there_is_no_validation_set(tmp_path, real, generated):
    new = source(tmp_path / "new.jsonl", generated)
    for spec in (DataSpec(train=[new], eval={"split": 0.2}), DataSpec(train=[real], eval={"sources": [new]})):
        with pytest.raises(DataError, match=r"(?s)every row is model-generated.*data\.eval=null"):
            read_examples(spec)


def test_other_splits_group_a_row_with_its_first_parent(tmp_path, real, generated):
    examples = read_examples(DataSpec(train=[real, source(tmp_path / "new.jsonl", generated[1:2])])).train
    assert hash_prompt(examples[-1], None) == hash_prompt(examples[-1], "topic") == hash_prompt(examples[0], None)


def test_a_users_own_provenance_column_changes_nothing(tmp_path, real):
    own = source(tmp_path / "own.jsonl", [row | {"provenance": {"parents": ["wiki"]}} for row in REAL])
    plain, marked = (read_examples(DataSpec(train=[item], eval={"split": 0.4})) for item in (real, own))
    assert marked.digest == plain.digest and marked.dropped == plain.dropped


@pytest.mark.parametrize("grouping", [{}, {"by": "topic"}])
def test_a_train_fraction_keeps_children_with_their_parents(tmp_path, real, generated, grouping):
    train = [real, source(tmp_path / "new.jsonl", generated)]
    splits = read_examples(DataSpec(train=train, eval={"split": 0.2, **grouping}, train_fraction=0.5))
    parents = {example.completion for example in splits.train if "provenance" not in example.columns}
    assert 0 < len(parents) < 8 and set(completions(splits.train)) == parents
