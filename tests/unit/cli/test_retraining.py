"""The command in the refusal of changed data works as it is printed."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from lmray.cli.retraining import choose_next_name
from lmray.config import dump
from lmray.context import Result
from lmray.data.new_labels import find_new_labels
from lmray.job import load
from lmray.launcher.command_line import CommandLine
from lmray.launcher.removal.run_files import list_kept_files
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import folder_digests, write_json
from lmray.store.storage.store import open_store, run_folder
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


@pytest.fixture
def generated(cli, tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("lmray.api.runner.run.run", lambda job, **options: run_in_process(job))
    write_tickets(60)
    Path("my job.yaml").write_text(cli("new", "train", "tickets.csv", "--model", tiny_model).out)
    return "my job.yaml"


@pytest.mark.slow
def test_new_rows_and_labels_become_a_version_of_the_same_artifact(cli, generated):
    assert load(generated).best_metric == "eval.log_loss"
    assert cli("run", generated, *SHORT).code == 0
    registry = Artifacts(open_store())
    first = registry.promote("tickets", "production")
    files = folder_digests(registry.store.root / "runs/tickets")
    assert list_kept_files(registry.store, "tickets") == []

    write_tickets(70)
    refusal = cli("check", generated, *SHORT)
    assert refusal.code == 2 and all(fact in refusal.err for fact in ("`tickets.csv`", " 60 ", " 70"))
    assert read_commands(refusal.err)[0] == ["lmray", "run", generated, *SHORT, "name=tickets-2"]

    write_tickets(80, (*TEAMS, "no", "o'clock $HOME"))
    assert find_new_labels(load(generated).data).counts == {"no": 20, "o'clock $HOME": 20}
    retrain, promote = read_commands(cli("run", generated, *SHORT).err)
    assert cli(*retrain[1:]).code == 0
    assert registry.find("tickets@production").id == first.id

    assert cli(*promote[1:]).code == 0
    assert "o'clock $HOME" in (registry.checkout(registry.find("tickets@production")) / "decision.json").read_text()
    assert folder_digests(registry.store.root / "runs/tickets") == files
    registry.verify(first)


@pytest.mark.slow
def test_finished_sweep_is_refused_with_a_command_that_passes(cli, generated):
    Path("sweep.yaml").write_text(cli("new", "sweep", generated).out)
    sweep = load("sweep.yaml", "search={name: random, num_trials: 1}", *(f"job.{one}" for one in SHORT))
    write_json(Path("short.yaml"), dump(sweep))
    SerialEngine(sweep).run()
    assert list_kept_files(open_store(), sweep.name) == []

    write_tickets(70)
    Path("later.csv").write_bytes(Path("tickets.csv").read_bytes())
    for overrides in ([], ["job.data.train.0.source=later.csv"]):
        refusal = cli("check", "short.yaml", *overrides).err
        assert " 60 " in refusal and " 70" in refusal and f"name={sweep.name}-2" in read_commands(refusal)[0]

    write_tickets(90, (*TEAMS, "legal"))
    retrain, promote = read_commands(cli("check", "short.yaml").err)
    assert cli("check", "sweep.yaml", *retrain[3:]).code == 0 and "tickets" in promote


@pytest.mark.slow
def test_pipeline_repeats_its_step_under_the_same_name(cli, generated):
    write_json(Path("weekly.yaml"), {"kind": "pipeline", "name": "weekly", "steps": {"train": {"job": generated}}})
    job = load("weekly.yaml").steps["train"].job
    write_json(run_folder(job) / "plan.json", make_plan(job).to_json())

    write_tickets(90, (*TEAMS, "legal"))
    refusal = cli("check", "weekly.yaml").err
    (skip,) = [word for word in refusal.split("`") if word.endswith("=skip")]
    assert load("weekly.yaml", skip).steps["train"].job.data.bad_rows == "skip"
    (retrain,) = read_commands(refusal)
    checked = cli("check", *retrain[2:])
    assert checked.code == 0 and all(fact in checked.out for fact in ("had 60", "gained `legal`"))


def test_next_name_follows_the_highest_number():
    assert choose_next_name("faq", ["faq", "faq-4", "faq-sweep"]) == "faq-5"
    assert choose_next_name("faq-2", ["faq", "faq-2"]) == "faq-3"
    assert choose_next_name("llama-3", ["llama-3"]) == "llama-3-2"


def test_command_travels_without_credentials():
    command = CommandLine(["lmray", "submit", "a.yaml"], ["name=a", "source=https://me:hunter2@example.com/a"], [])
    assert "hunter2" not in command.encode()
    assert "name=a" not in CommandLine.decode(command.encode()).format({"name": "b"})


def test_secret_settings_do_not_travel():
    secrets = ["report_to.0.api_key=hunter2", 'report_to=[{name: mine, "auth_token": hunter2}]']
    plain = ["engine.api_key_file=key.txt", "model.eos_token=</s>"]
    encoded = CommandLine([], [*secrets, *plain], []).encode()
    assert "hunter2" not in encoded
    assert CommandLine.decode(encoded).overrides[2:] == plain


def test_finished_federation_says_how_to_retrain(cli, monkeypatch):
    monkeypatch.setattr("lmray.cli.run.run_to_completion", lambda job, **options: Result("already-done", ""))
    for name in ("clinics", "clinics-2"):
        open_store().put(f"runs/{name}/job.yaml", b"{}")
    config = Path(__file__).parents[3] / "configs/federate/demo.yaml"

    data = "job.data.train=[{source: 'http://me:hunter2@127.0.0.1/a.jsonl'}]"
    ran = cli("run", config, "name=clinics", data, "superlink.address=127.0.0.1:9093")

    assert ran.code == 0 and read_commands(ran.err)[0][-1] == "name=clinics-3"
    assert "name=clinics-2" in ran.err, "the latest run may be an interrupted retraining"
    assert "hunter2" not in ran.err and ran.err.count("[redacted]") == 2
