from __future__ import annotations

import secrets

import pytest
import ray
from ray.cluster_utils import Cluster

from tests.homes import make_home
from tests.on_ray.local import OBJECT_STORE_BYTES
from tests.vllm.program import VARIABLES, find_vllm

RAY_VARIABLES = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.2", "RAY_worker_niceness": "0"}
NODE = {"num_cpus": 1, "object_store_memory": OBJECT_STORE_BYTES}
"""Room for one worker, so that two cannot share a node."""
TOKEN = secrets.token_hex(32)
"""For all clusters: after a local Ray, a process requires a token, and keeps the first that it read."""


@pytest.fixture(scope="module", autouse=True)
def _contact_nobody():
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (VARIABLES | {"RAY_AUTH_TOKEN": TOKEN}).items():
            patch.setenv(name, value)
        yield


@pytest.fixture(scope="module")
def ray_cluster(tmp_path_factory):
    """Two nodes of one core."""
    find_vllm()
    root = tmp_path_factory.mktemp("cluster")
    variables = {"HOME": make_home(root), "LMRAY_CACHE": str(root / "cache"), "OMP_NUM_THREADS": "1", **RAY_VARIABLES}
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAY_ADDRESS", raising=False)
        for name, value in variables.items():
            patch.setenv(name, value)
        patch.setattr(
            "lmray.on_ray.capacity.resources.PROBE_TIMEOUT_S", 300.0
        )  # both nodes import torch on this one machine
        cluster = Cluster(initialize_head=True, connect=False, head_node_args={**NODE, "include_dashboard": False})
        try:
            cluster.add_node(**NODE)
            ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")
            yield cluster
        finally:
            ray.shutdown()
            cluster.shutdown()
