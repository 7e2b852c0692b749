"""A submitted job says what a local run says, and a job that must wait is checked first. On a real cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import yaml

import lmray
from lmray.config import dump
from lmray.testing.jobs import tiny_job
from lmray.testing.waiting import wait_until
from tests.homes import make_home

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_token_of_other_tests", "token")]

PLUGIN = """
import logging, os, signal, time
from pathlib import Path
from lmray.plugins import Callback, Task

class Grumble(Callback):
    def on_step_end(self, state, metrics, control):
        logging.getLogger(__name__).warning("the coffee is cold")
        print("a plain print")

class Stumble(Callback):
    folder: str

    def on_step_end(self, state, metrics, control):
        raised, killed = Path(self.folder, "raised"), Path(self.folder, "killed")
        if not raised.exists():
            raised.touch()
            raise ValueError("a loose cable")
        if not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

class Hold(Callback):
    folder: str

    def on_step_end(self, state, metrics, control):
        Path(self.folder, "holds").touch()
        while not Path(self.folder, "go").exists():
            time.sleep(0.2)

class Picky(Task):
    needs = "answers"
    metrics = ("picky",)

    def score(self, example, completion):
        logging.getLogger("lmray.picky").warning("the answer is odd")
        return {"picky": 0.0}
"""


@pytest.fixture
def command(head, tmp_path, monkeypatch):
    """Runs `lmray`, on the cluster if `remote`, and returns its exit code and its output."""
    monkeypatch.chdir(tmp_path)
    Path("moody.py").write_text(PLUGIN, encoding="utf-8")
    variables = os.environ | {"HOME": make_home(tmp_path / "home"), "PYTHONPATH": str(Path(lmray.__file__).parents[1])}

    def run(*arguments, remote=True):
        words = [Path(sys.executable).with_name("lmray"), *arguments, *(["--address", head.url] if remote else [])]
        done = subprocess.run(words, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        return done.returncode, done.stdout

    return run


@pytest.fixture
def training(tiny_model, tiny_data, tmp_path):
    changes = {"train__max_steps": 2, "resources": {"cpus_per_worker": 1}}
    return dump(tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes))


def write_job(tree):
    Path("job.yaml").write_text(yaml.safe_dump(tree), encoding="utf-8")


def make_sweep(training):
    """Only the sweep names a store, so that an override of `storage` moves its trials too."""
    job = training | {"storage": None}
    space = {"train.learning_rate": {"choice": [0.01, 0.02]}}
    tree = {"kind": "sweep", "name": "search", "storage": training["storage"], "job": job, "space": space}
    return tree | {"search": {"num_trials": 1}, "max_concurrent_trials": 1}


def count_warnings(output):
    """Python prints the warning of a plug-in's own logger without a prefix. The summary's lines do not count."""
    lines = [line for line in output.splitlines() if line.startswith(("warning: ", "the coffee"))]
    return Counter(line.removeprefix("warning: ") for line in lines)


@pytest.mark.parametrize("kind", ["train", "sweep", "evaluate"])
def test_local_and_submitted_runs_warn_alike(command, training, tmp_path, kind):
    Path("no-folder").touch()
    training["report_to"] = [{"name": "tensorboard", "logdir": str(tmp_path / "no-folder" / "curves")}]
    training["callbacks"] = ["moody:Grumble"]
    tree, expected = training | {"name": "alike"}, "the coffee is cold"
    if kind == "sweep":
        tree = make_sweep(training)
    elif kind == "evaluate":
        tree = {"kind": "evaluate", "name": "scores", "model": training["model"], "data": training["data"]}
        tree |= {"targets": [{"label": "base"}], "evaluate": {"tasks": ["moody:Picky"], "max_new_tokens": 2}}
        expected = "the answer is odd"
    write_job(tree)

    code, local = command("run", "job.yaml", f"storage={tmp_path / 'local'}", remote=False)
    assert code == 0, local
    code, submitted = command("submit", "job.yaml", f"storage={tmp_path / 'store'}", "--follow")
    assert code == 0, submitted

    assert count_warnings(submitted) == count_warnings(local), f"{local}\n\n{submitted}"
    assert any(expected in line for line in count_warnings(submitted)), submitted
    assert kind == "evaluate" or "tensorboard" in " ".join(count_warnings(submitted))


def test_two_ranks_warn_once_and_their_full_logs_can_be_read(command, training):
    write_job(training | {"name": "pair", "sharding": "ddp", "callbacks": ["moody:Grumble"]})
    code, output = command("submit", "job.yaml", "resources.workers=2", "--follow")
    assert code == 0 and count_warnings(output)["the coffee is cold"] == 2, output  # one for each step
    assert "a plain print" not in output

    code, logs = command("jobs", "logs", "pair", "--workers")
    assert code == 0 and "==> rank 0 on " in logs and "==> rank 1 on " in logs, logs
    assert logs.count("the coffee is cold") == 4, logs
    assert logs.count("a plain print") >= 4, logs  # Ray Train copies what a worker prints to its stderr


@pytest.mark.parametrize("kind", ["train", "sweep"])
def test_each_failed_attempt_is_explained(command, training, tmp_path, kind):
    training |= {"name": "shaky", "callbacks": [{"name": "moody:Stumble", "folder": str(tmp_path)}]}
    tree = training if kind == "train" else make_sweep(training) | {"name": "shaky-search"}
    write_job(tree)
    code, output = command("submit", "job.yaml", "--follow")
    assert code == 0, output

    worker = "rank 0" if kind == "train" else "trial 001"
    assert f"warning: {worker} failed: ValueError: a loose cable" in output, output
    assert 'raise ValueError("a loose cable")' in output and f"{worker} died" in output, output
    assert "Node ID" not in output
    assert f"{worker} died" in command("jobs", "status", tree["name"])[1]


def test_a_job_that_must_wait_is_checked_first(command, training, tmp_path):
    write_job(training | {"name": "done"})
    assert command("submit", "job.yaml", "--follow")[0] == 0
    hold = {"name": "moody:Hold", "folder": str(tmp_path)}
    assert command("submit", "job.yaml", "name=busy", "resources.cpus_per_worker=2", f"callbacks=[{hold}]")[0] == 0
    try:
        wait_until(Path("holds").exists, "the job that holds all cores", timeout_s=600)
        code, output = command("submit", "job.yaml", "--follow")
        assert code == 0 and "waits for" in output and "already-done" in output, output

        wrong = "data.train.0.mapping={prompt: question, completion: completion}"
        code, output = command("submit", "job.yaml", "name=wrong", wrong, "--follow")
        assert code != 0 and "waits for" in output and "`question`" in output, output
        assert "the cause is above" in output, output
        assert "`question`" in command("jobs", "status", "wrong")[1]
    finally:
        Path("go").touch()
    assert command("jobs", "wait", "busy")[0] == 0
