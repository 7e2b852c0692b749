"""What `lmray submit --upload` sends, and how the job names it."""

from __future__ import annotations

import pytest
import yaml

from lmray.config import dump
from lmray.data.readers.sources import open_source
from lmray.errors import ConfigError, DataError
from lmray.job import load
from lmray.job.local_files import list_source_files, list_uploaded_inputs
from lmray.on_ray.jobs import data_upload
from lmray.on_ray.jobs.data_upload import copy_uploads, plan_upload
from lmray.on_ray.jobs.submission import submission_stem
from tests.unit.launcher.test_job_files import make_job, write


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    (folder := tmp_path / "laptop [1]" / "project").mkdir(parents=True)
    monkeypatch.chdir(folder)
    return folder


def test_each_kind_of_source_finds_its_files_in_the_upload(laptop, tmp_path):
    write(laptop, "rows.jsonl", "../up.jsonl", "more/a.csv", "more/app.key", "p/x/1.json", "p/x/1.txt", "lf/own.json")
    (laptop / "lf" / "dataset_info.json").write_text('{"own": {"file_name": "own.json"}}')
    expected = {
        "rows.jsonl": ["rows.jsonl"],
        "../up.jsonl": ["up.jsonl"],
        str(laptop / "more"): ["a.csv"],
        "p/*/*.json": ["1.json"],
        "lf/dataset_info.json:own": ["dataset_info.json", "own.json"],
    }
    job, uploads = plan_upload(make_job(*expected, "hf:owner/rows", "/only/on/the/cluster.jsonl"))
    copy_uploads(uploads, cluster := tmp_path / "cluster")

    *local, hub, remote = [one.source for one in job.data.train]
    assert [[file.name for file in list_source_files(text, cluster)] for text in local] == list(expected.values())
    assert (hub, remote) == ("hf:owner/rows", "/only/on/the/cluster.jsonl")
    assert len(uploads) == 6 and not any("laptop" in text for text in local)


@pytest.mark.parametrize("source", ["out", "out/*", "out/a=1/b=2", "out/a=1/b=2/*.csv", "out/a=1/b=2/part-0.csv"])
def test_partition_folders_go_along(laptop, tmp_path, source):
    write(laptop, "out/a=1/b=2/part-0.csv", "out/_SUCCESS")
    (laptop / "out/a=1/b=2/part-0.csv").write_text("text\nhello\n")
    job, uploads = plan_upload(make_job(source))
    copy_uploads(uploads, cluster := tmp_path / "cluster")
    (row,) = open_source(str(cluster / job.data.train[0].source), None).rows
    assert row.value == {"text": "hello", "a": "1", "b": "2"}


@pytest.mark.parametrize("source", ["table", "table/day=1", "table/*/*.parquet"])
def test_a_table_is_refused_before_it_is_sent_without_its_log(laptop, source):
    write(laptop, "table/day=1/a.parquet", "table/.hoodie/hoodie.properties")
    with pytest.raises(DataError, match="Hudi"):
        plan_upload(make_job(source))


def test_other_data_is_another_job(laptop):
    write(laptop, "rows.jsonl")
    first, again = (submission_stem(plan_upload(make_job("rows.jsonl"))[0]) for _ in range(2))
    (laptop / "rows.jsonl").write_text("other rows")
    assert first == again != submission_stem(plan_upload(make_job("rows.jsonl"))[0])


def test_a_model_stays_and_a_note_says_so(laptop, capsys):
    write(laptop, "rows.jsonl", "model/config.json")
    job, uploads = plan_upload(make_job("rows.jsonl", model={"source": "model"}))
    assert job.model.source == str(laptop / "model") and len(uploads) == 1
    assert "model.source is not uploaded" in capsys.readouterr().err


def test_too_much_or_missing_data_is_refused(laptop, monkeypatch):
    monkeypatch.setattr(data_upload, "MAX_UPLOAD_BYTES", 1024)
    (laptop / "rows.jsonl").write_bytes(b"x" * 2048)
    with pytest.raises(ConfigError, match=r"data\.train\.0\.source") as caught:
        plan_upload(make_job("rows.jsonl"))
    assert "1.0 KiB" in str(caught.value)
    with pytest.raises(ConfigError, match="does not exist"):
        plan_upload(make_job("gone.jsonl"))


def test_secrets_in_a_data_folder_stay(laptop):
    write(laptop, "data/rows.jsonl", "data/judge.txt", "data/.env.local", "data/.aws/config")
    engine = "{name: openai, model: m, url: 'http://127.0.0.1/v1', api_key_file: data/judge.txt}"
    text = f"kind: generate\nname: g\nmodel: {{source: a/b}}\nengine: {engine}\ndata: {{sources: [{{source: data}}]}}"
    (laptop / "job.yaml").write_text(text)
    assert [file.name for file in plan_upload(load("job.yaml"))[1].values()] == ["rows.jsonl"]


def test_an_image_folder_gives_only_its_images(laptop):
    write(laptop, "rows.jsonl", "photos/a.PNG", "credentials.json", ".env.local")
    job = make_job(data={"train": [{"source": "rows.jsonl", "image_folder": "."}]})
    assert sorted(file.name for file in plan_upload(job)[1].values()) == ["a.PNG", "rows.jsonl"]
    assert list(list_uploaded_inputs(job, laptop.resolve())) == ["photos/a.PNG", "rows.jsonl"]


def test_a_sweep_over_local_data_is_refused(laptop):
    write(laptop, "rows.jsonl", "other.jsonl")
    trial = make_job(data={"train": [{"source": "rows.jsonl"}], "eval": {"split": 0.1}})

    def plan(key, *choices):
        sweep = {"kind": "sweep", "name": "s", "job": dump(trial), "objectives": {"eval.loss": "min"}}
        (laptop / "job.yaml").write_text(yaml.safe_dump(sweep | {"space": {key: {"choice": list(choices)}}}))
        return plan_upload(load("job.yaml"))

    with pytest.raises(ConfigError, match=r"space\.data\.train\.0\.source"):
        plan("data.train.0.source", "hf:owner/rows", "other.jsonl")
    with pytest.raises(ConfigError, match=r"other\.jsonl"):
        plan("data.train", [{"source": "other.jsonl"}])
    assert plan("data.train.0.source", "hf:owner/rows", "/on/the/cluster.jsonl")
    assert len(plan("train.seed", 1, 2)[1]) == 1
