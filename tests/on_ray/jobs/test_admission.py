"""Checks of a cluster before submission, against fakes in this process."""

from __future__ import annotations

import socket
import tomllib
from pathlib import Path

import pytest

from lmray.errors import CapacityError, RemoteError
from lmray.on_ray.connection.compatibility import COMMAND_KIND, NEWEST_RAY, OLDEST_PYTHON, OLDEST_RAY, check_versions
from lmray.on_ray.dashboard.cluster_state import FIXED_FILE
from lmray.on_ray.jobs import client as job_client
from lmray.on_ray.jobs import submission
from lmray.on_ray.jobs.client import connect
from lmray.on_ray.jobs.submission import check_cluster
from lmray.on_ray.private import HEAD_NODE_RESOURCE
from lmray.scheduling.queue import ResourceRequest

WHERE = "http://there:8265"
NODES = {"data": {"result": {"result": [{"state": "ALIVE", "resources_total": {"CPU": 2.0}}]}}}


def status(kind):
    return {"data": {"clusterStatus": {"autoscalerReport": {"nodeTypeMapping": {"8022": kind}}}}}


@pytest.fixture
def responses(monkeypatch):
    """The dashboard's responses, by path."""
    found = {submission.NODES_PATH: NODES, submission.STATUS_PATH: status("node_8022")}
    monkeypatch.setattr(submission, "query_dashboard", lambda client, path: found.get(path))
    return found


class Client:
    def get_address(self):
        return WHERE


def test_job_that_can_never_fit_is_refused(responses):
    check_cluster(Client(), ResourceRequest(2, 2, 1))
    with pytest.raises(CapacityError, match="3 workers with 1 CPU each can never run") as caught:
        check_cluster(Client(), ResourceRequest(3, 3, 1))
    assert "1 node(s), the largest: 1 with 2 CPUs" in str(caught.value)


def test_autoscaled_cluster_decides_for_itself(responses):
    responses[submission.STATUS_PATH] = status("gpu-group")
    check_cluster(Client(), ResourceRequest(3, 3, 1))
    responses.clear()
    check_cluster(Client(), ResourceRequest(3, 3, 1))


def test_a_cluster_without_a_report_is_fixed_once_its_head_says_so(responses):
    head = {"state": "ALIVE", "node_id": "8022", "resources_total": {"CPU": 2.0, HEAD_NODE_RESOURCE: 1.0}}
    responses[submission.NODES_PATH] = {"data": {"result": {"result": [head]}}}
    responses[submission.STATUS_PATH] = {"data": {"clusterStatus": None}}
    check_cluster(Client(), ResourceRequest(3, 3, 1))

    responses[f"/api/v0/logs/file?node_id=8022&filename={FIXED_FILE}&lines=-1"] = "true"
    with pytest.raises(CapacityError):
        check_cluster(Client(), ResourceRequest(3, 3, 1))


@pytest.mark.parametrize(
    ("key", "version", "found"), [("pythonVersion", "3.13.1", "Python"), ("rayVersion", "2.9.3", "Ray")]
)
def test_outdated_cluster_is_refused(responses, key, version, found):
    responses[submission.VERSIONS_PATH] = {"data": {"pythonVersion": "3.14.1", "rayVersion": "2.61.0", key: version}}
    with pytest.raises(RemoteError, match=f"{WHERE}: runs {found} {version}") as caught:
        check_cluster(Client(), ResourceRequest())
    assert f"{found} {OLDEST_PYTHON if found == 'Python' else OLDEST_RAY} or later" in str(caught.value)


def test_versions_may_differ_from_the_clients(responses):
    check_versions(WHERE, {"pythonVersion": "3.14.1", "rayVersion": "2.61.0"})
    check_versions(WHERE, {})


def test_commands_run_on_the_python_of_a_cluster_that_is_not_upgraded_yet():
    check_versions(WHERE, {"pythonVersion": "3.11.7"}, COMMAND_KIND)
    with pytest.raises(RemoteError, match=r"Python 3\.11 or later"):
        check_versions(WHERE, {"pythonVersion": "3.10.13"}, COMMAND_KIND)


def test_untested_ray_version_warns(capfd):
    check_versions(WHERE, {"rayVersion": f"{NEWEST_RAY}.3"})
    check_versions(WHERE, {"rayVersion": "2.99.0"})
    tested = f"lmray is tested with {OLDEST_RAY} to {NEWEST_RAY}"
    assert capfd.readouterr().err == f"warning: {WHERE} runs Ray 2.99.0; {tested}\n"


def test_minimum_versions_match_pyproject():
    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["requires-python"] == f">={OLDEST_PYTHON}"


def test_unresponsive_address_times_out_quickly(monkeypatch):
    """As behind a firewall: the listener never responds."""
    assert job_client.CONNECT_TIMEOUT_S < 5
    monkeypatch.setattr(job_client, "CONNECT_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(RemoteError, match=r"no response within 0\.05 s") as caught:
            connect(url)
    assert "firewall" in str(caught.value)
