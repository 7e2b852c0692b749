"""Sets torchrun's rendezvous variables in each worker, which then joins the process group itself. Ray Train's
`TorchConfig` would import torch in the controller, delaying the first worker by seconds."""

from __future__ import annotations

import gc
import os
import socket
from typing import TYPE_CHECKING

import psutil
import ray.train
from ray.train.backend import Backend, BackendConfig

if TYPE_CHECKING:
    from lmray.on_ray.private import BaseWorkerGroup


IMPORT_GC_THRESHOLD = 100_000
"""Allocations between two garbage collections while a worker imports torch. At Python's default, collections take a
tenth of that time."""
_USUAL_GC_THRESHOLDS = gc.get_threshold()
LOOPBACK = "127.0.0.1"


class RendezvousConfig(BackendConfig):
    """Runs in the controller. The rendezvous is on worker 0's node, and on its loopback if it has all workers."""

    @property
    def backend_cls(self) -> type[Backend]:
        return _EnvironmentBackend


class _EnvironmentBackend(Backend):
    share_cuda_visible_devices = True  # workers of one node copy between their GPUs

    def on_start(self, worker_group: BaseWorkerGroup, backend_config: BackendConfig) -> None:
        address, port = worker_group.execute_single(0, _find_address)
        worker_group.execute(_set_environment, address, port)
        worker_group.execute(_begin_imports)  # a worker's next call unpickles the training function


def _begin_imports() -> None:
    gc.set_threshold(IMPORT_GC_THRESHOLD)


def finish_imports() -> None:
    """In a worker: collects garbage as often as usual again, and never among the objects that its imports made."""
    gc.freeze()
    gc.set_threshold(*_USUAL_GC_THRESHOLDS)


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

    if context.get_local_world_size() == context.get_world_size():
        # The group asks for no token, so no other machine may reach it. A node's own settings are for other groups.
        interface = find_interface(LOOPBACK) or "lo"
        os.environ |= {"MASTER_ADDR": LOOPBACK, "GLOO_SOCKET_IFNAME": interface, "NCCL_SOCKET_IFNAME": interface}
    elif (interface := find_interface(ray.util.get_node_ip_address())) is not None:
        # Gloo would bind what the host name resolves to: 127.0.1.1 on Debian and Ubuntu, which no other node reaches.
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
