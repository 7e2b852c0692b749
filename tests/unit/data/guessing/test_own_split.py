"""The row filter, and the split that the user's data has in its file names or columns."""

from __future__ import annotations

from pathlib import Path

import pytest

from lmray.config import Document, decode
from lmray.config.decode import with_overrides
from lmray.config.tree import merge
from lmray.data.examples import read_examples
from lmray.data.guessing.guess import inspect_source
from lmray.data.guessing.own_split import check_ratings, find_group, find_own_split
from lmray.data.mappings.columns import Columns
from lmray.data.readers.folder_splits import find_held_out_files
from lmray.data.spec import DataSource, DataSpec
from lmray.errors import ConfigError, DataError
from lmray.testing.jobs import write_jsonl


@pytest.fixture(autouse=True)
def _work_in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name: str, **columns: list) -> str:
    cells = zip(*columns.values(), strict=True)
    rows = [
        {"prompt": f"q{n}", "completion": f"a{n}", **dict(zip(columns, one, strict=True))}
        for n, one in enumerate(cells)
    ]
    return str(write_jsonl(Path(name), rows))


def read(**data):
    return read_examples(decode(DataSpec, Document("data", data)))


def list_numbers(examples) -> list[int]:
    return [int(example.completion[1:]) for example in examples]


@pytest.mark.parametrize(
    ("conditions", "kept"),
    [
        ({"split": "train"}, [0, 1]),
        ({"split": ["test", None]}, [2, 3]),
        ({"rating": 4}, [0, 1]),
        ({"rating": {"min": 1, "max": 1}}, [2]),
        ({"meta.ok": True, "rating": {"min": 2}}, [1]),
    ],
)
def test_a_filter_keeps_rows_and_the_plan_counts_the_others(conditions, kept):
    meta = [{"ok": False}, {"ok": "TRUE"}, {"ok": True}, None]
    source = write("a.jsonl", split=["train", " Train", "test", ""], rating=["4", 4.0, 1, None], meta=meta)
    examples = read(train=[{"source": source, "filter": conditions, "max_rows": 3}])
    assert list_numbers(examples.train) == kept
    assert f"{4 - len(kept)} more left out by `filter`" in examples.formats[0]


@pytest.mark.parametrize(
    ("conditions", "error", "fact"),
    [
        ({"splt": [None]}, DataError, "did you mean `split`"),
        ({"split": "dev"}, DataError, "`train`, `test`"),
        ({"rating": {"min": 3}}, DataError, r"a.jsonl:2: column `rating`.*4/5"),
        ({"rating": {"above": 3}}, ConfigError, "`min` and `max`"),
        ({"rating": []}, ConfigError, "a list of values"),
    ],
)
def test_a_wrong_filter_is_an_error(conditions, error, fact):
    source = write("a.jsonl", split=["train", "test"], rating=[4, "4/5"])
    with pytest.raises(error, match=fact):
        read(train=[{"source": source, "filter": conditions}])


@pytest.mark.parametrize(
    ("column", "values", "train", "held_out"),
    [
        ("split", ["train", "validation", "test", "Train", None, "unsupervised"], [0, 3, 4], [1]),
        ("part", ["train"] * 1001 + ["test"], list(range(1001)), [1001]),
        ("is_test", [0, 1, 0], [0, 2], [1]),
        ("meta", [{"split": "train"}, {"split": "dev"}], [0], [1]),
        ("topic", ["training", "testing"], [0, 1], []),
        ("subset", ["math", "code_eval"], [0, 1], []),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_split_column_divides_the_rows(column, values, train, held_out):
    own = find_own_split([DataSource(source=write("a.jsonl", **{column: values}))])
    examples = read(train=own.train, eval={"sources": own.held_out} if own.held_out else None)
    assert (list_numbers(examples.train), list_numbers(examples.eval)) == (train, held_out)
    assert any("unsupervised" in note for note in own.notes) == ("unsupervised" in values)
    assert "marked" not in examples.findings


@pytest.mark.parametrize(
    ("names", "held_out"),
    [
        ("train.csv test.csv dev.csv", {"test.csv": "test", "dev.csv": "validation"}),
        ("faq.csv faq_test.csv", {"faq_test.csv": "test"}),
        ("faq.csv test.csv", {"test.csv": "test"}),
        ("train/a.csv test/a.csv", {"test/a.csv": "test"}),
        ("hf:a/b:train hf:a/b:test", {"hf:a/b:test": "test"}),
        ("test_run/a.csv test_run/train.csv", {}),
        ("dev_tickets.csv ops_tickets.csv", {}),
        ("test.csv dev.csv", {}),
    ],
)
def test_file_names_tell_the_split(names, held_out):
    assert find_held_out_files(names.split()) == held_out


def test_a_glob_is_divided_and_a_written_job_is_warned():
    for name in ("train-0.jsonl", "train-1.jsonl", "test-0.jsonl"):
        write(name, split=["train", "test"] if name == "test-0.jsonl" else ["train"])
    own = find_own_split([DataSource(source="*.jsonl")])
    assert [[one.source for one in part] for part in (own.train, own.held_out)] == [["train-*.jsonl"], ["test-0.jsonl"]]

    file_warning, column_warning = read(train=[{"source": "*.jsonl"}]).findings["marked"]
    assert "test-0.jsonl" in file_warning and "filter: {split: train}" in column_warning


def test_a_folder_without_a_file_named_train_keeps_its_test_file_apart():
    Path("data").mkdir()
    for name in ("data/tickets.jsonl", "data/test.jsonl"):
        write(name, note=["x"])
    own = find_own_split([DataSource(source="data")])
    assert [Path(one.source).name for one in own.train] == ["tickets.jsonl"]
    assert [Path(one.source).name for one in own.held_out] == ["test.jsonl"]
    assert any("--eval" in note for note in own.notes)

    Path("data/test.jsonl").rename("data/evaluation.jsonl")  # it may be a topic
    assert [one.source for one in find_own_split([DataSource(source="data")]).train] == ["data"]

    Path("data/evaluation.jsonl").rename("data/test.jsonl")
    Path("data/tickets.jsonl").rename("data/train.jsonl")
    assert [one.source for one in find_own_split([DataSource(source="data")]).train] == ["data"]


def test_a_group_column_needs_enough_groups_that_repeat():
    columns = {"id": range(40), "doc_id": [n // 2 for n in range(40)], "session_id": [n // 20 for n in range(40)]}
    source = DataSource(source=write("a.jsonl", **{name: list(values) for name, values in columns.items()}))
    assert find_group([source], ())[0] == "doc_id"
    by, notes = find_group([source], ["doc_id"])
    assert by is None and "data.eval.by=session_id" in notes[0]


def test_the_warning_of_a_rating_has_an_override_that_works():
    source = write("a.jsonl", correctness=[0, 1, 2, 3, 4] * 2)
    (warning,) = check_ratings(inspect_source(source), 0, is_settled=True)
    override = warning.split("'")[1].removeprefix("data.")
    data = with_overrides(Document("data", {"train": [{"source": source}]}), [override]).tree
    assert list_numbers(read(**data).train) == [3, 4, 8, 9]


def test_validation_rows_inherit_the_mapping_unless_they_have_another_format():
    source = write("a.jsonl", context=["c"])
    chat = [{"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}]
    write_jsonl(Path("chat.jsonl"), [{"messages": chat}])
    train = [{"source": source, "mapping": {"prompt": ["context", "prompt"]}}]
    examples = read(train=train, eval={"sources": [{"source": source}, {"source": "chat.jsonl"}]})
    assert [example.messages[0]["content"] for example in examples.eval] == ["context: c\nprompt: q0", "q"]


def test_a_new_way_to_validate_replaces_the_old():
    split = {"data": {"eval": {"split": 0.1, "by": "id", "by_content": True, "stratify": True}}}
    sources = {"data": {"eval": {"sources": [{"source": "a"}]}}}
    assert merge(split, sources) == sources
    assert with_overrides(Document("job", split), ["data.eval.sources=[{source: a}]"]).tree == sources
    assert with_overrides(Document("job", sources), ["data.eval.split=0.2"]).tree == {"data": {"eval": {"split": 0.2}}}
    assert merge(split, {"data": {"eval": {"split": 0.2}}})["data"]["eval"]["by"] == "id"


def test_a_file_whose_rows_are_all_marked_test_is_trained_only_if_there_is_no_other():
    first = DataSource(source=write("a.jsonl", split=["train"]))
    second = DataSource(source=write("b.jsonl", split=["test"]))
    own = find_own_split([first, second])
    assert [[one.source for one in part] for part in (own.train, own.held_out)] == [["a.jsonl"], ["b.jsonl"]]

    alone = find_own_split([second])
    assert (alone.train, alone.held_out) == ([second], []) and "they are trained" in alone.notes[0]


@pytest.mark.parametrize("sources", ["dev.jsonl test.jsonl", "*.jsonl", "."])
def test_training_on_only_validation_and_test_files_is_warned_of(sources):
    write("dev.jsonl", id=[1])
    write("test.jsonl", id=[2])
    own = find_own_split([DataSource(source=source) for source in sources.split()])
    assert any("test.jsonl is named as test data, but is trained on" in note for note in own.notes)


@pytest.mark.parametrize("sources", ["checked.jsonl week.jsonl", "*.jsonl", "."])
def test_a_named_validation_file_is_not_trained_on(sources):
    write("week.jsonl", id=[1])
    write("checked.jsonl", id=[2])
    own = find_own_split([DataSource(source=source) for source in sources.split()], ["./checked.jsonl"])
    assert [source.source for source in own.train] == ["week.jsonl"]


def test_a_file_that_is_named_for_both_purposes_is_divided_by_its_column():
    source = write("a.jsonl", split=["train", "test"])
    own = find_own_split([DataSource(source=source)], [source])
    assert list_numbers(read(train=own.train, eval={"sources": own.held_out}).eval) == [1]


def test_the_plan_warns_of_a_split_column_that_only_the_test_rows_have():
    source = write("a.jsonl", split=[None, None, "test"])
    (warning,) = read(train=[{"source": source}]).findings["marked"]
    assert "filter: {split: null}" in warning


@pytest.mark.parametrize(
    ("name", "values", "advice"),
    [
        ("rating", [1, 2, 3, 4, 5] * 4 + ["N/A"], ["check and add", "4", "5"]),
        ("rating", ["1/5", "2/5", "5/5"], ["check and add", "{rating: 5/5}"]),
        ("quality", ["low", "medium", "high"], ["check and add", "{quality: high}"]),
        ("grade", list("ABCDF"), ["`A`, `B`", "{grade: [VALUES]}"]),
        ("feedback", ["bad", "wrong", ""], ["`bad`, `wrong`, and empty cells", "{feedback: [VALUES]}"]),
        ("thumbs_down", [True, False], ["{thumbs_down: [VALUES]}"]),
        ("thumbs", ["down", ""], ["`down`, and empty cells", "{thumbs: [VALUES]}"]),
    ],
)
def test_a_filter_names_only_ratings_that_are_known_to_be_good(tmp_path, name, values, advice):
    rows = [{"prompt": f"Why {n}?", "completion": f"As {n}.", name: values[n % len(values)]} for n in range(63)]
    source = inspect_source(str(write_jsonl(tmp_path / "a.jsonl", rows)), mapping=Columns())
    (warning,) = check_ratings(source, 0, is_settled=True)
    hint = warning.partition("every row is trained")[2]
    assert all(part in hint for part in advice) and "N/A" not in hint
