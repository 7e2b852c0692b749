"""Detects the cluster's autoscaler and reads its node types."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from lmray.on_ray import private
from lmray.on_ray.cluster_state import is_autoscaled, to_node_spec
from lmray.scheduling.queue import Cluster, NodeSpec

BOOTSTRAP_CONFIG = Path("~/ray_bootstrap_config.yaml")
"""The cluster's configuration file, on the head of a cluster made by `ray up`."""
NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


def read_autoscaler(gcs: private.Gcs) -> Cluster:
    """A `Cluster` with the autoscaler's facts only, without the current nodes."""
    if not is_autoscaled(private.read_autoscaler_report(gcs)):
        return Cluster(())
    return Cluster((), read_node_types(), is_autoscaled=True, max_nodes=read_max_nodes())


def read_max_nodes() -> int | None:
    """How many nodes this head's cluster can have, if `ray up` has made it of a list of SSH hosts."""
    with suppress(OSError, yaml.YAMLError, LookupError, TypeError):
        config = yaml.safe_load(BOOTSTRAP_CONFIG.expanduser().read_text(encoding="utf-8"))
        if config["provider"]["type"] == "local":
            num_hosts = len(config["provider"]["worker_ips"])
            return 1 + min(num_hosts, config.get("max_workers", num_hosts))
    return None


def read_node_types() -> tuple[tuple[NodeSpec, int], ...]:
    """The node types of this head's autoscaler with their maximum counts; empty if unknown."""
    with suppress(Exception):  # from Ray, Kubernetes or YAML; the job then waits for any node
        if (path := BOOTSTRAP_CONFIG.expanduser()).is_file():
            return parse_node_types(yaml.safe_load(path.read_text(encoding="utf-8")))
        if "RAY_CLUSTER_NAME" in os.environ and NAMESPACE_FILE.is_file():  # KubeRay
            namespace = NAMESPACE_FILE.read_text(encoding="ascii").strip()
            return parse_node_types(private.read_kuberay_config(os.environ["RAY_CLUSTER_NAME"], namespace))
    return ()


def parse_node_types(config: Mapping[str, Any]) -> tuple[tuple[NodeSpec, int], ...]:
    """The node types in an autoscaler's `config`, with their maximum counts. Empty if a type declares no CPUs, as with
    Ray's provider for SSH hosts."""
    types = []
    for node_type in config["available_node_types"].values():
        if max_workers := node_type.get("max_workers", config.get("max_workers", 0)):
            types.append((to_node_spec(node_type.get("resources", {}), node_type.get("labels")), max_workers))
    return tuple(types) if all(machine.cpus for machine, _ in types) else ()
