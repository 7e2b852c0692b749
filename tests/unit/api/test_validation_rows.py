"""`lmray.new_job` with the user's own validation rows."""

from __future__ import annotations

from pathlib import Path

import datasets
import pytest

import lmray
from lmray.data.examples import read_examples
from lmray.errors import DataError
from lmray.testing.jobs import write_jsonl

TEAMS = ["billing", "hardware", "network"]
ROWS = [{"text": f"The thing in room {number} is wrong.", "label": TEAMS[number % 3]} for number in range(45)]


def encode(rows: list[dict], names: list[str]) -> datasets.Dataset:
    features = datasets.Features(text=datasets.Value("string"), label=datasets.ClassLabel(names=names))
    return datasets.Dataset.from_list([row | {"label": names.index(row["label"])} for row in rows], features)


def list_rows(examples) -> list[dict]:
    return [{"text": example.messages[0]["content"], "label": example.completion} for example in examples]


@pytest.mark.parametrize("form", ["eval", "DatasetDict", "files", "column"])
def test_own_validation_rows_are_used_and_test_rows_are_not(tmp_path, tiny_model, form):
    parts = {"train": ROWS[:30], "validation": ROWS[30:36], "test": ROWS[36:]}
    model = str(tiny_model)
    if form == "eval":
        job = lmray.new_job(parts["train"], eval=parts["validation"], model=model)
    elif form == "DatasetDict":
        splits = {name: encode(rows, TEAMS if name == "train" else TEAMS[::-1]) for name, rows in parts.items()}
        job = lmray.new_job(datasets.DatasetDict(splits.items()), model=model)
    elif form == "files":
        job = lmray.new_job(
            [write_jsonl(tmp_path / f"{name}.jsonl", rows) for name, rows in parts.items()], model=model
        )
    else:
        marked = [row | {"split": name} for name, rows in parts.items() for row in rows]
        job = lmray.new_job(marked, mapping={"prompt": "text", "completion": "label"}, model=model)

    examples = read_examples(job.data)
    assert list_rows(examples.train) == parts["train"]
    assert list_rows(examples.eval) == parts["validation"]
    assert examples.eval[0].question == job.data.question is not None


def test_a_test_file_without_answers_is_neither_trained_nor_validated_on(tmp_path, tiny_model):
    train = write_jsonl(tmp_path / "train.jsonl", [row | {"doc_id": n // 2} for n, row in enumerate(ROWS[:30])])
    test = write_jsonl(Path(tmp_path, "test.jsonl"), [{"text": row["text"]} for row in ROWS[30:]])
    job = lmray.new_job([train, test], model=str(tiny_model))
    assert [source.source for source in job.data.train] == [str(train)]
    assert job.data.eval is not None and job.data.eval.by == "doc_id"

    with pytest.raises(DataError, match=r"test\.jsonl:1: column `label`"):
        lmray.new_job(train, eval=test, model=str(tiny_model))
