"""Two users, Ann and Bob, share a store: on this machine, or on a cluster through `--address`."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
import typer

from lmray.context import Result
from lmray.on_ray.jobs import submission
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store
from tests.support.owners import add_run, add_version
from tests.unit.cli.test_remote import URL, cluster  # noqa: F401


@dataclass
class Terminal:
    answers: list = field(default_factory=list)
    """Each is the answer, or a function that gives it."""
    questions: list[str] = field(default_factory=list)

    def confirm(self, question, **_):
        self.questions.append(question)
        answer = self.answers.pop(0)
        return answer() if callable(answer) else answer


@pytest.fixture(autouse=True)
def as_bob(monkeypatch):
    monkeypatch.setenv("LMRAY_ACTOR", "bob")


@pytest.fixture
def open_terminal(monkeypatch):
    def open_(*answers) -> Terminal:
        terminal = Terminal(list(answers))
        monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
        monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
        monkeypatch.setattr(typer, "confirm", terminal.confirm)
        return terminal

    return open_


@pytest.fixture(params=["here", "cluster"])
def place(request, cluster):  # noqa: F811
    if request.param == "here":
        return SimpleNamespace(store=open_store(), options=[], start="run")
    return SimpleNamespace(store=cluster.store, options=["--address", URL], start="submit")


@pytest.fixture
def started(monkeypatch):
    """The names of the jobs that were run or submitted."""
    names = []

    def run(job, **_):
        names.append(job.name)
        return Result("succeeded", run="")

    def submit(job, **_):
        names.append(job.name)
        return SimpleNamespace(id="id", client=None, status=lambda: "pending")

    monkeypatch.setattr("lmray.api.runner.run.run", run)
    monkeypatch.setattr("lmray.on_ray.jobs.cluster_version.fetch_version", lambda client: None)
    monkeypatch.setattr(submission, "submit", submit)
    return names


def test_lists_show_owner_score_and_endpoints(cli, place, tmp_path):
    origin = {"score_digests": {"eval.loss": "0" * 16, "eval.accuracy": "a" * 16}}
    served = add_version(
        place.store, tmp_path, "user:ann", metrics={"eval.loss": 0.3, "eval.accuracy": 0.925}, origin=origin
    )
    add_version(place.store, tmp_path, "key:ci")
    LeaseHolder(place.store, "desk", "gateway").hold([served.ref])
    add_run(place.store, "new", "user:ann")
    add_run(place.store, "old", None)

    _, first, second = cli("artifacts", "list", *place.options).out.splitlines()
    assert first.split()[-4:] == ["ann", "accuracy=0.925", "aaaaaa", "desk"]
    assert second.split()[-4:] == ["key:ci", "-", "-", "-"]
    row = json.loads(cli("artifacts", "list", "--json", *place.options).out)["artifacts"][0]
    assert (row["owner"], row["score"]["value"], row["endpoints"]) == ("user:ann", 0.925, ["desk"])
    _, *lines = cli("runs", "list", *place.options).out.splitlines()
    assert {line.split()[0]: line.split()[-1] for line in lines} == {"new": "ann", "old": "-"}


def test_a_script_promotes_unasked_and_is_told_the_owner(cli, place, tmp_path, caplog):
    version = add_version(place.store, tmp_path, "user:ann")

    result = cli("artifacts", "promote", "faq", "production", "--json", *place.options)

    assert (result.code, json.loads(result.out)["artifact"]) == (0, version.ref)
    assert "by ann" in result.err + caplog.text
    entry = next(AuditLog(place.store).read(newest_first=True))
    assert (entry.action, entry.actor, entry.details["owner"]) == ("artifact.promote", "bob", "user:ann")


def test_only_a_colleagues_version_by_name_alone_is_asked_about(cli, place, tmp_path, open_terminal):
    terminal = open_terminal(False)
    add_version(place.store, tmp_path, "user:bob")
    assert cli("artifacts", "promote", "faq", "candidate", *place.options).code == 0
    version = add_version(place.store, tmp_path, "user:ann")
    assert cli("artifacts", "promote", version.ref, "candidate", *place.options).code == 0
    assert cli("artifacts", "promote", "faq", "staging", "--yes", *place.options).code == 0
    assert cli("artifacts", "promote", "faq", "prod", *place.options).code == 2

    assert cli("artifacts", "promote", "faq", "production", *place.options).code == 1

    (question,) = terminal.questions
    assert "ann" in question and version.ref in question
    assert Artifacts(place.store).stages("faq") == {"candidate": version.id, "staging": version.id}


@pytest.mark.parametrize("latecomer", ["user:ann", "user:bob"])
def test_what_was_confirmed_is_promoted(cli, place, tmp_path, open_terminal, latecomer):
    add_version(place.store, tmp_path, "user:ann")
    terminal = open_terminal(lambda: add_version(place.store, tmp_path, latecomer), True)

    assert cli("artifacts", "promote", "faq", "production", *place.options).code == 0

    assert Artifacts(place.store).find("faq@production").ref in terminal.questions[-1]


def test_a_restart_of_a_colleagues_run_is_asked_about(cli, place, train_file, open_terminal, started):
    for name in ("script", "declined", "confirmed", "yes", "resumed"):
        add_run(place.store, name, "user:ann")
    add_run(place.store, "own", "user:bob")
    add_run(place.store, "old", None)

    def start(name, *options):
        return cli(place.start, train_file, f"name={name}", *options, *place.options).code

    assert start("script", "--restart") == 0
    terminal = open_terminal(False, True)
    assert start("declined", "--restart") == 1
    for name in ("confirmed", "own", "old", "missing"):
        assert start(name, "--restart") == 0
    assert start("yes", "--restart", "--yes") == start("resumed") == 0

    assert started == ["script", "confirmed", "own", "old", "missing", "yes", "resumed"]
    assert ["ann" in question for question in terminal.questions] == [True, True]


def test_a_pipeline_is_asked_about_without_restart(cli, place, train_file, open_terminal, started):
    file = train_file.with_name("pipeline.yaml")
    file.write_text(f"kind: pipeline\nname: release\nsteps: {{train: {{job: {train_file}}}}}\n")
    add_run(place.store, "release.train", "user:ann")
    terminal = open_terminal(False)

    assert cli(place.start, file, *place.options).code == 1
    assert "release.train" in terminal.questions[0] and not started


@pytest.mark.parametrize("in_background", [False, True])
def test_a_command_in_the_background_is_not_asked(cli, tmp_path, open_terminal, monkeypatch, in_background):
    add_version(open_store(), tmp_path, "user:ann")
    terminal = open_terminal(True)
    monkeypatch.setattr(sys.stdin, "fileno", lambda: 0)
    monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp() + in_background)

    assert cli("artifacts", "promote", "faq", "production").code == 0
    assert bool(terminal.questions) != in_background
