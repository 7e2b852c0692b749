"""Detects the cluster's autoscaler and reads its node types."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from lmray.on_ray import private
from lmray.on_ray.cluster_state import is_autoscaled, to_machine
from lmray.scheduling.queue import Cluster, Machine

OF_RAY_UP = Path("~/ray_bootstrap_config.yaml")
"""On the head of a cluster made by `ray up`."""
NAMESPACE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


def read_autoscaler(gcs: Any) -> Cluster:
    """A `Cluster` with the autoscaler's facts only, without the current nodes."""
    grows = is_autoscaled(private.read_autoscaler_report(gcs))
    return Cluster((), read_kinds() if grows else (), grows)


def read_kinds() -> tuple[tuple[Machine, int], ...]:
    """The node types of this head's autoscaler with their maximum counts; empty if unknown."""
    with suppress(Exception):  # from Ray, Kubernetes or YAML; the job then waits for any node
        if (path := OF_RAY_UP.expanduser()).is_file():
            return kinds(yaml.safe_load(path.read_text(encoding="utf-8")))
        if "RAY_CLUSTER_NAME" in os.environ and NAMESPACE.is_file():  # KubeRay
            namespace = NAMESPACE.read_text(encoding="ascii").strip()
            return kinds(private.read_kuberay_config(os.environ["RAY_CLUSTER_NAME"], namespace))
    return ()


def kinds(config: Mapping[str, Any]) -> tuple[tuple[Machine, int], ...]:
    """Empty if a type declares no CPUs, as with Ray's provider for SSH hosts."""
    types = []
    for node_type in config["available_node_types"].values():
        if max_workers := node_type.get("max_workers", config.get("max_workers", 0)):
            types.append((to_machine(node_type.get("resources", {}), node_type.get("labels")), max_workers))
    return tuple(types) if all(machine.cpus for machine, _ in types) else ()
