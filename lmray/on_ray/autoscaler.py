"""Whether an autoscaler may add nodes to the cluster, and of which types."""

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
"""On the head of a cluster that `ray up` made."""
NAMESPACE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


def read_autoscaler(gcs: Any) -> Cluster:
    """The cluster of a GCS client, without its present nodes."""
    grows = is_autoscaled(private.read_autoscaler_report(gcs))
    return Cluster((), read_kinds() if grows else (), grows)


def read_kinds() -> tuple[tuple[Machine, int], ...]:
    """The node types of this head's autoscaler with their maximum counts; empty where they cannot be known."""
    with suppress(Exception):  # whatever Ray, Kubernetes or YAML raise: a job then waits for what comes
        if (path := OF_RAY_UP.expanduser()).is_file():
            return kinds(yaml.safe_load(path.read_text(encoding="utf-8")))
        if "RAY_CLUSTER_NAME" in os.environ and NAMESPACE.is_file():  # of KubeRay
            namespace = NAMESPACE.read_text(encoding="ascii").strip()
            return kinds(private.read_kuberay_config(os.environ["RAY_CLUSTER_NAME"], namespace))
    return ()


def kinds(config: Mapping[str, Any]) -> tuple[tuple[Machine, int], ...]:
    """Those of an autoscaler's `config`; none if one declares no CPUs, as with Ray's provider for SSH hosts."""
    found = []
    for kind in config["available_node_types"].values():
        if most := kind.get("max_workers", config.get("max_workers", 0)):
            found.append((to_machine(kind.get("resources", {}), kind.get("labels")), most))
    return tuple(found) if all(machine.cpus for machine, _ in found) else ()
