"""What the store keeps of a job, and what comes back from it."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from lmray.config import Document, dump
from lmray.errors import ArtifactError
from lmray.job import decode_job, load
from lmray.job.inputs import identify_inputs, list_inputs
from lmray.launcher.input_files import collect_job_files
from lmray.launcher.job_files import INPUTS_FOLDER, list_input_keys, restore_job_files, save_job_files
from lmray.launcher.state import JobRecord
from lmray.pipeline.resolve import compute_step_key
from lmray.store.storage.file_store import FileStore

RECORD = JobRecord("job", 1.0)


def save_job(store, record, job):
    save_job_files(store, record, collect_job_files(job))


def make_job(*sources: str, **fields):
    tree = {"kind": "train", "name": "n", "model": {"source": "owner/model"}, "method": "sft", "adapter": "lora"}
    tree |= {"sharding": "auto", "train": {"max_steps": 1}, "data": {"train": [{"source": one} for one in sources]}}
    return decode_job(Document("job", tree | fields))


def write(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"content of {name}")


@pytest.fixture
def store(tmp_path):
    return FileStore(tmp_path / "store")


@pytest.fixture
def uploaded(tmp_path, monkeypatch):
    """The working directory, as Ray unpacks it."""
    folder = tmp_path / "working_dir_files" / "_ray_pkg_1"
    folder.mkdir(parents=True)
    monkeypatch.chdir(folder)
    return folder


def test_uploaded_inputs_come_back_under_their_paths(store, uploaded, tmp_path):
    needed = ["rows.jsonl", "more/a.csv", "parts/1.json", "lf/own.json", "images/cat.png", "absolute.jsonl"]
    write(uploaded, *needed, "notes.txt", "more/app.key", "parts/1.txt", "lf/other.json")
    entries = {"own": {"file_name": "own.json"}, "other": {"file_name": "other.json"}}
    (uploaded / "lf" / "dataset_info.json").write_text(json.dumps(entries))
    write(tmp_path, "shared.jsonl")
    sources = ["rows.jsonl", "more", "parts/*.json", "lf/dataset_info.json:own", str(tmp_path / "shared.jsonl")]

    save_job(store, RECORD, make_job(*sources, str(uploaded / "absolute.jsonl")))
    restored = restore_job_files(store, RECORD, tmp_path / "next")

    assert set(restored.files) == {*needed, "lf/dataset_info.json"} and restored.folder == "."
    assert (tmp_path / "next" / "more" / "a.csv").read_text() == "content of more/a.csv"
    assert dump(load(tmp_path / "next" / "job.yaml")) == dump(make_job(*sources, "absolute.jsonl"))


def test_an_input_is_stored_once_and_checked(store, uploaded, tmp_path):
    write(uploaded, "rows.jsonl")
    other = JobRecord("other", 2.0)
    save_job(store, RECORD, make_job("rows.jsonl"))
    save_job(store, other, make_job("rows.jsonl", name="m"))
    (key,) = store.list(INPUTS_FOLDER)
    assert list_input_keys(store, RECORD) == list_input_keys(store, other) == [key]

    store.put(key, b"other rows")
    with pytest.raises(ArtifactError, match=r"rows\.jsonl"):
        restore_job_files(store, RECORD, tmp_path / "next")
    with pytest.raises(ArtifactError, match="no complete files"):
        restore_job_files(store, JobRecord("unknown", 3.0), tmp_path / "next")


def test_a_file_with_a_secret_is_not_kept(store, uploaded):
    write(uploaded, "secret.txt")
    tree = {"kind": "serve", "name": "e", "model": {"source": "owner/model"}, "engine": "native"}
    save_job(store, RECORD, decode_job(Document("job", tree | {"http": {"api_keys_file": "secret.txt"}})))
    assert store.list(INPUTS_FOLDER) == []


def test_a_reward_function_is_kept_with_its_imports(store, uploaded, tmp_path, monkeypatch):
    (uploaded / "kept_reward.py").write_text("import kept_helper")
    write(uploaded, "kept_helper.py", "unused.py")
    monkeypatch.syspath_prepend(uploaded)
    method = {"name": "grpo", "rewards": [{"name": "python", "function": "kept_reward:score"}]}
    save_job(store, RECORD, make_job("hf:owner/rows", method=method))
    assert set(restore_job_files(store, RECORD, tmp_path / "next").files) == {"kept_reward.py", "kept_helper.py"}


@pytest.mark.parametrize("is_relative", [True, False])
def test_a_local_job_keeps_its_folder_and_no_data(store, tmp_path, monkeypatch, is_relative):
    write(tmp_path, "rows.jsonl")
    monkeypatch.chdir(tmp_path)
    save_job(store, RECORD, make_job("rows.jsonl" if is_relative else str(tmp_path / "rows.jsonl")))
    restored = restore_job_files(store, RECORD, tmp_path / "next")
    assert not restored.files and restored.folder == (str(tmp_path) if is_relative else ".")


def compute_key(job):
    return compute_step_key(job, {}, identify_inputs([one for one in list_inputs(job) if one.category == "data"], None))


def test_a_pipelines_step_gets_another_key_when_a_partition_is_renamed(tmp_path):
    write(tmp_path, "out/label=true/part-0.jsonl")
    job = make_job(str(tmp_path / "out"))
    key = compute_key(job)
    (tmp_path / "out/label=true").rename(tmp_path / "out/label=false")
    assert compute_key(job) != key


def test_a_pipelines_step_keeps_its_key_when_its_data_is_uploaded_again(uploaded):
    write(uploaded, "rows.jsonl")
    key = compute_key(make_job("rows.jsonl"))
    os.utime("rows.jsonl", (1, 1))
    assert compute_key(make_job("rows.jsonl")) == key
    (uploaded / "rows.jsonl").write_text("CONTENT OF ROWS.JSONL")
    assert compute_key(make_job("rows.jsonl")) != key
