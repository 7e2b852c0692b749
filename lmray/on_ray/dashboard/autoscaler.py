"""Detects the cluster's autoscaler and reads its node types.

Ray's v1 monitor writes a report that shows whether it can add nodes. The v2 monitor, which KubeRay's pods turn on,
writes no such report, and its state in the GCS does not name its provider. Its command line does: without
`--autoscaling-config` the provider is read-only. KubeRay's autoscaler is another program, beside a head without a
monitor. Only the head sees these processes, so it leaves FIXED_FILE for clients and for the other nodes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import yaml

from lmray.on_ray import private
from lmray.on_ray.dashboard.cluster_state import FIXED_FILE, NODES_PATH, fetch_is_fixed, is_autoscaled, to_node_spec
from lmray.on_ray.dashboard.queue_state import READ_ERRORS, make_fetch
from lmray.scheduling.queue import Cluster, NodeSpec

BOOTSTRAP_CONFIG = Path("~/ray_bootstrap_config.yaml")
"""The cluster's configuration file, on the head of a cluster made by `ray up`. The other heads of `cluster/` have an
empty mapping there, which keeps Ray from asking the clouds' metadata addresses."""
NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")
MONITOR_PROGRAMS = ("/autoscaler/v2/monitor.py", "/autoscaler/_private/monitor.py")
CACHE_S = 60.0
"""How long an answer is kept, or the lack of one. Jobs, sweeps and endpoints ask at every poll."""
NodeTypes = tuple[tuple[NodeSpec, int], ...]

_is_fixed_by_session: dict[str, tuple[float, bool]] = {}
"""When each answer expires, and the answer."""
_node_types_by_cluster: dict[str, tuple[float, NodeTypes]] = {}
"""The same for KubeRay's node types."""


def read_autoscaler(gcs: private.Gcs) -> Cluster:
    """A `Cluster` with the autoscaler's facts only, without the current nodes. A cluster that is not known to be fixed
    counts as autoscaled, so that a job waits for nodes instead of being refused."""
    report = private.read_autoscaler_report(gcs)
    is_fixed = not is_autoscaled(report) if report else _is_fixed_without_report(gcs)
    if is_fixed:
        return Cluster(())
    return Cluster((), read_node_types(), is_autoscaled=True, max_nodes=read_max_nodes())


def _is_fixed_without_report(gcs: private.Gcs) -> bool:
    session = private.read_session_name(gcs)
    if session is None:
        return False
    expires_s, is_fixed = _is_fixed_by_session.get(session, (0.0, False))
    if time.monotonic() < expires_s:
        return is_fixed

    # Ray starts the monitor before the head's raylet, so a job on the head cannot ask too early.
    commands = _list_commands(session)
    log_folder = _find_read_only_monitor(commands)
    if log_folder is not None:
        is_fixed = True
        _mark_fixed(log_folder)
    elif any(command[0].endswith("/gcs_server") for command in commands):  # this is the head
        is_fixed = False
    else:
        with suppress(*READ_ERRORS):  # the last answer stays
            is_fixed = _ask_head(gcs)

    _is_fixed_by_session[session] = (time.monotonic() + CACHE_S, is_fixed)
    return is_fixed


def _list_commands(session: str) -> list[list[str]]:
    """The command lines on this machine that name `session`. The machine may run other Ray clusters too."""
    commands = [process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"])]
    return [command for command in commands if any(session in word for word in command)]


def _find_read_only_monitor(commands: Sequence[Sequence[str]]) -> Path | None:
    """Returns the log folder of the monitor among `commands`, if that monitor cannot add nodes."""
    for command in commands:
        if not any(word.endswith(MONITOR_PROGRAMS) for word in command):
            continue
        options = dict(word.split("=", 1) for word in command if "=" in word)
        has_config = any(word.startswith("--autoscaling-config") for word in command)
        if "--logs-dir" in options and not has_config:
            return Path(options["--logs-dir"])
    return None


def _mark_fixed(log_folder: Path) -> None:
    marker = log_folder / FIXED_FILE
    with suppress(OSError):  # clients then leave the check of a job's size to the queue
        if not marker.is_file() or not marker.stat().st_size:
            marker.write_text("true", encoding="ascii")


def _ask_head(gcs: private.Gcs) -> bool:
    """Whether the head has FIXED_FILE. Raises one of READ_ERRORS."""
    address = private.read_dashboard_address(gcs)
    if address is None:
        return False
    fetch = make_fetch(f"http://{address}", private.get_auth_headers())
    return fetch_is_fixed(fetch(NODES_PATH), fetch)


def read_max_nodes() -> int | None:
    """How many nodes this head's cluster can have, if `ray up` has made it of a list of SSH hosts."""
    with suppress(OSError, yaml.YAMLError, LookupError, TypeError):
        config = yaml.safe_load(BOOTSTRAP_CONFIG.expanduser().read_text(encoding="utf-8"))
        if config["provider"]["type"] == "local":
            num_hosts = len(config["provider"]["worker_ips"])
            return 1 + min(num_hosts, config.get("max_workers", num_hosts))
    return None


def read_node_types() -> NodeTypes:
    """The node types of this head's autoscaler with their maximum counts; empty if unknown."""
    with suppress(Exception):  # from Ray, Kubernetes or YAML; the job then waits for any node
        path = BOOTSTRAP_CONFIG.expanduser()
        if path.is_file() and (config := yaml.safe_load(path.read_text(encoding="utf-8"))):
            return parse_node_types(config)
        if "RAY_CLUSTER_NAME" in os.environ and NAMESPACE_FILE.is_file():  # KubeRay
            return _read_kuberay_node_types(os.environ["RAY_CLUSTER_NAME"])
    return ()


def _read_kuberay_node_types(cluster_name: str) -> NodeTypes:
    expires_s, node_types = _node_types_by_cluster.get(cluster_name, (0.0, ()))
    if time.monotonic() < expires_s:
        return node_types

    with suppress(Exception):  # only an autoscaled head may read its RayCluster; after a failure the last answer stays
        namespace = NAMESPACE_FILE.read_text(encoding="ascii").strip()
        node_types = parse_node_types(private.read_kuberay_config(cluster_name, namespace))
    _node_types_by_cluster[cluster_name] = (time.monotonic() + CACHE_S, node_types)
    return node_types


def parse_node_types(config: Mapping[str, Any]) -> NodeTypes:
    """The node types in an autoscaler's `config`, with their maximum counts. Empty if a type declares no CPUs, as with
    Ray's provider for SSH hosts."""
    types = []
    for node_type in config["available_node_types"].values():
        if max_workers := node_type.get("max_workers", config.get("max_workers", 0)):
            types.append((to_node_spec(node_type.get("resources", {}), node_type.get("labels")), max_workers))
    return tuple(types) if all(machine.cpus for machine, _ in types) else ()
