"""What needs the full install says so, with a command that installs it from where the client came."""

from __future__ import annotations

import json
import shlex
import sys

import pytest

from lmray.config.installation import require_full_install
from lmray.errors import ConfigError


@pytest.fixture
def origin_file(tmp_path, monkeypatch):
    """Adds the client's metadata to this environment. Returns the file in which pip records its origin."""
    folder = tmp_path / "lmray_client-1.0.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text("Name: lmray-client\nVersion: 1.0\n")
    monkeypatch.syspath_prepend(tmp_path)
    return folder / "direct_url.json"


def read_hint(monkeypatch) -> str:
    monkeypatch.setitem(sys.modules, "optuna", None)
    with pytest.raises(ConfigError) as raised:
        require_full_install("training", instead="")
    return raised.value.hint


def test_the_client_beside_the_full_install_refuses_nothing(origin_file):
    require_full_install("training")


def test_a_node_that_lacks_a_library_is_no_client(monkeypatch):
    monkeypatch.setitem(sys.modules, "optuna", None)
    require_full_install("training")


@pytest.mark.parametrize(
    ("origin", "arguments"),
    [
        ({"url": "CLONE/client", "dir_info": {}}, ["CLONE"]),
        ({"url": "CLONE/client", "dir_info": {"editable": True}}, ["--editable", "CLONE"]),
        ({"url": "CLONE/moved/client", "dir_info": {}}, ["."]),
        ({"url": "CLONE/lmray_client-1.0.whl", "archive_info": {}}, ["CLONE/lmray-1.0.whl"]),
        ({"url": "CLONE/lmray_client-2.0.whl", "archive_info": {}}, ["."]),
        ({"url": "ssh://host/a", "vcs_info": {"vcs": "git", "commit_id": "c0"}}, ["git+ssh://host/a@c0"]),
        (None, ["."]),
    ],
)
def test_the_hint_installs_from_the_origin_of_the_client(origin, arguments, origin_file, tmp_path, monkeypatch):
    clone = tmp_path / "my clone"
    clone.mkdir()
    (clone / "pyproject.toml").touch()
    (clone / "lmray-1.0.whl").touch()
    if origin is not None:
        origin_file.write_text(json.dumps(origin).replace("CLONE", clone.as_uri()))

    command = shlex.split(read_hint(monkeypatch).split("`")[1])
    assert sys.executable in command
    assert command[-len(arguments) :] == [word.replace("CLONE", str(clone)) for word in arguments]


def test_a_mac_is_not_told_to_install_what_needs_linux(origin_file, monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    hint = read_hint(monkeypatch)
    assert "Linux" in hint and sys.executable not in hint
