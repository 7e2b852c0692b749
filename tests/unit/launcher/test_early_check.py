"""The check of a job that must wait finds what is wrong with its inputs, and nothing that its driver would accept."""

from __future__ import annotations

import json

import pytest

from lmray.config import dump
from lmray.errors import ArtifactError, DataError
from lmray.job import EvaluateJob, SweepJob
from lmray.launcher import early_check
from lmray.launcher.early_check import check_inputs, has_finished
from lmray.testing.jobs import tiny_generate_job, tiny_job, tiny_rows, write_jsonl
from tests.architecture.source import python

WRONG_COLUMNS = {"prompt": "question", "completion": "completion"}


@pytest.fixture
def rows(tmp_path):
    return write_jsonl(tmp_path / "rows.jsonl", tiny_rows())


def make_jobs(tmp_path, source):
    """A job of each kind that is checked, which reads `source`."""
    train = tiny_job(tmp_path, tmp_path, tmp_path / "store", data__train=[source])
    evaluation = {"name": "e", "model": dump(train.model), "data": dump(train.data)}
    evaluation |= {"targets": [{"label": "base"}], "evaluate": {"tasks": ["exact_match"]}}
    space = {"train.learning_rate": {"choice": [0.1, 0.01]}}
    return [
        train,
        SweepJob.model_validate({"name": "s", "job": train, "space": space}),
        EvaluateJob.model_validate(evaluation),
        tiny_generate_job(tmp_path, tmp_path, tmp_path / "store", data__sources=[source]),
    ]


def test_a_missing_file_or_column_is_found_in_every_kind_of_job(tmp_path, rows):
    for job in make_jobs(tmp_path, {"source": str(rows)}):
        check_inputs(job)
    for job in make_jobs(tmp_path, {"source": str(tmp_path / "gone.jsonl")}):
        with pytest.raises(DataError, match=r"gone\.jsonl"):
            check_inputs(job)
    for job in make_jobs(tmp_path, {"source": str(rows), "mapping": WRONG_COLUMNS}):
        with pytest.raises(DataError, match="question"):
            check_inputs(job)


@pytest.mark.parametrize(
    ("data_kind", "answers"),
    [
        ("pairs", {"chosen": "yes", "rejected": "no"}),
        ("unpaired", {"completion": "no", "label": False}),
        ("prompts", {}),
    ],
)
def test_an_evaluation_reads_the_kind_of_data_that_it_names(tmp_path, data_kind, answers):
    path = write_jsonl(
        tmp_path / "rows.jsonl", [{"prompt": f"Is {number} odd?", "topic": number, **answers} for number in range(20)]
    )
    evaluation = make_jobs(tmp_path, {"source": str(path)})[2]
    check_inputs(evaluation.changed({"data_kind": data_kind}))


def test_a_missing_model_folder_is_found_but_a_model_may_yet_be_registered(tmp_path, rows):
    with pytest.raises(ArtifactError, match="no-model"):
        check_inputs(tiny_job(tmp_path / "no-model", rows, tmp_path / "store"))
    check_inputs(tiny_job(tmp_path, rows, tmp_path / "store", model__source="artifact:later"))


def test_only_the_first_rows_are_read_and_their_limit_causes_no_error(tmp_path, rows, monkeypatch):
    monkeypatch.setattr(early_check, "NUM_ROWS", 1)  # too few for a validation split
    check_inputs(tiny_job(tmp_path, rows, tmp_path / "store"))

    monkeypatch.setattr(early_check, "NUM_ROWS", 12)
    rows.write_text(rows.read_text(encoding="utf-8") + '{"prompt": "no answer"}\n', encoding="utf-8")
    check_inputs(tiny_job(tmp_path, rows, tmp_path / "store"))


def test_a_run_has_finished_only_if_nothing_is_left_to_quantize(tmp_path, rows):
    job = tiny_job(tmp_path, rows, tmp_path / "store")
    assert not has_finished(job)

    result = tmp_path / "store" / "runs" / job.name / "result.json"
    result.parent.mkdir(parents=True)
    result.write_text(json.dumps({"details": {}}), encoding="utf-8")
    assert has_finished(job)
    result.write_text(json.dumps({"details": {"quantize": {"quantize": "int8"}}}), encoding="utf-8")
    assert not has_finished(job)


CHECK = """
import sys
from contextlib import suppress
from pathlib import Path
from lmray.errors import ArtifactError
from lmray.launcher.early_check import check_job_file

check_job_file(sys.argv[1], (), Path(sys.argv[1] + ".lock"))
with suppress(ArtifactError):
    check_job_file(sys.argv[1], ("model.source=/no/model",), Path(sys.argv[1] + ".lock"))
print(*{"torch", "ray"} & set(sys.modules))
"""


@pytest.mark.integration
def test_the_check_imports_no_torch(tmp_path, rows):
    path = tmp_path / "job.yaml"
    path.write_text(json.dumps({"kind": "train", **dump(tiny_job(tmp_path, rows, tmp_path))}), encoding="utf-8")
    done = python(CHECK, str(path))
    assert (done.returncode, done.stdout.strip()) == (0, ""), done.stderr
