"""Commands with a saved cluster, which is another store in this process."""

from __future__ import annotations

import json
import os
import socket

import pytest

from lmray.cli import targets
from lmray.launcher.job_files import save_log
from lmray.serve.key_store import list_key_stores
from lmray.store.storage.store import open_store
from lmray.store.storage.target import ADDRESS_VARIABLES, LOCAL_DASHBOARD, SavedCluster, forget_cluster, save_cluster
from tests.architecture.cli_page import walk_commands
from tests.support.job_records import save
from tests.unit.cli.test_remote import URL, cluster  # noqa: F401  a fixture


@pytest.fixture
def saved(cluster, monkeypatch, tmp_path):  # noqa: F811
    for name in ("LMRAY_STORE", "RAY_ADDRESS", "RAY_API_SERVER_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "laptop"))
    save_cluster(SavedCluster(URL))
    cluster.add_run("theirs")
    return cluster


def test_every_command_with_an_address_follows_the_rule():
    flags = {path: {flag for one in found.params for flag in one.opts} for path, found in walk_commands()}
    assert [path for path in flags if ("--address" in flags[path]) != ("--local" in flags[path])] == []
    assert {path.removeprefix("lmray ") for path in flags if path.endswith(" remove")} < set(targets.REMOVALS)
    assert {f"lmray {name}" for name in targets.STORE_CHANGES} <= flags.keys()


def test_a_list_is_the_saved_clusters_unless_an_option_says_otherwise(cli, saved):
    assert "theirs" in cli("runs", "list").out
    assert "theirs" not in cli("runs", "list", "--local").out
    assert "theirs" not in cli("runs", "list", "--store", "mine").out
    assert len(saved.calls) == 1


@pytest.mark.parametrize(
    "words",
    ["artifacts list", "keys list", "audit", "audit usage", "keys create a --endpoint b", "runs show missing"],
)
def test_a_change_and_an_empty_answer_name_their_store(cli, saved, words):
    there = cli(*words.split(), "--json")
    here = cli(*words.split(), "--json", "--local")

    assert saved.store.location in there.err
    assert open_store().location not in there.err
    assert open_store().location in here.err
    assert json.loads(there.out).keys() == json.loads(here.out).keys()
    assert len(saved.calls) == 1


@pytest.mark.parametrize("words", ["runs remove theirs", "artifacts remove", "gc"])
def test_a_removal_without_a_terminal_needs_the_address(cli, saved, words):
    refused = cli(*words.split(), "--yes")
    assert refused.code == 2
    assert f"--address {URL}" in refused.err
    assert saved.calls == []

    assert cli(*words.split(), "--yes", "--address", URL).code == 0


def test_in_a_terminal_yes_holds_for_the_saved_cluster_only_with_its_address(cli, saved, monkeypatch):
    questions = []

    def decline(question, *, declined):
        questions.append(question)
        raise SystemExit(1)

    monkeypatch.setattr(targets, "can_ask", lambda: True)
    monkeypatch.setattr("lmray.cli.remote.confirm", decline)
    monkeypatch.setattr(os, "getpgrp", os.getpid)  # as after `exec` in a script

    assert f"--address {URL}" in cli("runs", "remove", "theirs", "--yes").err
    assert list(saved.store.folders("runs")) == ["theirs"]

    cli("runs", "remove", "theirs", "--yes", "--address", URL)
    assert list(saved.store.folders("runs")) == []
    assert len(questions) == 1


@pytest.mark.parametrize("folder", ["./theirs", "theirs/"])
def test_a_folder_of_this_machine_is_not_taken_for_the_clusters_run_of_that_name(cli, saved, folder):
    os.mkdir("theirs")

    refused = cli("report", folder)

    assert refused.code == 2
    assert "--local" in refused.err.partition("hint:")[2]
    assert saved.calls == []


@pytest.mark.parametrize("words", ["run missing.yaml", "runs remove missing --local"])
def test_local_work_names_the_option_that_its_hints_need(cli, saved, words):
    assert "--local" in cli(*words.split()).err
    forget_cluster()
    assert "--local" not in cli(*words.split()).err


@pytest.fixture(params=ADDRESS_VARIABLES)
def named(saved, monkeypatch, request):
    forget_cluster()
    monkeypatch.setenv(request.param, URL)
    return saved


def test_what_names_the_cluster_for_submit_names_it_for_the_stores_commands(cli, named, monkeypatch):
    created = cli("keys", "create", "app", "--endpoint", "faq")
    assert created.code == 0
    assert URL in created.err
    assert [one.endpoint for one in list_key_stores(named.store)] == ["faq"]
    assert list(list_key_stores(open_store())) == []

    refused = cli("runs", "remove", "theirs", "--yes")
    assert refused.code == 2
    assert f"--address {URL}" in refused.err

    assert "theirs" not in cli("runs", "list", "--store", "mine").out
    monkeypatch.setenv("LMRAY_STORE", "mine")
    assert "theirs" not in cli("runs", "list").out
    assert len(named.calls) == 1


def test_local_contacts_no_cluster(cli, named, monkeypatch):
    def refuse(*arguments, **options):
        pytest.fail("a cluster was contacted")

    monkeypatch.setattr(socket.socket, "connect", refuse)
    variables = dict(os.environ)
    assert cli("jobs", "list", "--local").code == 0
    save_log(open_store(), save(open_store(), "done", 0), "a log")
    for words in ("jobs list", "jobs status done", "jobs logs done", "jobs stop done"):
        assert cli(*words.split(), "--local").code == 0, words
    assert cli("jobs", "status", "missing", "--local").code == 2

    for words in ("submit job.yaml", "endpoints list", "endpoints check faq", "jobs resume done"):
        refused = cli(*words.split(), "--local")
        assert refused.code == 2
        assert f"--address {LOCAL_DASHBOARD}" in refused.err

    assert [os.environ.get(name) for name in ADDRESS_VARIABLES] == [variables.get(name) for name in ADDRESS_VARIABLES]
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")  # a node's address, at which `gc` would join the cluster
    assert not json.loads(cli("gc", "--dry-run", "--json", "--local").out)["has_cluster"]
    assert named.calls == []
