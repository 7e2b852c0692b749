"""What a job for somebody's own data says, as its data and machine have it."""

from __future__ import annotations

import numpy as np
import pytest

from lmray.config import is_name
from lmray.job import load
from lmray.storage.files import write_json
from lmray.storage.store import run_folder
from lmray.testing.jobs import write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.scaffold import draft_train, held_out_share, length_for, name_of, steps_of


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("faq.csv", "faq"),
        ("data/My FAQ (v1.2) [final].jsonl.gz", "My-FAQ-v1.2-final"),
        ("./chats/*.jsonl", "chats"),
        ("質問/", "質問"),
        ("hf:OWNER/NAME:train", "NAME-train"),
        ("data/dataset_info.json:dolly", "dolly"),
        ("-_.csv", "own-data"),
        ("a" * 100 + ".csv", "a" * 64),
        ("😀.csv", "own-data"),
        ("cafe\u0301.csv", "café"),
    ],
)
def test_a_name_is_made_of_the_sources(source, name):
    assert name_of(source) == name and is_name(name)


@pytest.mark.parametrize(("num", "share"), [(1, None), (2, 0.2), (199, 0.2), (200, 0.1), (5000, 0.1), (100_000, 0.005)])
def test_enough_is_held_out_and_not_too_much(num, share):
    assert held_out_share(num) == share


@pytest.mark.parametrize(
    ("lengths", "positions", "expected"),
    [
        ([40, 50], 1024, 64),
        ([64], None, 64),
        ([100] * 995 + [140] * 5, 1024, 192),
        ([100] * 999 + [9000], 8192, 128),
        ([900], 512, 512),
    ],
)
def test_rows_are_as_long_as_examples_but_for_a_few(lengths, positions, expected):
    assert length_for(np.array(lengths), positions) == expected


@pytest.mark.parametrize(
    ("num_rows", "fitting", "on_gpu", "expected"),
    [
        (1, 500, False, (10, 2, 4)),
        (80, 1, False, (6, 1, 8)),
        (800, 7, True, (3, 4, 2)),
        (16_000, None, True, (1, 1, 8)),
        (240, 0, False, (3, 1, 8)),
    ],
)
def test_few_rows_are_seen_more_often_and_a_step_has_as_many(num_rows, fitting, on_gpu, expected):
    chosen = steps_of(num_rows, fitting, on_gpu=on_gpu)
    assert tuple(chosen.values()) == expected and chosen["rows"] * chosen["accumulation"] == 8


def test_a_name_that_another_run_has_gets_a_number(tmp_path, tiny_model):
    def drafted(row: dict):
        data = write_jsonl(tmp_path / "faq.jsonl", [row] * 4)
        path = tmp_path / "job.yaml"
        path.write_text(draft_train([str(data)], model=str(tiny_model), name="faq").text, encoding="utf-8")
        return load(path)

    first = drafted({"prompt": "one?", "completion": "1"})
    write_json(run_folder(first) / "plan.json", make_plan(first).to_json())
    assert drafted({"prompt": "one?", "completion": "1"}) == first, "the same run goes on"
    other = drafted({"prompt": "two?", "completion": "2"})
    assert (other.name, other.output.artifact) == ("faq-2", "faq-2")


@pytest.mark.parametrize(("count", "packing"), [(40, False), (1200, True)])
def test_few_examples_are_seen_one_by_one_in_enough_steps(tmp_path, tiny_model, count, packing):
    data = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": f"{one}?", "completion": "1"} for one in range(count)])
    path = tmp_path / "job.yaml"
    path.write_text(draft_train([str(data)], model=str(tiny_model), name="few").text, encoding="utf-8")
    job = load(path)
    assert job.data.packing == packing and make_plan(job).steps >= 30


def test_one_example_is_trained_on_and_nothing_held_out(tmp_path, tiny_model):
    data = write_jsonl(tmp_path / "one.jsonl", [{"prompt": "one?", "completion": "1"}])
    path = tmp_path / "job.yaml"
    path.write_text(draft_train([str(data)], model=str(tiny_model), name="one").text, encoding="utf-8")
    job = load(path)
    assert job.data.eval is None and make_plan(job).steps == 2
