"""The queue on a head with KubeRay's variables, where Ray runs its v2 monitor, and on heads that can add nodes."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from lmray.errors import CapacityError
from lmray.on_ray import private
from lmray.on_ray.dashboard import autoscaler
from lmray.testing.waiting import wait_until
from tests.cluster.nodes import choose_ports, make_environment, start_node
from tests.cluster.test_autoscaling import FAKE_GPUS, FAKE_HEAD_NODE_ID, make_config
from tests.cluster.test_preemption import ONE_GPU, cluster, start_head  # noqa: F401  a fixture
from tests.on_ray.heads import KUBERAY, no_token_of_other_tests  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.usefixtures("no_token_of_other_tests")]

PRINT_KIND = """
import sys
from lmray.on_ray import private
from lmray.on_ray.dashboard import autoscaler
print(autoscaler.read_autoscaler(private.connect_gcs(sys.argv[1])).is_autoscaled)
"""


@pytest.fixture(scope="module")
def head(tmp_path_factory):
    with start_head(tmp_path_factory.mktemp("head"), **KUBERAY) as started:
        yield started


def make_job(cluster, name, *, gpus, steps=2, **changes):  # noqa: F811
    resources = ONE_GPU | {"gpus_per_worker": gpus}
    return cluster.make_training(name, resources=resources, train__max_steps=steps, **changes)


def test_the_head_the_client_and_other_nodes_know_that_no_node_will_come(head, cluster, monkeypatch):  # noqa: F811
    gcs = private.connect_gcs(head.address)
    assert private.read_autoscaler_report(gcs) is None, "Ray runs its v2 monitor"

    # Nothing has run on the head yet, so the client leaves the first job to the queue.
    cluster.submit(make_job(cluster, "first", gpus=64))
    cluster.runs[0].wait()
    record = cluster.read_records()["first"]
    assert record.state == "failed" and not record.attempts
    assert "can never run" in cluster.runs[0].logs()
    with pytest.raises(CapacityError, match="can never run"):
        cluster.submit(make_job(cluster, "second", gpus=64))

    environment = head.environment | {"LMRAY_CLUSTER_FILE": str(cluster.root / "cluster.json")}
    command = [sys.executable, "-m", "lmray", "connect", head.url]
    shown = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=400).stdout
    assert ["size", "fixed"] in [line.split() for line in shown.splitlines()]

    monkeypatch.setattr(autoscaler, "_is_fixed_by_session", {})
    monkeypatch.setattr(autoscaler, "_list_commands", lambda session: [])  # as on a worker node
    assert not autoscaler.read_autoscaler(gcs).is_autoscaled


def test_waiting_jobs_start_by_priority(cluster):  # noqa: F811
    def has_state(name, state):
        record = cluster.read_records().get(name)
        return record is not None and record.state == state

    cluster.submit(make_job(cluster, "blocker", gpus=3, steps=120))
    cluster.wait(lambda: has_state("blocker", "running"), "the blocker")
    for name, priority in (("early", 0), ("urgent", 1)):
        cluster.submit(make_job(cluster, name, gpus=3, priority=priority))
        cluster.wait(lambda name=name: has_state(name, "waiting"), f"`{name}` in the queue")
    assert not cluster.read_records()["early"].attempts, "it does not start to ask for a node"

    cluster.brake.unlink()
    cluster.wait(lambda: cluster.read_records()["early"].attempts, "the turn of the earlier job")
    assert cluster.read_records()["urgent"].attempts


def test_a_job_gives_way_without_a_wait_for_a_node(cluster):  # noqa: F811
    endpoint = cluster.make_endpoint(gpus=2, min_replicas=0)
    cluster.submit(endpoint)
    cluster.await_serving()

    # These steps end before the three minutes for which a replica would wait for a node.
    cluster.submit(make_job(cluster, "job", gpus=2, steps=45, preemptible=True))
    cluster.await_leases("job")
    with ThreadPoolExecutor(1) as pool:
        reply = pool.submit(cluster.ask, endpoint)
        cluster.wait(lambda: cluster.read_records()["job"].state in ("waiting", "succeeded"), "the job's GPUs")
        assert cluster.read_records()["job"].attempts[0].preempted_by == "chat"
        assert reply.result() == 200


@pytest.mark.parametrize("kind", ["v1", "v2", "sidecar"])
def test_a_head_with_an_autoscaler_is_not_taken_for_a_fixed_one(tmp_path, kind):
    """KubeRay starts a head whose autoscaler is a sidecar with `--no-monitor`."""
    ports = choose_ports()
    address = f"127.0.0.1:{ports['port']}"
    config = tmp_path / "config.yaml"
    config.write_text(json.dumps(make_config(address)), encoding="utf-8")
    options = ["--head", "--num-cpus=0", *(f"--{name}={port}" for name, port in ports.items())]
    options.append("--no-monitor" if kind == "sidecar" else f"--autoscaling-config={config}")

    environment = make_environment(tmp_path) | KUBERAY | {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
    environment |= {"RAY_enable_autoscaler_v2": str(int(kind != "v1")), "RAY_NODE_TYPE_NAME": "ray.head.default"}
    environment |= dict.fromkeys(("RAY_CLOUD_INSTANCE_ID", "RAY_OVERRIDE_NODE_ID_FOR_TESTING"), FAKE_HEAD_NODE_ID)
    head_variables = {"RAY_FAKE_CLUSTER": "1", "PYTHONPATH": str(FAKE_GPUS)}
    log = tmp_path / "head.log"
    with start_node(options, environment | head_variables, log):
        wait_until(lambda: "runtime started" in log.read_text(), "the head")
        command = [sys.executable, "-c", PRINT_KIND, address]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=400)
    assert done.stdout.split()[-1] == "True"
