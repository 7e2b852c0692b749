"""The Ray Jobs API, on a cluster with token authentication and with fakes."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Timer
from types import SimpleNamespace

import psutil
import pytest
import requests
import yaml

import lmray
from lmray.config import Document, decode, dump
from lmray.context import Result
from lmray.errors import CapacityError, ConfigError, DataError, RemoteError
from lmray.job import PipelineJob, ServeJob, TrainJob
from lmray.launcher.listing import find_stored_job
from lmray.launcher.state import explain
from lmray.on_ray.jobs import client as job_client
from lmray.on_ray.jobs.client import connect, convert_api_errors, query_jobs, resolve_api_url
from lmray.on_ray.jobs.command import call_command
from lmray.on_ray.jobs.submission import Run, find, list_jobs, submission_stem, submit
from lmray.scheduling.queue import ResourceRequest, parse_request
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_events
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.files import MANIFEST, write_atomic
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import tiny_job
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.homes import make_home
from tests.on_ray.local import TOKEN
from tests.support.in_process import run_in_process

pytestmark = pytest.mark.usefixtures("no_token_of_other_tests")

SECRETS = ("AWS_SECRET_ACCESS_KEY", "WANDB_API_KEY", "HF_TOKEN", "MLFLOW_TRACKING_PASSWORD")


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


@pytest.mark.slow  # its steps are jobs
def test_pipeline_survives_a_killed_driver(head, token, job, monkeypatch, tmp_path):
    monkeypatch.setenv("RAY_API_SERVER_ADDRESS", head.url)
    for name in SECRETS:
        monkeypatch.setenv(name, f"hunter2-{name}")
    train = job(train__max_steps=40, train__save_steps=5, output={"artifact": "関数"}, resources__cpus_per_worker=1)
    place = tmp_path / "hunter2-of-the-file"
    reference = run_in_process(train.model_copy(update={"name": "undisturbed", "storage": str(place)})).artifact
    run = submit(one := make_release(train, "eval.loss <= 100", place))
    assert run.id.startswith("release-") and submit(one).id == run.id, "it is started once"
    wait_until(lambda: list_committed(place / "runs" / "release.train"), "a checkpoint")
    _driver(run.id).kill()
    assert (run.result().status, run.status()) == ("succeeded", "succeeded") and run.result().artifact == reference
    assert Artifacts(open_store(str(place))).find("関数@production").ref == reference
    assert "train: step 40/40" in "".join(run.follow()) and "restarting" in run.logs()
    info = run.info()
    assert (info.metadata["lmray.kind"], info.metadata["lmray.name"]) == ("pipeline", "release")
    assert info.metadata["lmray.version"] == lmray.__version__
    assert parse_request(info.metadata) == ResourceRequest(1, 1, 1, is_preemptible=True)
    shown = requests.get(f"{head.url}/api/jobs/", headers={"Authorization": f"Bearer {TOKEN}"}, timeout=60).text
    assert run.id in shown and TOKEN not in shown and "hunter2" not in shown


@pytest.mark.slow  # gates are tested without a cluster, in tests/unit/pipeline
def test_failed_gate_changes_nothing(head, token, job, tmp_path):
    train = job(train__max_steps=2, output={"artifact": "関数"}, resources__cpus_per_worker=1)
    artifacts = Artifacts(open_store(train.storage))
    artifacts.promote(run_in_process(train.model_copy(update={"name": "before"})).artifact, "production")
    before, gate = artifacts.stage_history("関数"), "eval.loss < production.eval.loss - 50"
    with pytest.raises(RemoteError, match=r"does not pass `eval\.loss < production\.eval\.loss - 50`"):
        submit(make_release(train, gate, train.storage), address=head.url).result()
    assert artifacts.stage_history("関数") == before, "production is unchanged"


@pytest.mark.slow
def test_pipeline_in_a_bucket_survives_a_ten_second_outage(head, token, job, bucket, bucket_server):
    train = job(train__max_steps=200, train__save_steps=5, output={"artifact": "kept"}, resources__cpus_per_worker=1)
    store = open_store(bucket)
    run = submit(make_release(train, "eval.loss <= 100", bucket), address=head.url)
    wait_until(lambda: any(key.endswith(MANIFEST) for key in store.list("runs/release.train")), "a checkpoint")
    _driver(run.id).kill()
    wait_until(lambda: "restarting" in run.logs(), "another driver")
    bucket_server.down, refused = 503, len(bucket_server.requests)
    Timer(10.0, bucket_server.healthy).start()
    result = run.result()
    assert result.status == "succeeded" and len(bucket_server.requests) > refused
    reference = train.model_copy(update={"name": "undisturbed", "storage": bucket})
    assert result.artifact == run_in_process(reference).artifact == Artifacts(store).find("kept@production").ref


def make_release(train: TrainJob, gate: str, place: Path | str) -> PipelineJob:
    """A pipeline that trains, evaluates, and promotes if `gate` passes."""
    adapter = "${steps.train.artifact}"
    evaluate = {"kind": "evaluate", "name": "m", "targets": [{"label": "tuned", "adapter": adapter}]}
    evaluate |= {name: dump(train)[name] for name in ("model", "data", "resources")} | {"evaluate": {"tasks": ["loss"]}}
    steps = {
        "train": {"job": {**dump(train), "storage": None}},
        "evaluate": {"job": evaluate, "gate": [gate]},
        "promote": {"promote": {"artifact": adapter}},
    }
    return decode(PipelineJob, Document("release", {"name": "release", "storage": str(place), "steps": steps}))


def test_submitted_job_returns_its_result(head, token, job, monkeypatch, tiny_data):
    monkeypatch.setenv("RAY_API_SERVER_ADDRESS", head.url)
    monkeypatch.chdir(tiny_data.parent)
    for name in SECRETS:
        monkeypatch.setenv(name, f"hunter2-{name}")
    one = job(train__max_steps=2, output={"artifact": "関数"}, data__train=[{"source": tiny_data.name}])
    one = one.changed({"storage": str(tiny_data.parent / "hunter2-of-the-file")})
    run = submit(one)
    assert run.id.startswith("tiny-") and run.status() in ("pending", "running")
    assert submit(one).id == run.id, "it is started once"
    result = run.result()
    assert (result.status, run.status()) == ("succeeded", "succeeded")
    assert result.artifact == Artifacts(open_store(one.storage)).find("関数").ref
    assert "step 2/2" in "".join(run.follow()) and "step 2/2" in run.logs()
    info = run.info()
    assert info.metadata["lmray.kind"] == "train" and info.metadata["lmray.name"] == "tiny"
    assert info.metadata["lmray.version"] == lmray.__version__
    shown = requests.get(f"{head.url}/api/jobs/", headers={"Authorization": f"Bearer {TOKEN}"}, timeout=60).text
    assert run.id in shown and TOKEN not in shown and "hunter2" not in shown
    assert parse_request(info.metadata) == ResourceRequest(1, 1, None)
    status = run.read_record()
    assert replace(status, updated_at=0) == replace(find_stored_job(open_store(one.storage), run.id), updated_at=0)
    assert status.progress is not None and status.progress.done == status.progress.total > 0 and status.loss


@pytest.mark.slow  # tests/unit/launcher covers the restart itself
def test_killed_driver_restarts_and_resumes(head, token, job):
    run = submit(one := job(name="killed", train__max_steps=60, train__save_steps=5), address=head.url)
    wait_until(lambda: list_committed(run_folder(one)), "a checkpoint")
    _driver(run.id).kill()
    assert run.result().status == "succeeded"
    assert "ended by SIGKILL; restarting" in run.logs()
    second = [event["step"] for event in read_events(run_folder(one) / "events.jsonl") if event["attempt"] == 2]
    assert min(second) > 5 and max(second) == 60, "it resumed from the checkpoint"
    assert explain(run.read_record()) == f"was restarted from step {min(second) - 1} after attempt 1 ended by SIGKILL"


@pytest.mark.slow  # the rule itself is tested in test_releases.py
def test_every_way_in_is_refused_beside_another_release(head, token, job, tmp_path):
    file = tmp_path / "job.yaml"
    file.write_text(yaml.safe_dump(dump(job(name="refused"))))
    command = [sys.executable, "-m", "lmray", "run", str(file)]
    client = connect(head.url)
    metadata = {"lmray.kind": "train", "lmray.name": "other", "lmray.version": "0.5.0"}
    other = Run(client.submit_job(entrypoint="tail -f /dev/null", submission_id="other-1", metadata=metadata), client)
    refusal = r"(?s)job `other-1` \(0\.5\.0\).*docs/upgrading\.md"
    try:
        with pytest.raises(RemoteError, match=refusal):
            submit(job(name="refused"), address=head.url)
        with pytest.raises(RemoteError, match=refusal):
            Run(client.submit_job(entrypoint=shlex.join(command)), client).result()

        variables = os.environ | {"RAY_ADDRESS": head.address}
        joined = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        assert joined.returncode == 1 and re.search(refusal, joined.stderr), joined.stderr
        assert not run_folder(job(name="refused")).exists()
        assert "stdout" in call_command(["runs", "list"], head.url, show=print)
    finally:
        other.stop()
        other.wait()


def test_oversized_job_is_refused_before_upload(head, token, job):
    with pytest.raises(CapacityError, match="1 worker with 64 CPUs each can never run") as caught:
        submit(job(name="large", resources__cpus_per_worker=64), address=head.url)
    assert "1 node(s), the largest: 1 with 2 CPUs" in str(caught.value)
    assert not [one for one in list_jobs(head.url) if str(one.submission_id).startswith("large")]


@pytest.mark.slow
def test_endpoint_serves_again_after_its_driver_is_killed(head, token, tiny_model, tmp_path):
    port = free_port()
    tree = {"name": "e", "storage": str(tmp_path), "model": {"source": str(tiny_model), "dtype": "float32"}}
    tree |= {"engine": {"name": "native", "max_length": 512}, "http": {"port": port}}
    tree |= {"resources": {"cpus_per_worker": 1}}
    run = submit(decode(ServeJob, Document("e", tree)), address=head.url)

    def is_ready() -> bool:
        with suppress(requests.RequestException):
            return requests.get(f"http://127.0.0.1:{port}/ready", timeout=5).ok
        return False

    wait_until(lambda: "serving at" in run.logs(), "the endpoint")  # it is ready just before it logs that
    _driver(run.id).kill()
    wait_until(lambda: run.logs().count("serving at") == 2, "another driver", timeout_s=120)
    assert is_ready()
    run.stop()
    assert run.wait() == "stopped" and not is_ready()


STAND_IN = """
from pathlib import Path
import lmray.cli.run
from lmray.config import read_document

def run_job_file(config, *_):
    job = read_document(config).tree
    with open(Path(job["storage"]) / "begun", "a") as file:
        file.write(job["name"] + "\\n")

if __name__ == "__main__":
    import stand_in
    lmray.cli.run.run_job_file = stand_in.run_job_file
    lmray.cli.main(["run", "job.yaml", "--json"])
"""


@pytest.mark.slow
def test_twenty_jobs_at_once_run_in_order_and_once(head, token, job, monkeypatch, tmp_path):
    """With the training faked, since each would import torch twice."""
    (tmp_path / "store").mkdir()
    (tmp_path / "stand_in.py").write_text(STAND_IN)
    monkeypatch.setattr("lmray.on_ray.jobs.submission.ENTRYPOINT", f"exec {sys.executable} {tmp_path / 'stand_in.py'}")
    names = [f"job-{number:02d}" for number in range(20)]
    with ThreadPoolExecutor(5) as pool:
        runs = list(pool.map(lambda name: submit(job(name=name), address=head.url), names))
    again = submit(job(name=names[-1]), address=head.url)
    assert again.id == runs[-1].id
    assert {run.wait() for run in runs} == {"succeeded"}
    submitted = [one.metadata.get("lmray.name") for one in list_jobs(head.url)]  # other tests submit without lmray
    order = [name for name in submitted if name in names]
    assert (tmp_path / "store" / "begun").read_text().split() == order and sorted(order) == names


def _driver(run_id):
    """The child of the supervisor that Ray started for the run."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if run_id in process.environ().get("RAY_JOB_CONFIG_JSON_ENV_VAR", ""):
                found.append(process)
    parents = {one.pid: one.ppid() for one in found}
    (driver,) = [one for one in found if one.ppid() in parents and parents[one.ppid()] not in parents]
    return driver


@pytest.mark.slow
def test_job_is_submitted_once_and_saves_when_stopped(head, token, job):
    one = job(name="long", train__max_steps=100_000)
    run = submit(one, address=head.url)
    assert submit(one, address=head.url).id == run.id
    assert find("long", head.url).id == run.id
    wait_until(lambda: "step " in run.logs(), "the first step")
    assert run.stop() and run.wait() == "stopped"
    result = run.result()
    assert (result.status, result.run) == ("stopped", str(run_folder(one)))
    assert list_committed(run_folder(one)), "it was asked to save, not killed"
    assert not run.stop(), "it has ended"
    again = submit(one, address=head.url)
    assert again.id == f"{run.id}-2"
    again.stop()
    assert again.wait() == "stopped"
    assert {run.id, again.id} <= {info.submission_id for info in list_jobs(head.url)}
    assert submit(one, address=head.url).id == f"{run.id}-3"
    third = find(f"{run.id}-3", head.url)
    assert third.stop() and third.wait() == "stopped"


@pytest.mark.slow
def test_submitted_working_dir_provides_job_model_and_data(head, token, job, tiny_model, tiny_data, tmp_path):
    """`ray job submit --working-dir . -- lmray run jobs/job.yaml`."""
    folder, store = tmp_path / "project", tmp_path / "store"
    shutil.copytree(tiny_model, folder / "model")
    shutil.copy(tiny_data, folder / "rows.jsonl")
    (folder / "jobs").mkdir()
    shutil.copy(tiny_data, folder / "jobs" / "more.jsonl")
    sources = [{"source": "rows.jsonl"}, {"source": "more.jsonl"}]
    own = job(train__max_steps=2, model__source="model", data__train=sources)
    (folder / "jobs" / "job.yaml").write_text(yaml.safe_dump(dump(own), allow_unicode=True), encoding="utf-8")
    client = connect(head.url)
    environment = {"working_dir": str(folder), "env_vars": {"PYTHONPATH": str(Path(lmray.__file__).parents[1])}}
    id = client.submit_job(entrypoint=f"{sys.executable} -m lmray run jobs/job.yaml --json", runtime_env=environment)

    def find_metadata():
        metadata = next(job["metadata"] for job in query_jobs(client) if job["submission_id"] == id)
        return metadata if parse_request(metadata) else None

    wait_until(find_metadata, "the job's record")
    metadata = find_metadata()
    assert Run(id, client).result().status == "succeeded"
    assert list_committed(store / "runs" / "tiny")
    assert parse_request(metadata) == ResourceRequest(1, 1, None), "other jobs see it in the queue"
    assert metadata["lmray.name"] == "tiny"


@pytest.mark.slow  # the tests without a cluster below cover the messages
def test_failed_job_reports_its_error(head, token, job, tiny_data):
    tiny_data.write_text('{"prompt": "no completion"}\n')
    run = submit(job(name="fails"), address=head.url)
    with pytest.raises(RemoteError, match=r"row|column|completion") as caught:
        run.result()
    assert f"lmray jobs logs {run.id}" in str(caught.value)
    assert isinstance(caught.value, DataError)
    assert caught.value.exit_code == 1


JOINED = """
import os, ray
from lmray.on_ray.cluster import connect_ray
@ray.remote(num_cpus=0)
def origin():
    import lmray
    return lmray.__file__
with connect_ray() as offered:
    print(offered.cpus, ray.get(origin.remote()))
"""


@pytest.mark.slow
def test_external_driver_uploads_its_package(head, token, tmp_path):
    environment = {name: value for name, value in os.environ.items() if name != "RAY_AUTH_MODE"}
    environment |= {"HOME": make_home(tmp_path), "RAY_ADDRESS": head.address}
    command = [sys.executable, "-c", JOINED]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    cpus, origin = done.stdout.split()
    assert cpus == "2.0" and "py_modules" in origin and origin != lmray.__file__


def test_unknown_run_is_refused(head, token):
    with pytest.raises(ConfigError, match="is not known"):
        find("nothing", head.url)


def test_missing_token_hints_at_the_variables(head, monkeypatch, tmp_path):
    for name in ("RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(RemoteError, match="401") as caught:
        list_jobs(head.url)
    assert "RAY_AUTH_MODE=token and RAY_AUTH_TOKEN_PATH" in str(caught.value)


def test_a_wrong_token_is_refused(head, token):
    write_atomic(token, "b" * 64)
    with pytest.raises(RemoteError, match="was refused") as caught:
        list_jobs(head.url)
    assert "bbbb" not in str(caught.value)


@pytest.mark.parametrize("scheme", ["http://", ""])
def test_unreachable_cluster_raises(token, closed_port, scheme):
    with pytest.raises(RemoteError, match="no Jobs API responds"):
        connect(f"{scheme}127.0.0.1:{closed_port}")


def test_a_client_address_is_refused():
    with pytest.raises(ConfigError, match="Ray Client"):
        connect("ray://127.0.0.1:10001")


def test_api_failure_becomes_remote_error():
    with pytest.raises(RemoteError, match="status code 500: broken"), convert_api_errors("http://there"):
        raise RuntimeError("Request failed with status code 500: broken.\nTraceback ...")


def test_submission_retries_while_the_cluster_starts(monkeypatch):
    monkeypatch.setattr(job_client, "RETRY_INTERVAL_S", 0.0)
    monkeypatch.setattr(job_client, "query_dashboard", lambda client, path: None)
    replies = [RuntimeError("status code 500: No available agent to submit job, please try again"), None]

    class Starting:
        def submit_job(self, **options):
            if (reply := replies.pop(0)) is not None:
                raise reply

    job_client.start_job(Starting(), entrypoint="x")
    assert not replies
    replies += [RuntimeError("status code 500: broken"), None]
    with pytest.raises(RuntimeError, match="broken"):
        job_client.start_job(Starting(), entrypoint="x")


def test_the_address_is_the_argument_then_the_environment_then_this_machine(monkeypatch):
    for name in ("RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    assert resolve_api_url() == "http://127.0.0.1:8265"
    monkeypatch.setenv("RAY_ADDRESS", "local")
    assert resolve_api_url() == "http://127.0.0.1:8265"
    monkeypatch.setenv("RAY_ADDRESS", "http://b:8265/")
    assert resolve_api_url() == "http://b:8265"
    monkeypatch.setenv("RAY_API_SERVER_ADDRESS", "http://c:8265")
    assert resolve_api_url() == "http://c:8265"
    assert resolve_api_url("http://d:1") == "http://d:1"


def test_ids_are_ascii_and_follow_name_and_content(job):
    stem = submission_stem(job(name="関数-v2"))
    assert stem.isascii() and stem.startswith("v2-") and submission_stem(job(name="関数-v2")) == stem
    assert submission_stem(job(name="関数")).startswith("train-")
    assert submission_stem(job(name="関数-v2", train__max_steps=7)) != stem


class Client:
    """A fake of Ray's job client."""

    def __init__(self, status, logs="", message=None):
        self.info, self.logs = SimpleNamespace(status=SimpleNamespace(value=status), message=message), logs
        self.info.submission_id = self.info.driver_node_id = None

    def get_job_info(self, id):
        return self.info

    def get_job_logs(self, id):
        return self.logs


def test_job_without_a_result_shows_rays_message():
    run = Run("x-1", Client("FAILED", message="python: not found"))
    with pytest.raises(RemoteError, match="python: not found"):
        run.result()


def test_a_job_killed_before_it_printed_anything_was_stopped():
    assert Run("x-1", Client("STOPPED")).result() == Result("stopped", run="")
