"""Relative paths in job files: from the current folder, else from that of the file in which they are written."""

from __future__ import annotations

from pathlib import Path

import pytest

import lmray
from lmray.data.readers.sources import find_files
from lmray.errors import DataError

JOB = """\
kind: train
name: own
model: {source: mine}
data: {train: [{source: rows.jsonl}, {source: "more [1]/*.jsonl"}, {source: "pypi:bfcl-eval"}]}
method: sft
adapter: lora
sharding: auto
"""


@pytest.fixture
def jobs(tmp_path, monkeypatch) -> Path:
    """A folder with a job, its data and its model; the current one lies beside it."""
    folder, here = tmp_path / "jobs", tmp_path / "here"
    (folder / "more [1]").mkdir(parents=True)
    (folder / "mine").mkdir()
    here.mkdir()
    for name in ("rows.jsonl", "more [1]/a.jsonl"):
        (folder / name).write_text("{}\n")
    (folder / "job.yaml").write_text(JOB)
    monkeypatch.chdir(here)
    return folder


def sources(job) -> list[str]:
    return [one.source for one in job.data.train]


def test_what_lies_beside_the_job_file_is_found_from_elsewhere(jobs):
    job = lmray.load(jobs / "job.yaml")
    assert sources(job) == [str(jobs / "rows.jsonl"), str(jobs / "more [1]/*.jsonl"), "pypi:bfcl-eval"]
    assert job.model.source == str(jobs / "mine")


def test_the_current_folder_comes_first_and_what_it_holds_stays_as_written(jobs, monkeypatch):
    Path("rows.jsonl").write_text("{}\n")
    assert sources(lmray.load(jobs / "job.yaml"))[0] == "rows.jsonl"
    monkeypatch.chdir(jobs)
    assert sources(lmray.load("job.yaml"))[:2] == ["rows.jsonl", "more [1]/*.jsonl"]


def test_a_path_counts_from_the_file_in_which_it_stands(jobs, tmp_path):
    (tmp_path / "child.yaml").write_text("extends: jobs/job.yaml\nname: child\n")
    assert sources(lmray.load(tmp_path / "child.yaml"))[0] == str(jobs / "rows.jsonl")


def test_a_path_of_the_command_line_counts_from_the_same_folders(jobs):
    changed = "data.train.0.source=other.jsonl"
    assert sources(lmray.load(jobs / "job.yaml", changed))[0] == "other.jsonl"
    (jobs / "other.jsonl").touch()
    assert sources(lmray.load(jobs / "job.yaml", changed))[0] == str(jobs / "other.jsonl")


def test_the_message_of_a_missing_one_says_where_it_was_looked_for(jobs):
    with pytest.raises(DataError, match="the folder of the job file") as caught:
        find_files("gone.jsonl", None)
    assert str(Path.cwd()) in str(caught.value)
    with pytest.raises(DataError) as caught:
        find_files(str(jobs / "gone.jsonl"), None)
    assert "looked in" not in str(caught.value)


def test_a_template_beside_the_job_file_is_read_with_it(jobs):
    (jobs / "own.jinja").write_text("{{ messages }}")
    assert lmray.load(jobs / "job.yaml", "model.chat_template=own.jinja").model.chat_template == "{{ messages }}"


def test_names_stay_names_whatever_lies_beside_the_job_file(jobs):
    (jobs / "smollm2-135m").mkdir()
    (jobs / "helper").mkdir()
    targets = "{label: a, adapter: helper}, {label: b, adapter: ./helper}, {label: c, model: mine}"
    text = f"kind: evaluate\nname: e\nmodel: {{source: smollm2-135m}}\ntargets: [{targets}]\nevaluate: {{tasks: []}}\n"
    (jobs / "evaluate.yaml").write_text(text)
    job = lmray.load(jobs / "evaluate.yaml")
    assert job.model.source == "smollm2-135m"
    assert [one.adapter for one in job.targets] == ["helper", str(jobs / "helper"), None]
    assert job.targets[2].model == str(jobs / "mine")
