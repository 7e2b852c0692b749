"""Downloads of artifacts and of a run's files, from a cluster that is another store in this process."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from lmray.api.runner import downloads
from lmray.errors import RemoteError
from lmray.job import load
from lmray.launcher.input_files import format_job
from lmray.launcher.job_files import save_job_files
from lmray.launcher.records import save_record
from lmray.launcher.state import JobFiles, JobRecord
from lmray.on_ray.jobs.data_upload import copy_uploads, plan_upload
from lmray.store.artifacts.artifact import Artifacts, get_checkout_folder
from lmray.store.audit.log import AuditLog
from lmray.store.runs.event_segments import name_segment
from lmray.store.runs.layout import list_foreign_files
from lmray.store.storage.files import folder_digests
from lmray.store.storage.store import open_store
from lmray.sweep.outcome import keep_uploads
from lmray.testing.tiny import tiny_adapter_folder
from tests.unit.cli import test_remote
from tests.unit.cli.test_remote import URL

cluster = test_remote.cluster


@pytest.fixture
def adapter(cli, cluster, tiny_model, tmp_path, monkeypatch):
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    assert cli("artifacts", "add", folder, "--name=faq", f"--base={tiny_model}", "--address", URL).code == 0
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "empty-cache"))
    return Artifacts(cluster.store).find("faq")


def test_a_download_equals_the_export_on_the_cluster(cli, cluster, adapter):
    done = cli("artifacts", "export", "faq", "mine", "--format=peft", "--json", "--address", URL)

    assert json.loads(done.out)["folder"] == "mine", done.err
    assert not get_checkout_folder(adapter).exists()
    assert str(Path("mine").absolute()) in str(list(AuditLog(cluster.store).read()))

    cli("artifacts", "export", "faq", cluster.folder / "theirs", "--format=peft", "--address", URL)
    again = downloads.download_artifact("faq", Path("again").absolute(), address=URL, format="peft")
    assert folder_digests(Path("mine")) == folder_digests(cluster.folder / "theirs") == folder_digests(again) != {}
    assert get_checkout_folder(adapter).exists(), "what was cached before a download stays"
    assert cli("artifacts", "export", "faq", "mine", "--address", URL).code == 2


def test_download_writes_any_path_on_this_machine(cli, cluster, adapter, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for text, folder in (("~/mine", tmp_path / "mine"), (tmp_path / "other", tmp_path / "other")):
        done = cli("artifacts", "export", "faq", text, "--format=peft", "--download", "--address", URL)

        assert (folder / "adapter_config.json").is_file(), done.err
        assert not get_checkout_folder(adapter).exists(), "only an export that stays on the cluster keeps its cache"
        assert "--download" not in cluster.calls[-1]
    assert cli("artifacts", "export", "faq", "--push=hf:a/b", "--download", "--address", URL).code == 2


def test_a_merge_above_the_limit_is_refused_before_it_starts(cli, cluster, adapter, monkeypatch):
    monkeypatch.setattr(downloads, "MAX_DOWNLOAD_BYTES", adapter.num_bytes)
    monkeypatch.setattr("lmray.api.runner.export.export_to_folder", None)

    refused = cli("artifacts", "export", "faq", "mine", "--address", URL)

    assert refused.code == 2
    assert "--format peft" in refused.err and f"--store {cluster.store.location}" in refused.err
    assert list(Path().iterdir()) == []


@pytest.mark.parametrize("kind", ["adapter", "model"])
def test_the_head_reads_no_weights_of_a_base_that_is_an_artifact(cli, cluster, adapter, tiny_model, monkeypatch, kind):
    registry = Artifacts(cluster.store)
    parent = adapter if kind == "adapter" else registry.register("full", tiny_model, base={}, kind="model")
    child = registry.register("child", registry.checkout(adapter), base={"source": f"artifact:{parent.ref}"})
    checked_out = []
    checkout = Artifacts.checkout

    def record_checkout(self, artifact):
        checked_out.append(artifact.name)
        return checkout(self, artifact)

    monkeypatch.setattr(Artifacts, "checkout", record_checkout)
    assert cli("artifacts", "export", "child", "mine", "--format=peft", "--address", URL).code == 0

    monkeypatch.setattr(downloads, "MAX_DOWNLOAD_BYTES", child.num_bytes)
    assert "--format peft" in cli("artifacts", "export", "child", "merged", "--address", URL).err
    assert checked_out == ["child"]


@pytest.mark.parametrize(
    ("paths", "expected"),
    [([], ["job.yaml"]), (["trials/0/"], ["trials/0/a.json"]), (["*.json"], ["trials/0/a.json", "trials/01/a.json"])],
)
def test_files_are_chosen_by_folder_or_pattern(cli, cluster, paths, expected):
    cluster.add_run("x")
    for path in ("trials/0/a.json", "trials/01/a.json", ".partial/a.json"):
        cluster.store.put(f"runs/x/{path}", b"{}")
    assert cli("runs", "download", "x", *paths, "--out", "got", "--address", URL).code == 0
    assert list(folder_digests(Path("got"))) == expected


@pytest.mark.parametrize(("run", "path"), [("x", "jbo.yaml"), ("x", "../y/job.yaml"), ("..", "runs")])
def test_what_is_no_file_of_the_run_is_an_error(cluster, run, path):
    cluster.add_run("x")
    cluster.add_run("y")
    with pytest.raises(RemoteError, match="allowed"):
        downloads.download_run_files(run, [path], Path("got"), address=URL)
    assert list(Path().iterdir()) == []


def test_the_event_log_in_a_bucket_arrives_whole(cli, cluster, bucket):
    store = open_store(bucket)
    first = b'{"step": 1}\n' * 400
    store.put("runs/x/events.jsonl", first)
    store.put(name_segment("runs/x/events.jsonl", first), b'{"step": 2}\n')

    cli("runs", "download", "x", "--out", "got", "--store", bucket, "--address", URL)

    assert [path.read_bytes() for path in Path("got").iterdir()] == [first + b'{"step": 2}\n']


def test_best_yaml_finds_its_uploaded_data(cli, cluster, train_file, tiny_data, monkeypatch):
    job, uploads = plan_upload(load(train_file))
    folder = cluster.store.root / "runs" / "search"
    cluster.store.put("runs/search/best.yaml", format_job(job).encode())
    assert "not found" in cli("runs", "download", "search", "--out", "got", "--address", URL).err

    copy_uploads(uploads, cluster.folder)
    with monkeypatch.context() as patch:
        patch.chdir(cluster.folder)
        keep_uploads(job, folder)
    done = cli("runs", "download", "search", "best.yaml", "--out", "got", "--address", URL)

    assert f"`lmray submit got/best.yaml --upload --address {URL}`" in done.err
    assert Path(load(folder / "best.yaml").data.train[0].source).read_bytes() == tiny_data.read_bytes()
    assert format_job(plan_upload(load("got/best.yaml"))[0]) == format_job(job)
    assert list_foreign_files(folder_digests(folder)) == []


def test_a_job_file_comes_with_the_inputs_of_the_job_that_wrote_it(cli, cluster):
    cluster.add_run("x")
    now = time.time()
    for id, name, start in (("earlier", "x", -900), ("writer", "x", -20), ("other", "y", -10), ("refused", "x", 30)):
        record = JobRecord(id, now + start, updated_at=now + start + 25, name=name, state="succeeded")
        save_record(record, cluster.store.location, creates_store=True)
        save_job_files(cluster.store, record, JobFiles("", {"rows.csv": id.encode()}, "."))

    cli("runs", "download", "x", "job.yaml", "--out", "got", "--address", URL)

    assert Path("got/rows.csv").read_text() == "writer"
