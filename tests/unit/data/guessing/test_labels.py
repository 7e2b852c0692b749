"""From a column of labels to the choices of a job."""

import json

import datasets
import openpyxl
import pytest

from lmray.data.base import DataRow
from lmray.data.cells.spellings import find_alike
from lmray.data.examples import read_examples
from lmray.data.guessing.guess import inspect_source
from lmray.data.guessing.labels import _count_cells, _judge, read_labels
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.spec import DataSource, DataSpec, PromptSource
from lmray.errors import DataError
from lmray.generate.choices import guess_prompt_mapping
from lmray.testing.jobs import write_jsonl


def make_dataset(labels, feature):
    features = datasets.Features(text=datasets.Value("string"), label=feature)
    return datasets.Dataset.from_dict({"text": list(map(str, range(len(labels)))), "label": labels}, features=features)


def find_labels(cells, column):
    """The labels among the cells of one column, without a file."""
    return _judge([_count_cells(cells)], column)


def read_completions(source, mapping):
    return [
        one.completion for one in read_examples(DataSpec(train=(DataSource(source=source, mapping=mapping),))).train
    ]


@pytest.mark.parametrize(
    "cells",
    [
        ("-1", "0", "1"),
        ("-1", "1"),
        ("-1", "-2", "0", "1", "2"),
        ("010", "1.1", "1.10", "10"),
        ("A", "a"),
        ("C", "C#", "C++"),
        ("Billing", "Misc."),
        ("Food", "Food, drink", "Travel"),
        ("1", "1,5", "5"),
        ("it/other", "it/printer", "other"),
    ],
)
def test_distinct_labels_stay_as_they_are(cells):
    labels = find_labels(cells * 3, "label")
    assert labels.choices == cells
    assert labels.rename is None


@pytest.mark.parametrize(
    ("label", "other"),
    [("1", 1.0), ("café", "cafe\u0301"), ("Misc", "misc."), ("a b", "a\xa0 b"), ("ab", "ab\u200b"), ("カード", "ｶｰﾄﾞ")],
)
def test_spellings_of_one_label_are_merged(tmp_path, label, other):
    cells = [other, label, label, "2", "2", "2"]
    path = write_jsonl(tmp_path / "rows.jsonl", [{"text": "?", "label": cell} for cell in cells])
    labels = find_labels(cells, "label")
    assert label in labels.notes[0]
    assert read_completions(str(path), labels.to_decision("text", "label")) == [label] * 3 + ["2"] * 3


def test_doubtful_spellings_are_only_named():
    labels = ["card lost", "card_lost", "-1", "1", "A-", "A", "1-2", "12"]
    assert find_labels(labels * 3, "label").rename is None
    assert find_alike(labels) == [["card lost", "card_lost"]]


@pytest.mark.parametrize("join", [", ".join, "|".join, "、".join, "/".join, list, json.dumps, repr])
def test_several_labels_in_a_cell_are_no_choices(join):
    labels = find_labels(map(join, [["x"], ["y"], ["x", "y"], ["y", "x"]] * 3), "label")
    assert labels.has_several and not labels.choices
    assert len(labels.rename) == 1


def test_a_ranking_keeps_its_order():
    assert find_labels(["x, y", "y, x"] * 6, "order").rename is None


def test_free_answers_are_left_alone_and_a_stray_one_is_named():
    for cells in (range(-1, 50), ["Yes, it is.", "No, it is not."] * 5):
        labels = find_labels(cells, "answer")
        assert not (labels.choices or labels.rename or labels.notes)
    assert "ask Bob" in find_labels(["x", "y"] * 9 + ["ask Bob " * 5], "label").notes[0]


def test_minus_one_is_no_label_among_indices_or_in_a_whole_test_file(tmp_path):
    assert find_labels([-1, 0, 1, 2] * 3, "label").rename == {"-1": None}
    write_jsonl(tmp_path / "train.jsonl", [{"label": 0}, {"label": 1}] * 3)
    write_jsonl(tmp_path / "test.jsonl", [{"label": -1}] * 3)
    labels = read_labels([DataSource(source=str(tmp_path))], ["label"])
    assert labels.choices == ("0", "1")
    assert labels.unlabelled == (str(tmp_path),)


def test_a_class_label_has_its_names(tmp_path, monkeypatch):
    dataset = make_dataset([1, -1, 0], datasets.ClassLabel(names=["good", "bad"]))
    dataset.to_parquet(tmp_path / "rows.parquet")
    dataset.save_to_disk(tmp_path / "saved")
    monkeypatch.setattr(datasets, "load_dataset", lambda *args, **options: dataset)
    for source in (str(tmp_path / "rows.parquet"), str(tmp_path / "saved"), "hf:owner/name"):
        labels = read_labels([DataSource(source=source)], ["label"])
        assert read_completions(source, labels.to_decision("text", "label")) == ["bad", "good"]

    make_dataset([0], datasets.ClassLabel(names=["bad", "good"])).to_parquet(tmp_path / "other.parquet")
    both = DataSource(source=str(tmp_path / "*.parquet"))
    assert read_completions(both.source, read_labels([both], ["label"]).to_decision("text", "label")) == [
        "bad",
        "bad",
        "good",
    ]

    bare = DataSource(source=str(write_jsonl(tmp_path / "bare.jsonl", [{"text": "a", "label": 0}])))
    labels = read_labels([DataSource(source=str(tmp_path / "rows.parquet")), bare], ["label"] * 2)
    assert read_completions(bare.source, labels.to_decision("text", "label")) == ["good"]
    with pytest.raises(DataError, match="class names"):
        read_labels([both, bare], ["label"] * 2)


@pytest.mark.parametrize(
    ("names", "rename", "expected"),
    [
        ("c a b", None, "c a b"),
        ("c a b", {"a": "first"}, "c first b"),
        # Earlier releases wrote the names of the first file into the job.
        ("c a b", {"0": "a", "1": "b", "2": "c"}, "c a b"),
        ("new a b", {"0": "a", "1": "b"}, "new a b"),
        ("x y a", {"0": "a", "1": "b"}, "x y a"),
        ("1 2 3", {"0": "1", "1": "2", "2": "3"}, "1 2 3"),
        ("3 1 2", {"0": "1", "1": "2", "2": "3"}, "3 1 2"),
        # The user has edited them.
        ("a b c", {"0": "first", "1": "b", "2": "b"}, "first b b"),
        ("a b c", {"0": "c"}, "c b c"),
    ],
)
def test_an_index_means_the_name_in_its_own_file(tmp_path, names, rename, expected):
    source = str(tmp_path / "rows.parquet")
    make_dataset([0, 1, 2, -1], datasets.ClassLabel(names=names.split())).to_parquet(source)
    assert read_completions(source, Columns(prompt="text", completion="label", rename=rename)) == expected.split()


def test_a_class_label_may_point_to_choices_or_be_asked_for_as_an_index():
    row = DataRow("a:1", {"text": "Which?", "options": ["x", "y", "z"], "label": 0}, {"label": ("C", "A", "B")})
    mapping = Columns(prompt="text", completion="label", choices="options")
    assert mapping.to_example(row).completion == "z"
    assert mapping.to_example(DataRow("a:1", row.value, {"label": ("one", "two", "three")})).completion == "x"
    assert Decision(choices=("0", "1", "2")).to_example(row).completion == "0"
    assert "`C` is read as `other`" in str(Decision(rename={"0": "other"}).describe_unused(row))
    with pytest.raises(DataError, match="no name"):
        Decision().to_example(DataRow("a:1", {"text": "a", "label": 3}, row.class_names))


def test_a_list_of_class_labels_has_their_names(tmp_path):
    source = str(tmp_path / "rows.parquet")
    make_dataset([[0, 1]], [datasets.ClassLabel(names=["joy", "fear"])]).to_parquet(source)
    rename = read_labels([DataSource(source=source)], ["label"]).rename
    assert read_completions(source, Columns(prompt="text", completion="label", rename=rename)) == ['["joy", "fear"]']


def test_a_cover_sheet_or_labels_alone_are_no_plain_text(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["Quarterly report"])
    book.active.append(["Made by the help desk in spring"])
    sheet = book.create_sheet("Tickets")
    for cell in ["label", *["lost my card", "wrong amount paid"] * 15]:
        sheet.append([cell])
    book.save(tmp_path / "book.xlsx")

    with pytest.raises(DataError, match="Tickets"):
        inspect_source(str(tmp_path / "book.xlsx"))
    with pytest.raises(DataError, match="`label`"):
        inspect_source(str(tmp_path / "book.xlsx"), sheet="Tickets")

    with pytest.raises(DataError, match=r"(?s)cover.*Tickets"):
        guess_prompt_mapping(PromptSource(source=str(tmp_path / "book.xlsx")), [], option="")
    chosen = PromptSource(source=str(tmp_path / "book.xlsx"), sheet="Sheet")
    assert guess_prompt_mapping(chosen, [], option="") == Columns(prompt="Quarterly report")


def test_minus_one_is_no_label_among_words():
    labels = find_labels(["good", "苦情", -1] * 3, "label")
    assert labels.choices == ("good", "苦情")
    assert labels.rename == {"-1": None}
