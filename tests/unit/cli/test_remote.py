"""`--address`, with a cluster that is another folder and another store in this process."""

from __future__ import annotations

import json
import sys
from contextlib import chdir, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import yaml

import lmray
from lmray.cli import on_cluster
from lmray.context import Result
from lmray.errors import DataError
from lmray.on_ray.jobs import command
from lmray.scheduling import queue
from lmray.scheduling.resources.hardware import Machine
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.audit.log import AuditLog, record
from lmray.store.storage.store import open_store
from tests.architecture.cli_page import walk_commands

URL = "http://head:8265"


class Cluster:
    """Stands for `execute_command`. `calls` has the arguments of each command, `files` what the last one was sent."""

    def __init__(self, folder):
        self.folder = folder
        self.store = open_store(str(folder / "store"))
        self.calls = []
        self.files = {}

    def execute(self, arguments, address, *, show, working_dir=None, variables=None, on_poll=None):
        assert address == URL
        self.calls.append(list(arguments))
        folder = working_dir or self.folder
        if working_dir is not None:
            self.files = {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*.csv")}
        with pytest.MonkeyPatch.context() as patch, chdir(folder):
            for name, value in {"LMRAY_STORE": self.store.location, **variables}.items():
                patch.setenv(name, value)
            return json.loads(json.dumps(on_cluster.answer(arguments)))

    def add_run(self, name):
        self.store.put(f"runs/{name}/job.yaml", f"kind: train\nname: {name}\n".encode())


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    (tmp_path / "cluster").mkdir()
    (tmp_path / "laptop" / "project").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "laptop" / "project")
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "laptop" / "store"))
    fake = Cluster(tmp_path / "cluster")
    monkeypatch.setattr(command, "execute_command", fake.execute)
    return fake


def test_every_command_that_opens_a_store_takes_an_address():
    flags = {path: {flag for one in found.params for flag in one.opts} for path, found in walk_commands()}
    needs_store = [path for path in flags if "--store" in flags[path] and path != "lmray chat"]
    missing = [path for path in [*needs_store, "lmray evaluate", "lmray new serve"] if "--address" not in flags[path]]
    assert len(needs_store) > 15
    assert missing == []


def test_a_command_reads_the_clusters_store_and_not_this_machines(cli, cluster):
    record(cluster.store, "run.remove", "実験 $HOME")
    record(cluster.store, "artifact.promote", "other")

    for words in (["audit"], ["audit", "list"]):
        listed = cli(*words, "--action", "remove", "--json", "--address", URL)
        assert [entry["target"] for entry in json.loads(listed.out)["entries"]] == ["実験 $HOME"]
    assert json.loads(cli("audit", "--json").out) == {"entries": []}
    assert len(cluster.calls) == 2


def test_a_failure_keeps_its_message_and_exit_code(cli, cluster):
    here = cli("artifacts", "show", "--json", "--", "-missing")
    there = cli("artifacts", "show", "--json", "--address", URL, "--", "-missing")

    assert there.code == here.code != 0
    assert "-missing" in json.loads(there.out)["error"]
    assert f"--address {URL}" in there.err
    assert Artifacts(cluster.store).names() == []


def test_options_reach_the_cluster_as_they_were_given(cli, cluster):
    cli("artifacts", "export", "faq", "/shared/faq", "--no-compare", "--dtype", "bfloat16", "--address", URL)
    cli("audit", "verify", "--anchor", "1:a", "--anchor", "2:b", "--address", URL)

    assert cluster.calls == [
        ["artifacts", "export", "--dtype=bfloat16", "--no-compare", "--", "faq", "/shared/faq"],
        ["audit", "verify", "--anchor=1:a", "--anchor=2:b"],
    ]


@pytest.mark.parametrize(
    "words",
    ["artifacts export faq /x --job out", "runs list --store out", "artifacts add out --name faq", "evaluate base out"],
)
def test_a_relative_path_on_the_cluster_is_refused(cli, cluster, words):
    Path("out").mkdir()
    Path("out/config.json").touch()

    refused = cli(*words.split(), "--address", URL)

    assert refused.code == 2
    assert "`out` is relative" in refused.err
    assert cluster.calls == []


@pytest.mark.parametrize(("answer", "left"), [(True, []), (False, ["old"])])
def test_a_removal_is_confirmed_on_this_machine(cli, cluster, monkeypatch, answer, left):
    cluster.add_run("old")
    questions = []
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True, raising=False)
    monkeypatch.setattr("typer.confirm", lambda question, err: questions.append(question) or answer)

    cli("runs", "remove", "old", "--address", URL)

    assert len(questions) == 1
    assert "old" in questions[0]
    assert list(cluster.store.folders("runs")) == left
    assert len(list(AuditLog(cluster.store).read())) == 1 - len(left)


def test_a_removal_that_has_changed_is_confirmed_again(cli, cluster, monkeypatch):
    cluster.add_run("old")
    answers = [True, False]

    def confirm(question, err):
        cluster.store.put("runs/old/checkpoint-00000001/weights.pt", b"x" * 10_000)
        return answers.pop(0)

    monkeypatch.setattr(sys.stdin, "isatty", lambda: True, raising=False)
    monkeypatch.setattr("typer.confirm", confirm)

    assert cli("runs", "remove", "old", "--address", URL).code == 1
    assert answers == []
    assert list(cluster.store.folders("runs")) == ["old"]


def test_a_removal_without_a_terminal_needs_yes(cli, cluster):
    cluster.add_run("old")

    assert "--yes" in cli("runs", "remove", "old", "--address", URL).err
    assert list(cluster.store.folders("runs")) == ["old"]
    assert cli("runs", "remove", "old", "--yes", "--address", URL).code == 0
    assert list(cluster.store.folders("runs")) == []


def test_relative_inputs_are_sent_and_outputs_come_back(cli, cluster, monkeypatch, tmp_path):
    Path("rows").mkdir()
    Path("rows/a.csv").write_text("a")
    Path("../a.csv").write_text("parent")
    Path("b1.csv").write_text("b")
    Path("private.csv").write_text("not named")
    monkeypatch.setattr("lmray.cli.evaluate._write_review", lambda run, out, **_: out.write_bytes(b"\xff page"))
    data = ["rows", "../a.csv", "b*.csv", "/shared/c.csv", "hf:owner/name"]
    words = [f"--data={text}" for text in data]

    done = cli("evaluate", *words, "--review", "run", "--out", tmp_path / "sheet.html", "--address", URL)

    assert cluster.files == {"rows/a.csv": "a", "_parent/a.csv": "parent", "b1.csv": "b"}
    assert cluster.calls[0][1:6] == [word.replace("..", "_parent") for word in words]
    assert (tmp_path / "sheet.html").read_bytes() == b"\xff page"
    assert str(tmp_path / "sheet.html") in done.err


def test_a_table_is_not_sent_without_its_log(cli, cluster):
    Path("table/.hoodie").mkdir(parents=True)
    Path("table/a.parquet").write_text("a")
    result = cli("evaluate", "x", "--data", "table", "--address", URL)
    assert result.code == 2 and "Hudi" in result.err and not cluster.calls


def test_too_large_inputs_are_refused(cli, cluster, monkeypatch):
    monkeypatch.setattr("lmray.on_ray.jobs.data_upload.MAX_UPLOAD_BYTES", 10)
    Path("a.csv").write_text("x" * 11)

    refused = cli("evaluate", "base", "--data", "a.csv", "--address", URL)

    assert refused.code == 2
    assert "absolute path" in refused.err
    assert cluster.calls == []


def test_an_evaluation_is_submitted_with_the_data_that_was_sent(cli, cluster, monkeypatch, tiny_model):
    Path("new.csv").write_text("prompt,completion\na,b\n")
    submitted = []

    def submit(job, *, upload):
        submitted.append((upload, Path(job.data.train[0].source).read_text()))
        result = Result("succeeded", run="/store/runs/scores", metrics={"eval.loss": 2.0})
        return SimpleNamespace(id="evaluate-1", follow=lambda: ["step 1\n"], result=lambda: result)

    monkeypatch.setattr("lmray.on_ray.jobs.submission.submit", submit)
    words = ["evaluate", "base", "--model", tiny_model, "--data", "new.csv", "--tasks", "accuracy", "--address", URL]

    done = cli(*words, "--json")
    assert json.loads(done.out)["metrics"] == {"eval.loss": 2.0}
    assert "lmray report scores --out" in done.err, "the report's path is the cluster's"
    assert submitted == [(True, "prompt,completion\na,b\n")]
    assert "--gpus" in cli(*words, "--engine", "vllm").err, "the head's GPUs say nothing about a worker's"
    assert "both" in cli(*words, "--data", Path("new.csv").absolute()).err
    assert len(submitted) == 1


def test_a_new_endpoint_has_the_clusters_address(cli, cluster, monkeypatch, tiny_model):
    monkeypatch.setattr("lmray.on_ray.jobs.command.find_serve_address", lambda name: ("127.0.0.1", 9000, f"/{name}"))
    cli("artifacts", "add", tiny_model, "--name", "faq", "--address", URL)

    written = cli("new", "serve", "--address", URL)

    job = yaml.safe_load(written.out)
    assert job["model"] == "artifact:faq"
    assert (job["http"]["port"], job["http"]["route_prefix"]) == (9000, "/endpoint")
    assert "lmray submit" in written.err


def test_only_commands_that_ended_long_ago_are_deleted():
    def make_job(id, kind, end_s):
        return SimpleNamespace(submission_id=id, metadata={"lmray.kind": kind}, end_time=end_s and end_s * 1000)

    jobs = [make_job("training", "train", 1), make_job("old", "command", 1), make_job("running", "command", None)]
    jobs += [make_job("recent", "command", 9_999), make_job("own", "command", 10_000)]

    assert command.select_old_commands(jobs) == ["old"]


def test_every_prefix_of_a_log_gives_a_prefix_of_its_messages():
    log = 'Running entrypoint: on_cluster id-1 runs list\nid-1\nfirst\n\nlastid-1 {"stdout": "id-1 {\\n"}\nat exit\n'

    assert command.parse_log(log, "id-1") == (["first", "", "last"], {"stdout": "id-1 {\n"})
    for end in range(len(log)):
        messages, reply = command.parse_log(log[:end], "id-1")
        assert messages == ["first", "", "last"][: len(messages)]
        assert reply in (None, {"stdout": "id-1 {\n"})


@pytest.fixture
def gpu_nodes(monkeypatch):
    """The cluster has a node of eight GPUs."""
    machine = Machine("node", 96, 8, 1000 * 2**30, 80 * 2**30, flops_per_s={"float32": 1e13})
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr("lmray.on_ray.cluster.connect_ray", lambda **_: nullcontext())
    monkeypatch.setattr("lmray.on_ray.cluster.read_cluster", lambda: queue.Cluster((queue.NodeSpec(96, 8),)))
    monkeypatch.setattr("lmray.on_ray.capacity.resources.survey_machines", lambda resources, speed_in: (machine,))


def test_files_are_written_and_checked_for_the_cluster_and_name_this_machines_paths(
    cli, cluster, gpu_nodes, tiny_model
):
    rows = "".join(f"question {number},answer {number}\n" for number in range(40))
    Path("../faq.csv").write_text(f"question,answer\n{rows}")
    job = cli("new", "train", "../faq.csv", "--model", tiny_model, "--address", URL)
    assert job.code == 0, job.err
    assert yaml.safe_load(job.out)["data"]["train"][0]["source"] == "../faq.csv"
    Path("job.yaml").write_text(job.out)

    checked = cli("check", "job.yaml", "resources.workers=8", "--json", "--address", URL)
    assert checked.code == 0, checked.err
    plan = json.loads(checked.out)
    assert (plan["device"], plan["rows_per_step"], plan["sharding"]["name"]) == ("cuda", 8, "ddp")

    sweep = yaml.safe_load(cli("new", "sweep", "job.yaml", "--address", URL).out)
    assert "adapter.r" in sweep["space"] and sweep["job"]["extends"].endswith("laptop/project/job.yaml")


@pytest.mark.parametrize("has_packages", [False, True])
def test_a_pending_command_blames_only_a_runtime_environment_that_it_has(monkeypatch, caplog, has_packages):
    statuses = iter(["pending"] * command.BUSY_POLLS + ["succeeded"])
    run = Mock(id="id", status=lambda: next(statuses), logs=lambda: "id\nid {}\n")
    monkeypatch.setattr(command, "FIRST_POLL_S", 0)

    command.await_reply(run, print, lambda: None, has_packages=has_packages)

    (note,) = caplog.messages
    assert ("runtime environment" in note) == has_packages


@pytest.mark.integration
def test_overrides_of_a_new_job_reach_the_cluster_which_names_the_callers_rows(cli, cluster, gpu_nodes, tiny_model):
    rows = [{"prompt": f"question {number}", "completion": f"answer {number}"} for number in range(40)]
    rows[7] = {"prompt": "unanswered"}
    with pytest.raises(DataError, match=r'(?s)row 8 of the data.*overrides=\["data\.bad_rows=skip"\]'):
        lmray.new_job(rows, model=tiny_model, address=URL)
    assert lmray.new_job(rows, model=tiny_model, address=URL, overrides=["data.bad_rows=skip"]).data.bad_rows == "skip"

    Path("faq.jsonl").write_text("\n".join(map(json.dumps, rows)))
    job = cli("new", "train", "faq.jsonl", "data.bad_rows=skip", "--model", tiny_model, "--address", URL)
    assert yaml.safe_load(job.out)["data"]["bad_rows"] == "skip"
