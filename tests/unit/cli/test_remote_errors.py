"""An error of a cluster has the class that it has on this machine, also between different releases."""

from __future__ import annotations

import json
import pickle

import pytest

import lmray
from lmray.data.bad_rows import BadRowsError
from lmray.errors import (
    ArtifactError,
    ConfigError,
    DataError,
    LmrayError,
    OutOfMemoryError,
    Problem,
    RemoteError,
    decode_remote_error,
    encode_error,
)
from lmray.launcher.command_line import RAISES_VARIABLE
from lmray.launcher.tracker import report_error
from lmray.on_ray.jobs import command
from tests.unit.cli import test_remote
from tests.unit.cli.test_remote import URL

cluster = test_remote.cluster
TWO_PROBLEMS = ConfigError.of([Problem("a.yaml:1: x", "is unknown", "y", "use `y`"), Problem("a.yaml:2", "is empty")])
TWO_ROWS = BadRowsError([DataError("a.csv:2", "is empty")], "2 of 9 rows cannot be read")


def send(error: LmrayError, **changes) -> RemoteError:
    return decode_remote_error(json.loads(json.dumps(encode_error(error))) | changes, URL)


@pytest.mark.parametrize(
    "local", [TWO_PROBLEMS, TWO_ROWS, LmrayError("a", "b"), RemoteError("a", "b", allowed="c", hint="d")], ids=repr
)
def test_a_remote_error_has_both_classes_and_the_local_fields(local):
    for remote in (send(local), pickle.loads(pickle.dumps(send(local))), send(send(local))):
        assert isinstance(remote, type(local))
        assert isinstance(remote, RemoteError)
        assert vars(local).items() <= vars(remote).items()
        assert remote.exit_code == local.exit_code
        assert str(remote) == f"{URL}: {local}"


def test_a_plain_attribute_travels():
    local = OutOfMemoryError("run `a`", "ran out of memory")
    local.micro_batch = 2
    assert vars(send(local))["micro_batch"] == 2


def test_a_class_that_the_client_lacks_becomes_its_nearest_base():
    remote = send(TWO_ROWS, type="LaterError", later_key=1)

    assert isinstance(remote, DataError)
    assert "2 of 9 rows" in str(remote)
    assert isinstance(send(TWO_ROWS, type="SystemExit", bases=[]), RemoteError)


def test_python_gets_the_clusters_error_once_and_the_command_line_its_exit_code(cli, cluster, capsys):
    with pytest.raises(ArtifactError) as local:
        lmray.open_model("missing")
    with pytest.raises(ArtifactError) as remote:
        lmray.open_model("missing", address=URL)

    assert isinstance(remote.value, RemoteError)
    assert remote.value.where == local.value.where
    assert remote.value.origin == URL
    assert remote.value.found not in capsys.readouterr().err

    shown = cli("artifacts", "show", "missing", "--address", URL)
    assert shown.code == 2
    assert shown.err.count(remote.value.found) == 1


def test_a_command_that_replies_without_its_error_fails_with_its_messages(cluster, monkeypatch, capsys):
    def execute(arguments, address, *, show, variables, **options):
        del variables[RAISES_VARIABLE]
        reply = cluster.execute(arguments, address, show=show, variables=variables)
        for line in capsys.readouterr().err.splitlines():
            show(line)
        del reply["error"]
        return reply

    monkeypatch.setattr(command, "execute_command", execute)
    with pytest.raises(RemoteError, match=r"(?s)exit code 2.*missing"):
        lmray.open_model("missing", address=URL)


def test_a_jobs_record_has_its_error_without_secrets(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "very-secret-value")
    events = []

    report_error(ConfigError("model", "refuses very-secret-value"), events.append)

    assert "very-secret-value" not in json.dumps(events[0].outcome)
    assert isinstance(decode_remote_error(events[0].outcome["raised"]), ConfigError)
