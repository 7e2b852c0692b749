"""End-to-end sweeps: submitted to a two-node cluster, killed, interrupted, and stored in a bucket."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import yaml
from ray.cluster_utils import Cluster
from transformers import AutoModelForCausalLM

from lmray.config import dump
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.storage.store import open_store
from lmray.sweep.record import read_trials
from lmray.testing.jobs import tiny_job
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.e2e.conftest import ROOT, words

pytestmark = pytest.mark.slow
NODE = {"num_cpus": 1, "object_store_memory": 80 * 2**20}


@pytest.fixture
def write(tiny_model, tiny_data, tmp_path):
    def sweep_file(job, **fields):
        tree = dump(tiny_job(tiny_model, tiny_data, "", resources__cpus_per_worker=1, **job)) | {"storage": None}
        sweep = {"kind": "sweep", "name": "search", "job": tree, "objectives": {"eval.loss": "min"}}
        sweep |= {"space": {"train.learning_rate": {"choice": [0.01, 0.001]}}, "storage": str(tmp_path / "store")}
        sweep["max_concurrent_trials"] = 2
        (tmp_path / "sweep.yaml").write_text(yaml.safe_dump(sweep | fields, sort_keys=False), encoding="utf-8")
        return str(tmp_path / "sweep.yaml")

    return sweep_file


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "store" / "runs" / "search"


@pytest.fixture
def dashboard(shell, monkeypatch):
    """The dashboard URL of a cluster of two one-core nodes."""
    shell.env |= {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    shell.env |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_AUTH_MODE": "disabled"}
    # A job finds its cluster by a file there, which any other Ray of this machine would overwrite.
    state = tempfile.TemporaryDirectory(prefix="lmray-", ignore_cleanup_errors=True)  # sockets need a short path
    shell.env["RAY_TMPDIR"] = state.name
    for name, value in shell.env.items():
        monkeypatch.setenv(name, value)
    port, cluster = free_port(), Cluster(enable_token_auth=False)
    try:
        cluster.add_node(**NODE, include_dashboard=True, dashboard_port=port, dashboard_agent_listen_port=free_port())
        # With more memory than the head, this node compares a sweep's winner.
        cluster.add_node(**NODE, memory=2**40, dashboard_agent_listen_port=free_port())
        yield f"http://127.0.0.1:{port}"
    finally:
        cluster.shutdown()
        state.cleanup()


def find_children(word: str) -> list[psutil.Process]:
    """Processes that this test started, with `word` in their command line."""
    return [one for one in psutil.Process().children(recursive=True) if word in words(one)]


def test_submitted_sweep_survives_killed_driver_and_worker(shell, dashboard, write, folder):
    space = {"adapter.r": {"choice": [2, 4]}, "adapter.lora_alpha": {"choice": [4, 8]}}
    space |= {"method.remaining": {"choice": [0.6, 0.75, 0.9]}}
    job = {
        "method": {"name": "atp", "remaining": 0.9, "multiple_of": 8},
        "train__max_steps": 100,
        "train__learning_rate": 1e-3,
        "output": {"artifact": "small"},
    }
    objectives = {"eval.loss": "min", "model.parameters": "min"}
    path = write(job, space=space, objectives=objectives, search={"num_trials": 6}, scheduler="none")
    command = [
        "ray",
        "job",
        "submit",
        "--address",
        dashboard,
        "--working-dir",
        ".",
        "--",
        "python",
        "jobs/run.py",
        path,
    ]

    def submit() -> subprocess.Popen[str]:
        return subprocess.Popen(command, cwd=ROOT, env=shell.env, stdout=subprocess.PIPE, text=True)

    def results() -> dict[Path, int]:
        return {one: one.stat().st_mtime_ns for one in folder.glob("trials/*/result.json")}

    first = submit()
    wait_until(lambda: len(results()) >= 2 or first.poll() is not None, "two trials")
    for driver in find_children("jobs/run.py"):
        if "--working-dir" not in words(driver):
            with suppress(psutil.NoSuchProcess):
                driver.kill()
    assert "failed" in first.communicate()[0]
    ended, second = results(), submit()
    assert 2 <= len(ended) < 5
    wait_until(lambda: len(results()) > len(ended) or second.poll() is not None, "another trial")
    assert second.poll() is None, second.communicate()[0]
    wait_until(lambda: any(one.state == "unfinished" and 2 < one.step < 50 for one in read_trials(folder)), "steps")
    for worker in find_children("SweepTrial.train"):
        worker.kill()
    output = second.communicate()[0]
    assert second.returncode == 0 and "its worker failed; restarting it" in output, output
    assert ended.items() <= results().items(), "no finished trial is trained again"
    outcome = json.loads((folder / "sweep.json").read_text(encoding="utf-8"))
    assert [one["state"] for one in outcome["trials"]] == ["finished"] * 6 and outcome["front"]
    for trial in (one for one in outcome["trials"] if one["id"] in outcome["front"]):
        model = AutoModelForCausalLM.from_pretrained(folder / "trials" / trial["id"] / "model")
        assert model.num_parameters() == trial["metrics"]["model.parameters"]
    assert Artifacts(open_store(str(folder.parents[1]))).find("small").origin["probe_difference"] < 1e-4


@pytest.mark.parametrize("workers", [1, 2])
def test_ctrl_c_saves_running_trials(shell, write, folder, workers):
    job = {"train__max_steps": 100_000, "train__save_steps": 100_000, "resources__workers": workers}
    path = write(job | {"sharding": "ddp" if workers > 1 else "single"}, scheduler="none")
    process = shell.start("run", path, "--json")
    wait_until(lambda: any(one.step > 3 for one in read_trials(folder)) or process.poll() is not None, "some steps")
    os.killpg(process.pid, signal.SIGINT)
    out, err = process.communicate(timeout=200)
    assert process.returncode == 130 and json.loads(out)["status"] == "stopped" and "Traceback" not in err, err
    trials = read_trials(folder)
    assert {one.state for one in trials} == {"unfinished"}
    for trial in (one for one in trials if one.step):
        assert (folder / "trials" / trial.id / f"checkpoint-{trial.step:08d}").is_dir()


def test_time_budget_saves_running_trials(shell, write, folder):
    path = write({"train__max_steps": 100_000}, scheduler="none", time_budget_s=5)
    done = shell.lmray("run", path)
    assert done.returncode == 1 and "no trial finished within `time_budget_s` of 5 s" in done.stderr, done.stderr
    assert {one.state for one in read_trials(folder)} == {"unfinished"}


def test_auto_sweep_in_bucket_keeps_two_workers_across_rungs(shell, write, bucket, bucket_server):
    job = {"resources__workers": 2, "sharding": "ddp"}
    path = write(job, scheduler={"grace_steps": 2}, max_concurrent_trials="auto", storage=bucket)
    shell.env["AWS_ENDPOINT_URL"] = bucket_server.url
    done = shell.lmray("run", path, "--json")
    assert done.returncode == 0 and "the cluster did not say" not in done.stderr, done.stderr

    folder = Path(json.loads(done.stdout)["run"])
    trials = read_trials(folder)
    assert len(trials) == 2 and {2, 4, 6} <= trials[0].losses.keys()
    for trial in trials:
        place = folder / "trials" / trial.id
        assert trial.state in ("finished", "stopped") and len(read_attempts(place)) == 1
        assert [one["step"] for one in read_events(place / "events.jsonl")] == list(range(1, trial.step + 1))


def test_sweep_in_bucket_is_extended_from_another_machine(shell, write, bucket, bucket_server, tmp_path):
    space = {"train.learning_rate": {"loguniform": [1e-4, 1e-2]}}
    search = {"name": "hyperopt", "num_trials": 3}
    path = write({"output": {"artifact": "best"}}, space=space, search=search, scheduler={"grace_steps": 2})
    shell.env["AWS_ENDPOINT_URL"] = bucket_server.url
    for machine, num_trials in (("one", 3), ("other", 5)):
        shell.env["LMRAY_CACHE"] = str(tmp_path / machine)
        done = shell.lmray("run", path, f"storage={bucket}", f"search.num_trials={num_trials}", "--json")
        assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    trials = read_trials(Path(result["run"]))
    assert len(trials) == 5 and {one.state for one in trials} == {"finished", "stopped"} and result["artifact"]
    for trial in trials:
        place = Path(result["run"]) / "trials" / trial.id
        assert [one["step"] for one in read_events(place / "events.jsonl")] == list(range(1, trial.step + 1))
        assert len(read_attempts(place)) == {2: 1, 4: 2, 6: 3}[trial.step], "each rung is trained once"
    assert not [key for key in open_store(bucket).list("runs/") if key.endswith(".pkl")]


def test_sweep_in_bucket_tunes_once_and_prunes_to_each_size(
    shell, tiny_model, tiny_data, bucket, bucket_server, tmp_path
):
    method = {"name": "prune", "multiple_of": 8}
    job = tiny_job(tiny_model, tiny_data, bucket, method=method, output={"artifact": "small"})
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(job)), encoding="utf-8")
    shell.env["AWS_ENDPOINT_URL"] = bucket_server.url
    made = shell.lmray("new", "sweep", str(tmp_path / "job.yaml"), "--prune", "--budget", "3")
    (tmp_path / "sweep.yaml").write_text(made.stdout, encoding="utf-8")

    done = shell.lmray("run", str(tmp_path / "sweep.yaml"), "--json")
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    pruned = [trial for trial in read_trials(Path(result["run"])) if "model.source" in trial.values]
    sizes = yaml.safe_load(made.stdout)["space"]["method.remaining"]
    untrained = [trial.values for trial in pruned if trial.step == 0]
    tried = [(values["method.remaining"], values.get("method.criterion")) for values in untrained]
    assert tried == [(0.5, "wanda_sp"), (0.5, "depth"), *((size, None) for size in sizes[1:])]
    assert {trial.state for trial in pruned} == {"finished"} and 0 < len(pruned) - len(tried) < len(sizes)
    (parent,) = Artifacts(open_store(bucket)).find(result["artifact"]).parents
    assert {trial.values["model.source"] for trial in pruned} == {f"artifact:{parent}"}
