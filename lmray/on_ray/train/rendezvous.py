"""Where the workers of a group meet: told to each in the environment variables that torchrun sets as well.

Ray Train's own configuration for torch does more in its controller, which would import torch for it, seconds before the
first worker starts. Here the controller imports nothing heavy; a worker joins the process group by itself.
"""

from __future__ import annotations

import os
import socket
from typing import Any

import psutil
import ray.train
from ray.train.backend import Backend, BackendConfig


class Rendezvous(BackendConfig):
    """Runs in the controller: worker 0's node is where they meet."""

    @property
    def backend_cls(self) -> type[Backend]:
        return _Environment


class _Environment(Backend):
    share_cuda_visible_devices = True  # workers of one node copy between their GPUs

    def on_start(self, worker_group: Any, backend_config: BackendConfig) -> None:
        address, port = worker_group.execute_single(0, _find_address)
        worker_group.execute(_tell, address, port)


def _find_address() -> tuple[str, int]:
    """This node's address, and a free port there."""
    address = ray.util.get_node_ip_address()
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.bind(("", 0))
        return address, probe.getsockname()[1]


def find_interface(address: str) -> str | None:
    """The network interface that has `address`; None where none has, as behind NAT."""
    interfaces = psutil.net_if_addrs().items()
    return next((name for name, own in interfaces if any(one.address == address for one in own)), None)


def _tell(address: str, port: int) -> None:
    place = ray.train.get_context()
    told = {"MASTER_ADDR": address, "MASTER_PORT": port}
    told |= {"RANK": place.get_world_rank(), "WORLD_SIZE": place.get_world_size()}
    told |= {"LOCAL_RANK": place.get_local_rank(), "LOCAL_WORLD_SIZE": place.get_local_world_size()}
    os.environ |= {name: str(value) for name, value in told.items()}
    # Gloo would bind what the host name resolves to: 127.0.1.1 on Debian and Ubuntu, which other nodes cannot reach.
    if (interface := find_interface(ray.util.get_node_ip_address())) is not None:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
