"""Every way into lmray checks Ray's version first. No Ray runs."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from unittest import mock

import pytest
import ray
from packaging.requirements import Requirement

import lmray
from lmray.api.runner.select import load_launcher
from lmray.cli.doctor import run_checks
from lmray.errors import RemoteError
from lmray.on_ray import application, private
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.compatibility import NEWEST_RAY, OLDEST_RAY, check_installed_ray, warn_once
from lmray.on_ray.jobs import client, command, queue
from lmray.testing.jobs import tiny_job
from tests.architecture.source import project, python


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


def test_pyproject_admits_the_tested_versions():
    (requirement,) = (one for one in map(Requirement, project()["project"]["dependencies"]) if one.name == "ray")
    admitted = list(requirement.specifier.filter(f"2.{minor}" for minor in range(200)))
    assert (admitted[0], admitted[-1]) == (OLDEST_RAY, NEWEST_RAY)


def test_the_check_imports_no_ray():
    code = "import sys, lmray.on_ray.compatibility as c; c.check_installed_ray(); assert 'ray' not in sys.modules"
    assert python(code).returncode == 0


def test_a_run_is_refused_before_it_is_planned_unless_it_needs_no_ray(install, tmp_path):
    install("2.57.1")
    job = tiny_job(tmp_path / "no-model", tmp_path / "no-data.jsonl", tmp_path)
    assert load_launcher(job).__module__ == "lmray.launcher.local.train"
    with pytest.raises(RemoteError, match=r"(?s)Ray 2\.57\.1.*2\.58 or later"):
        lmray.run(job.changed({"resources.workers": 2}))


def test_a_plain_submission_is_refused_before_it_waits(install, monkeypatch):
    install("2.9.3")
    monkeypatch.setattr(queue, "enable_stop_signals", mock.Mock(side_effect=AssertionError("it joins the queue")))
    with pytest.raises(RemoteError, match=r"Ray 2\.9\.3"):
        queue.wait_in_queue(mock.Mock(), "job.yaml", (), print)


@pytest.mark.parametrize(
    "enter", [load_launcher, lambda job: connect_ray(job).__enter__(), lambda job: application.endpoint({})]
)
def test_an_endpoint_needs_a_later_ray_than_training(install, enter):
    install("2.59.0")
    check_installed_ray("train")
    with pytest.raises(RemoteError, match=r"(?s)Ray 2\.59\.0.*2\.60 or later.*serve"):
        enter(SimpleNamespace(kind="serve"))


def test_a_ray_on_which_the_builder_cannot_be_imported_is_named(install, monkeypatch):
    install("2.55.0")
    monkeypatch.setitem(sys.modules, "ray.serve.experimental.consistent_hash_router", None)
    with pytest.raises(RemoteError, match=r"2\.60 or later"):
        private.make_router_base()


def test_a_submission_is_checked_for_its_kind(monkeypatch):
    cluster = fake_cluster(monkeypatch, "2.58.0")
    client.start_job(cluster, metadata={"lmray.kind": "sweep"})
    with pytest.raises(RemoteError, match=r"the cluster: runs Ray 2\.58\.0"):
        client.start_job(cluster, metadata={"lmray.kind": "serve"})
    assert cluster.submit_job.call_count == 1


def test_a_remote_command_is_not_sent_to_an_old_cluster(monkeypatch):
    cluster = fake_cluster(monkeypatch, "2.55.0")
    cluster.submit_job.side_effect = AssertionError("it was sent")
    monkeypatch.setattr(command, "connect", lambda address: cluster)
    with pytest.raises(RemoteError, match=r"Ray 2\.55\.0"):
        command.execute_command(["runs", "list"], None, show=print)


def test_doctor_reports_an_old_ray(install):
    install("2.55.0")
    _, is_ok, found = next(check for check in run_checks() if check[0] == "ray")
    assert not is_ok and OLDEST_RAY in found


@pytest.mark.parametrize("version", ["2.100.0", "3.0.0.dev0"])
def test_a_newer_ray_gets_one_warning(install, capfd, version):
    install(version)
    check_installed_ray("train")
    check_installed_ray("serve")
    assert capfd.readouterr().err.count(version) == 1
