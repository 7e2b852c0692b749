"""Sets torchrun's rendezvous variables in each worker, which then joins the process group itself. Ray Train's
`TorchConfig` would import torch in the controller, delaying the first worker by seconds."""

from __future__ import annotations

import os
import socket
from typing import Any

import psutil
import ray.train
from ray.train.backend import Backend, BackendConfig


class RendezvousConfig(BackendConfig):
    """Runs in the controller. The rendezvous is on worker 0's node."""

    @property
    def backend_cls(self) -> type[Backend]:
        return _EnvironmentBackend


class _EnvironmentBackend(Backend):
    share_cuda_visible_devices = True  # workers of one node copy between their GPUs

    def on_start(self, worker_group: Any, backend_config: BackendConfig) -> None:
        address, port = worker_group.execute_single(0, _find_address)
        worker_group.execute(_set_environment, address, port)


def _find_address() -> tuple[str, int]:
    """This node's address, and a free port there."""
    address = ray.util.get_node_ip_address()
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.bind(("", 0))
        return address, probe.getsockname()[1]


def find_interface(address: str) -> str | None:
    """The network interface that has `address`; None if none does, as behind NAT."""
    interfaces = psutil.net_if_addrs().items()
    return next((name for name, addresses in interfaces if any(entry.address == address for entry in addresses)), None)


def _set_environment(address: str, port: int) -> None:
    context = ray.train.get_context()
    variables = {"MASTER_ADDR": address, "MASTER_PORT": port}
    variables |= {"RANK": context.get_world_rank(), "WORLD_SIZE": context.get_world_size()}
    variables |= {"LOCAL_RANK": context.get_local_rank(), "LOCAL_WORLD_SIZE": context.get_local_world_size()}
    os.environ |= {name: str(value) for name, value in variables.items()}
    # Gloo would bind what the host name resolves to: 127.0.1.1 on Debian and Ubuntu, which other nodes cannot reach.
    if (interface := find_interface(ray.util.get_node_ip_address())) is not None:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
