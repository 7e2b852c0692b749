"""The same command retrains on new data, and the command in the refusal of new labels works as it is printed."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from lmray.cli.retraining import _describe_command
from lmray.config import dump_written
from lmray.context import Result
from lmray.data.guessing.new_labels import find_new_labels
from lmray.job import load
from lmray.launcher.command_line import CommandLine
from lmray.launcher.removal.run_files import list_kept_files
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import folder_digests, write_json
from lmray.store.storage.store import open_store, run_folder
from lmray.train.choices import choose_values
from lmray.train.planning.plan import make_plan
from tests.support.in_process import run_in_process
from tests.support.sweeps import SerialEngine

TEAMS = ("card", "payroll")
SHORT = ("train.max_steps=1", "train.eval_steps=1", "resources.gpus_per_worker=0")


def write_tickets(num_rows: int, teams=TEAMS) -> None:
    rows = [f"ticket number {index},{teams[index % len(teams)]}\n" for index in range(num_rows)]
    Path("tickets.csv").write_text("text,label\n" + "".join(rows))


def read_commands(text: str) -> list[list[str]]:
    return [shlex.split(line) for line in text.splitlines() if line.startswith(("    lmray ", "    ray "))]


def launch_in_process(job, progress):
    return SerialEngine(job).run() if job.kind == "sweep" else run_in_process(job)


@pytest.fixture
def generated(cli, tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("lmray.api.runner.run.load_launcher", lambda job: launch_in_process)
    write_tickets(60)
    Path("my job.yaml").write_text(cli("new", "train", "tickets.csv", "--model", tiny_model).out)
    return "my job.yaml"


@pytest.mark.slow
def test_new_rows_and_labels_become_a_version_of_the_same_artifact(cli, generated):
    assert choose_values(load(generated)).best_metric == "eval.log_loss"
    assert cli("run", generated, *SHORT).code == 0
    registry = Artifacts(open_store())
    first = registry.promote("tickets", "production")
    files = folder_digests(registry.store.root / "runs/tickets")
    assert list_kept_files(registry.store, "tickets") == []

    write_tickets(70)
    checked = cli("check", generated, *SHORT)
    assert checked.code == 0 and all(fact in checked.out for fact in ("`tickets.csv` had 60", "next version"))

    write_tickets(80, (*TEAMS, "no", "o'clock $HOME"))
    assert find_new_labels(load(generated).data).counts == {"no": 20, "o'clock $HOME": 20}
    (retrain,) = read_commands(cli("run", generated, *SHORT).err)
    assert cli(*retrain[1:]).code == 0
    assert registry.find("tickets@production").id == first.id

    assert cli("artifacts", "promote", "tickets", "production", "--force").code == 0
    assert "o'clock $HOME" in (registry.checkout(registry.find("tickets@production")) / "decision.json").read_text()
    assert files.items() <= folder_digests(registry.store.root / "runs/tickets.1").items()
    registry.verify(first)


@pytest.mark.slow
def test_labels_of_the_next_version_come_from_its_data(cli, generated, tiny_model):
    job = {"kind": "train", "name": "short", "model": {"source": str(tiny_model)}, "output": {"artifact": "short"}}
    write_json(Path("short.yaml"), job | {"data": {"train": [{"source": "tickets.csv"}], "eval": {"split": 0.2}}})
    assert cli("run", "short.yaml", *SHORT).code == 0

    write_tickets(90, (*TEAMS, "legal"))
    assert cli("run", "short.yaml", *SHORT).code == 0
    registry = Artifacts(open_store())
    assert "legal" in (registry.checkout(registry.find("short")) / "decision.json").read_text()


@pytest.mark.slow
def test_finished_sweep_searches_again_unless_its_data_has_only_moved(cli, generated):
    Path("sweep.yaml").write_text(cli("new", "sweep", generated).out)
    sweep = load("sweep.yaml", "search={name: random, num_trials: 1}", *(f"job.{one}" for one in SHORT))
    write_json(Path("short.yaml"), dump_written(sweep))
    SerialEngine(choose_values(sweep.changed({"job.resources.gpus_per_worker": 0}))).run()
    assert list_kept_files(open_store(), sweep.name) == []

    moved = "job.data.train.0.source=later.csv"
    Path("later.csv").write_bytes(Path("tickets.csv").read_bytes())
    assert cli("run", "short.yaml", moved).code == 2

    write_tickets(70)
    Path("later.csv").write_bytes(Path("tickets.csv").read_bytes())
    for overrides in ([], [moved]):
        checked = cli("check", "short.yaml", *overrides)
        assert checked.code == 0 and all(fact in checked.out for fact in ("had 60", " 70", "next version"))

    assert cli("run", "short.yaml").code == 0
    assert len(Artifacts(open_store()).versions("tickets")) == 2
    assert list_kept_files(open_store(), f"{sweep.name}.1") == []

    write_tickets(90, (*TEAMS, "legal"))
    (retrain,) = read_commands(cli("check", "short.yaml").err)
    assert cli("check", "sweep.yaml", *retrain[3:]).code == 0


@pytest.mark.slow
def test_pipeline_repeats_its_step_under_the_same_name(cli, generated):
    write_json(Path("weekly.yaml"), {"kind": "pipeline", "name": "weekly", "steps": {"train": {"job": generated}}})
    job = choose_values(load("weekly.yaml").steps["train"].job)
    write_json(run_folder(job) / "plan.json", make_plan(job).to_json())

    write_tickets(90, (*TEAMS, "legal"))
    refusal = cli("check", "weekly.yaml").err
    (skip,) = [word for word in refusal.split("`") if word.endswith("=skip")]
    assert load("weekly.yaml", skip).steps["train"].job.data.bad_rows == "skip"
    (retrain,) = read_commands(refusal)
    checked = cli("check", *retrain[2:])
    assert checked.code == 0 and all(fact in checked.out for fact in ("had 60", "gained `legal`"))


def test_command_travels_without_credentials():
    command = CommandLine(["lmray", "submit", "a.yaml"], ["name=a", "source=https://me:hunter2@example.com/a"], [])
    assert "hunter2" not in command.encode()
    assert "name=a" not in CommandLine.decode(command.encode()).format({"name": "b"})


def test_printed_command_has_no_credentials():
    command = CommandLine(["lmray", "run", "a.yaml"], ["source=https://me:hunter2@example.com/a"], [])
    printed = _describe_command(command, {})
    assert "hunter2" not in printed and printed.count("[redacted]") == 2


def test_secret_settings_do_not_travel():
    secrets = ["report_to.0.api_key=hunter2", 'report_to=[{name: mine, "auth_token": hunter2}]']
    plain = ["engine.api_key_file=key.txt", "model.eos_token=</s>"]
    encoded = CommandLine([], [*secrets, *plain], []).encode()
    assert "hunter2" not in encoded
    assert CommandLine.decode(encoded).overrides[2:] == plain


def test_finished_federation_says_how_to_retrain(cli, monkeypatch):
    monkeypatch.setattr("lmray.cli.run.run_to_completion", lambda job, **options: Result("already-done", ""))
    config = Path(__file__).parents[3] / "configs/federate/demo.yaml"

    ran = cli("run", config, "superlink.address=127.0.0.1:9093")

    assert ran.code == 0 and "another `name`" in ran.err
