"""Every way into lmray checks Ray's version first. No Ray runs."""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import ray
from packaging.requirements import Requirement

import lmray
from lmray.api.runner.select import load_launcher
from lmray.cli.doctor import run_checks
from lmray.errors import RemoteError
from lmray.on_ray import application, preflight, private
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.connection.compatibility import (
    NEWEST_RAY,
    OLDEST_RAY,
    OLDEST_RAY_FOR_COMMANDS,
    check_installed_ray,
    warn_once,
)
from lmray.on_ray.jobs import client, command, queue
from lmray.testing.jobs import tiny_job
from tests.architecture.source import python


@pytest.fixture
def install(monkeypatch):
    monkeypatch.setattr(ray, "init", mock.Mock(side_effect=AssertionError("Ray started")))
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    warn_once.cache_clear()
    return lambda version: monkeypatch.setattr(ray, "__version__", version)


def fake_cluster(monkeypatch, version: str):
    monkeypatch.setattr(client, "query_dashboard", lambda *_: {"data": {"rayVersion": version}})
    return mock.Mock(get_address=lambda: "the cluster")


@pytest.mark.parametrize("path", ["pyproject.toml", "client/pyproject.toml"])
def test_an_installation_keeps_every_ray_on_which_commands_run(path):
    project = tomllib.loads((Path(__file__).parents[2] / path).read_text(encoding="utf-8"))["project"]
    (requirement,) = (one for one in map(Requirement, project["dependencies"]) if one.name == "ray")
    admitted = list(requirement.specifier.filter(f"2.{minor}" for minor in range(200)))
    assert (admitted[0], admitted[-1]) == (OLDEST_RAY_FOR_COMMANDS, NEWEST_RAY)


def test_the_check_imports_no_ray():
    code = "import sys, lmray.on_ray.connection.compatibility as c; c.check_installed_ray()"
    code += "; assert 'ray' not in sys.modules"
    assert python(code).returncode == 0


def test_a_run_is_refused_before_it_is_planned_unless_it_needs_no_ray(install, tmp_path):
    install("2.59.1")
    job = tiny_job(tmp_path / "no-model", tmp_path / "no-data.jsonl", tmp_path)
    assert load_launcher(job).__module__ == "lmray.launcher.local.train"
    with pytest.raises(RemoteError, match=r"(?s)Ray 2\.59\.1.*2\.60 or later.*pip install"):
        lmray.run(job.changed({"resources.workers": 2}))


def test_a_plain_submission_is_refused_before_it_waits(install, monkeypatch):
    install("2.58.0")
    monkeypatch.setattr(queue, "enable_stop_signals", mock.Mock(side_effect=AssertionError("it joins the queue")))
    with pytest.raises(RemoteError, match=r"Ray 2\.58\.0"):
        queue.wait_in_queue(mock.Mock(), "job.yaml", (), print)


@pytest.mark.parametrize(
    "enter",
    [
        load_launcher,
        lambda job: connect_ray(job).__enter__(),
        lambda job: application.endpoint({}),
        preflight.plan_cluster_endpoint,
        lambda job: preflight.find_cluster_machines(on_gpu=False, speed_in=None, resources=None),
    ],
)
def test_a_job_needs_a_later_ray_than_a_command(install, enter):
    install("2.59.0")
    with pytest.raises(RemoteError, match=r"(?s)Ray 2\.59\.0.*2\.60 or later"):
        enter(SimpleNamespace(kind="serve"))


def test_a_command_joins_a_ray_that_is_too_old_for_jobs(install, monkeypatch):
    install("2.58.0")
    monkeypatch.setenv("RAY_ADDRESS", "auto")
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    monkeypatch.setenv(private.JOB_CONFIG_VARIABLE, "{}")
    with pytest.raises(AssertionError, match="Ray started"):
        connect_ray().__enter__()

    install("2.57.1")
    with pytest.raises(RemoteError, match=r"(?s)Ray 2\.57\.1.*2\.58 or later"):
        connect_ray().__enter__()


def test_a_ray_on_which_the_builder_cannot_be_imported_is_named(install, monkeypatch):
    install("2.55.0")
    monkeypatch.setitem(sys.modules, "ray.serve.experimental.consistent_hash_router", None)
    with pytest.raises(RemoteError, match=r"2\.60 or later"):
        private.make_router_base()


@pytest.mark.parametrize("kind", ["train", "sweep", "serve"])
def test_an_old_cluster_gets_commands_and_no_job(monkeypatch, kind):
    cluster = fake_cluster(monkeypatch, "2.58.0")
    command.start_command(cluster, command.ENTRYPOINT, ["runs", "list"], {}, {})
    with pytest.raises(RemoteError, match=r"(?s)the cluster: runs Ray 2\.58\.0.*2\.60 or later.*pip install"):
        client.start_job(cluster, metadata={"lmray.kind": kind})
    assert cluster.submit_job.call_count == 1


def test_a_remote_command_is_not_sent_to_an_old_cluster(monkeypatch):
    cluster = fake_cluster(monkeypatch, "2.55.0")
    cluster.submit_job.side_effect = AssertionError("it was sent")
    monkeypatch.setattr(command, "connect", lambda address: cluster)
    with pytest.raises(RemoteError, match=r"Ray 2\.55\.0"):
        command.execute_command(["runs", "list"], None, show=print)


@pytest.mark.parametrize(
    ("version", "is_client", "is_enough"), [("2.58.0", False, False), ("2.58.0", True, True), ("2.55.0", True, False)]
)
def test_doctor_reports_an_old_ray(install, monkeypatch, version, is_client, is_enough):
    install(version)
    monkeypatch.setattr("lmray.config.installation.is_client_only", lambda: is_client)
    _, is_ok, found = next(check for check in run_checks() if check[0] == "ray")
    assert is_ok == is_enough
    assert is_ok or OLDEST_RAY in found


@pytest.mark.parametrize("version", ["2.100.0", "3.0.0.dev0"])
def test_a_newer_ray_gets_one_warning(install, capfd, version):
    install(version)
    check_installed_ray()
    check_installed_ray(is_command=True)
    assert capfd.readouterr().err.count(version) == 1
