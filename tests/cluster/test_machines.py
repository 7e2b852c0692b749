"""Several machines: two network namespaces whose host names resolve to loopback, and nodes that have come and gone."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from contextlib import ExitStack

import grpc
import httpx
import pytest
from ray.core.generated import gcs_pb2, gcs_service_pb2, gcs_service_pb2_grpc

from lmray.on_ray.dashboard.cluster_state import NODES_PATH, parse_nodes
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.waiting import wait_until
from tests.cluster.hosts import ADDRESSES, hosts  # noqa: F401  fixture
from tests.cluster.nodes import make_environment, start_node, write_job
from tests.on_ray.heads import head  # noqa: F401  fixture
from tests.on_ray.local import TOKEN

pytestmark = pytest.mark.slow


def test_fsdp2_on_two_machines_has_the_curve_of_one_worker(hosts, tiny_model, tiny_data, tmp_path):  # noqa: F811
    environment, address = make_environment(tmp_path), f"{ADDRESSES[0]}:6379"
    resolved = [*hosts[1], sys.executable, "-c", "import socket; print(socket.gethostbyname(socket.gethostname()))"]
    assert subprocess.run(resolved, capture_output=True, text=True, check=True).stdout == "127.0.1.1\n"
    shared = {"adapter": "full", "train__learning_rate": 1e-3}
    alone = tiny_job(tiny_model, tiny_data, tmp_path / "store", name="alone", **shared)
    shared |= {
        "sharding": "fsdp2",
        "train__per_device_train_batch_size": 2,
        "resources": {"workers": 2, "max_failures": 0},
    }
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", **shared)
    with ExitStack() as nodes:
        for host, own, role in zip(hosts, ADDRESSES, ("--head", f"--address={address}"), strict=True):
            log, options = tmp_path / f"{own}.log", [role, "--num-cpus=1", f"--node-ip-address={own}"]
            node = nodes.enter_context(start_node(options, environment, log, host))
            wait_until(lambda log=log, node=node: "will now block" in log.read_text() or node.poll(), "the node")
            assert node.poll() is None, log.read_text()
        command = [*hosts[0], sys.executable, "-m", "lmray", "run", write_job(job, tmp_path)]
        joining = environment | {"RAY_ADDRESS": address}
        done = subprocess.run(command, env=joining, capture_output=True, text=True, check=False, timeout=400)
    assert done.returncode == 0, done.stderr
    assert json.loads((run_folder(job) / "plan.json").read_text())["machines"][0].startswith("2 with 1 cores")
    run_here(alone, tmp_path / "scratch")
    assert len(curve(job)) == 6 and curve(job) == pytest.approx(curve(alone), abs=1e-5)


def test_dead_nodes_do_not_hide_live_ones(head):  # noqa: F811
    token = {"authorization": f"Bearer {TOKEN}"}

    def get_cores(path):
        answer = httpx.get(head.url + path, headers=token, trust_env=False, timeout=60)
        return [one.cpus for one in parse_nodes(answer.json())]

    wait_until(lambda: get_cores(NODES_PATH), "the head's node")
    with grpc.insecure_channel(head.address) as channel, socket.create_server(("127.0.0.1", 0)) as silent:
        gcs, metadata = gcs_service_pb2_grpc.NodeInfoGcsServiceStub(channel), list(token.items())
        for number in range(1, 301):
            place = {"node_manager_address": "127.0.0.1", "node_manager_port": silent.getsockname()[1]}
            node = gcs_pb2.GcsNodeInfo(node_id=number.to_bytes(28, "big"), **place)  # listed before any real id
            gcs.RegisterNode(gcs_service_pb2.RegisterNodeRequest(node_info=node), metadata=metadata, timeout=30)
            gcs.UnregisterNode(
                gcs_service_pb2.UnregisterNodeRequest(node_id=node.node_id), metadata=metadata, timeout=30
            )
    assert get_cores("/api/v0/nodes?detail=true") == [], "else this test says nothing"
    assert get_cores(NODES_PATH) == [2]
