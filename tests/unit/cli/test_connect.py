"""`lmray connect`, and where the saved token and runtime environment go."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from ray.exceptions import AuthenticationError

import lmray
from lmray.errors import RemoteError
from lmray.on_ray.jobs import client, cluster_version, command
from lmray.on_ray.runtime_env import resolve_runtime_env
from lmray.store.storage.target import LOCAL_DASHBOARD, TOKEN_VARIABLES, SavedCluster, get_cluster_file, save_cluster
from tests.unit.cli.test_remote import URL, cluster  # noqa: F401  a fixture


@pytest.fixture
def sent(cluster, monkeypatch, tmp_path):  # noqa: F811
    """The URLs that were sent a token. Every URL requires the one in the file `token`."""
    urls = []

    def make_client(url, headers, transport):
        if headers and headers["Authorization"]:
            urls.append(url)
        if headers != {"Authorization": "Bearer hunter2"}:
            raise AuthenticationError("refused")

    for name in TOKEN_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(client, "_check_reachable", lambda url: None)
    monkeypatch.setattr(client, "_make_client", make_client)
    monkeypatch.setattr(command, "count_gpus", lambda: 8)
    monkeypatch.setattr(command, "has_autoscaler", lambda: False)
    monkeypatch.setattr(cluster_version, "fetch_version", lambda client, **_: "9.9")
    Path("token").write_text("hunter2\n")
    return urls


def test_a_cluster_is_checked_saved_shown_and_forgotten(cli, cluster, sent, caplog):  # noqa: F811
    facts = json.loads(cli("connect", f"{URL}/", "--token-file", "token", "--json").out)
    assert (facts["version"], facts["store"], facts["gpus"]) == ("9.9", cluster.store.location, 8)
    assert "9.9" in caplog.text
    assert lmray.__version__ in caplog.text
    assert "hunter2" not in get_cluster_file().read_text()

    assert str(Path("token").absolute()) in cli("connect").out
    assert len(cluster.calls) == 1
    cli("connect", "--forget")
    assert json.loads(cli("connect", "--json").out) == {"address": None}


@pytest.mark.parametrize(("is_autoscaled", "word"), [(False, "fixed"), (True, "autoscaled")])
def test_the_kind_of_cluster_is_shown(cli, sent, monkeypatch, is_autoscaled, word):
    monkeypatch.setattr(command, "has_autoscaler", lambda: is_autoscaled)
    lines = cli("connect", URL, "--token-file", "token").out.splitlines()
    assert ["size", word] in [line.split() for line in lines]


def test_the_saved_token_file_outlives_the_folder_that_it_was_named_from(cli, sent):
    Path("project").mkdir()
    os.chdir("project")
    cli("connect", URL, "--token-file", "../token")
    os.chdir("..")
    Path("project").rmdir()
    sent.clear()

    client.connect(URL)

    assert sent == [URL]


def test_token_and_runtime_environment_are_for_the_saved_address_only(cli, sent):
    Path("env.yaml").write_text("env_vars: {TEAM: search}")
    cli("connect", URL, "--token-file", "token", "--runtime-env", "env.yaml")
    os.chdir("..")

    client.connect(URL)
    assert resolve_runtime_env(address=URL) == {"env_vars": {"TEAM": "search"}}
    for other in (f"{URL}0", f"{URL}/other", "http://other:8265", "https://head:8265"):
        with pytest.raises(RemoteError):
            client.connect(other)
        assert resolve_runtime_env(address=other) == {}
    assert set(sent) == {URL}


@pytest.mark.parametrize("content", ["wrong", "", "hunter2\nmore"])
def test_a_wrong_token_replaces_nothing_even_if_the_shell_has_the_right_one(cli, sent, monkeypatch, content):
    cli("connect", URL, "--token-file", "token")
    before = get_cluster_file().read_text()
    monkeypatch.setenv("RAY_AUTH_TOKEN", "hunter2")
    Path("other").write_text(content)

    refused = cli("connect", URL, "--token-file", "other")

    assert refused.code != 0
    assert "hunter2" not in refused.err
    assert get_cluster_file().read_text() == before


def test_this_machines_ray_gets_no_token_that_was_saved_for_a_tunnel(sent, monkeypatch):
    monkeypatch.delenv("RAY_API_SERVER_ADDRESS", raising=False)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    save_cluster(SavedCluster(LOCAL_DASHBOARD, str(Path("token").absolute())))
    with pytest.raises(RemoteError):
        client.connect()
    assert sent == []

    client.connect(LOCAL_DASHBOARD)
    assert sent == [LOCAL_DASHBOARD]


@pytest.mark.parametrize(("file", "warns"), [("token", False), ("other", True)])
def test_a_variable_that_overrides_the_saved_token_is_named(cli, sent, monkeypatch, file, warns):
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", file)
    connected = cli("connect", URL, "--token-file", "token")
    assert connected.code == 0
    assert ("unset RAY_AUTH_TOKEN_PATH" in connected.err) == warns
