"""The connection to Ray: the cluster that RAY_ADDRESS names, else a local Ray that is stopped again; in the driver.

A local Ray asks for a token (on one machine other users can reach its ports too). Where the user has none, one is made
for this process only and handed to Ray's own processes by environment: nothing is written into the user's home.
"""

from __future__ import annotations

import logging
import os
import secrets
import signal
import socket
import threading
from _thread import interrupt_main
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import psutil
import ray
from ray.exceptions import AuthenticationError

from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.job import Resources
from lmray.on_ray import private
from lmray.on_ray.autoscaler import read_autoscaler
from lmray.on_ray.cluster_state import to_machine
from lmray.on_ray.environment import package_environment, user_token
from lmray.on_ray.gpus import HIDES
from lmray.on_ray.metrics import told
from lmray.resources.capacity import check_room, room_for
from lmray.scheduling.queue import Cluster, to_needs

PROBE_TIMEOUT_S = 5.0
OBJECT_STORE_BYTES = 256 * 2**20
"""Of a local Ray. Data and checkpoints go through storage, so little passes through Ray's own object store."""
START_ATTEMPTS = 2
LISTEN_S = 0.2
RAY_WAITS_S = 30
"""For a local Ray's own processes to start; set in Ray."""
TOKEN_HINT = "where it asks for a token, set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN_PATH to a file with it"
_TOKEN = secrets.token_hex(32)
_IS_LOCAL = threading.Event()
"""Set while this process is connected to a Ray that it started."""


@dataclass(frozen=True)
class Node:
    """What one node of the cluster offers in total, used or not."""

    address: str
    cpus: float
    gpus: float
    memory_bytes: float
    accelerator_type: str | None = None
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class ClusterResources:
    """The nodes that are alive."""

    nodes: tuple[Node, ...]

    @property
    def cpus(self) -> float:
        return sum(node.cpus for node in self.nodes)

    @property
    def gpus(self) -> float:
        return sum(node.gpus for node in self.nodes)

    def room_for(self, *, cpus: float, gpus: float, memory_bytes: float = 0) -> int:
        """How many workers of that size fit, each whole on one node."""
        return room_for(self.nodes, cpus=cpus, gpus=gpus, memory_bytes=memory_bytes)

    def select(self, resources: Resources) -> ClusterResources:
        """The nodes with the accelerator type and labels of `resources`. Raises CapacityError where there is none."""
        own = to_needs(resources)
        if (selected := tuple(filter(own.selects, self.nodes))) or not resources.selects_nodes:
            return ClusterResources(selected)
        types = sorted({node.accelerator_type for node in self.nodes if node.accelerator_type})
        if own.accelerator_type and own.accelerator_type not in types:
            found, allowed = f"no node has {own.accelerator_type} GPUs", ", ".join(types) or "no node has a known GPU"
            hint = f"set `resources.accelerator_type={types[0] if types else 'null'}`, or add such a node"
            raise CapacityError("resources.accelerator_type", found, allowed=allowed, hint=hint)
        there = {f"{key}={node.labels[key]}" for node in self.nodes for key in own.label_selector if key in node.labels}
        found, allowed = f"no node fits {own.describe()}", ", ".join(sorted(there)) or "no node has these labels"
        hint = "`ray start --labels KEY=VALUE` labels a node"
        raise CapacityError("resources.label_selector", found, allowed=allowed, hint=hint)


def joins() -> bool:
    """Whether `connected` joins a cluster that is there, whose machines need not be like this one."""
    return ray.is_initialized() or os.environ.get("RAY_ADDRESS", "") not in ("", "local")


@contextmanager
def connected(
    job: Any = None,
    *,
    num_cpus: int | None = None,
    num_gpus: int | None = None,
    runtime_env: dict[str, Any] | None = None,
) -> Iterator[ClusterResources]:
    """Connects this process to Ray for the length of the block and gives what the cluster offers.

    A connection that exists already is used and left alone. The metrics of a cluster tell of `job` meanwhile.
    `num_cpus`, `num_gpus` are what a local Ray pretends to have; by default what the machine has. `runtime_env`: that
    of the workers on a cluster that is joined; by default it sends this package. Raises RemoteError for a cluster that
    does not answer, ConfigError for an address of another kind.
    """
    if ray.is_initialized():
        yield cluster_resources()
        return
    local, others = not joins(), set(psutil.Process().children())
    with _same_sigterm():
        if local:
            _start_local(num_cpus, num_gpus)
        else:
            _join(os.environ["RAY_ADDRESS"], runtime_env)
    try:
        with _as_local() if local else told(job) if job is not None else nullcontext():
            yield cluster_resources()
    finally:
        if local:
            _end_helpers(others)
        ray.shutdown()


@contextmanager
def _as_local() -> Iterator[None]:
    """This machine's own Ray has no autoscaler, and needs no process that listens for preemption notices."""
    name = private.PREEMPTION_WATCHER_VARIABLE
    is_set = name in os.environ
    os.environ.setdefault(name, "0")
    _IS_LOCAL.set()
    try:
        yield
    finally:
        _IS_LOCAL.clear()
        if not is_set:
            os.environ.pop(name, None)


def cluster_resources() -> ClusterResources:
    """The connected cluster's nodes, in a stable order."""
    nodes = [_node(facts) for facts in ray.nodes() if facts["Alive"]]
    return ClusterResources(tuple(sorted(nodes, key=lambda node: node.address)))


def _node(facts: dict) -> Node:
    return Node(facts["NodeManagerAddress"], **asdict(to_machine(facts["Resources"], facts.get("Labels"))))


def read_cluster() -> Cluster:
    """The connected cluster's nodes, and those that its autoscaler may add."""
    machines = tuple(to_machine(facts["Resources"], facts.get("Labels")) for facts in ray.nodes() if facts["Alive"])
    if _IS_LOCAL.is_set():
        return Cluster(machines)
    autoscaler = read_autoscaler(private.connect_gcs(ray.get_runtime_context().gcs_address))
    return Cluster(machines, autoscaler.added, autoscaler.grows)


def check_resources(resources: Resources) -> None:
    """Raises CapacityError where the connected cluster can never place the workers, or the fewest of a range, that
    `resources` asks for."""
    check_room(
        cluster_resources().select(resources).nodes,
        workers=resources.workers,
        cpus=resources.cpus_per_worker,
        gpus=resources.gpus_per_worker,
        memory_bytes=resources.memory_bytes,
    )


@contextmanager
def _same_sigterm() -> Iterator[None]:
    """Connecting makes SIGTERM end the process; a handler that was there before stays."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    if callable(before) and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, before)


def _start_local(num_cpus: int | None, num_gpus: int | None) -> None:
    """Raises RemoteError where it takes longer than Ray waits, twice."""
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault(HIDES, "1")
    others = set(psutil.Process().children())
    for _ in range(START_ATTEMPTS):
        try:
            with _own_token(), private.disable_api_server(), _deaf_to_sigterm():
                ray.init(
                    address="local",
                    num_cpus=num_cpus,
                    num_gpus=num_gpus,
                    include_dashboard=False,
                    object_store_memory=OBJECT_STORE_BYTES,
                    log_to_driver=False,
                    logging_level=logging.ERROR,
                )
            return
        except Exception as error:
            if private.STARTUP_TIMEOUT_TEXT not in str(error):
                raise
            ray.shutdown()
            _end_ray_processes(others)
    hint = "is the machine busy? RAY_ADDRESS names a Ray that runs already"
    raise RemoteError("this machine's own Ray", f"did not start within {RAY_WAITS_S} s, twice", hint=hint)


@contextmanager
def _deaf_to_sigterm() -> Iterator[None]:
    """Children inherit the mask: a SIGTERM to the whole process group (Slurm, `timeout`) leaves the local Ray up until
    its workers have saved and this process ends it. A thread hears it for this process meanwhile: Ray has a handler of
    its own, which aborts."""
    handler, over, heard = signal.getsignal(signal.SIGTERM), threading.Event(), list[int]()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    handled = callable(handler) and threading.current_thread() is threading.main_thread()

    def hear() -> None:
        while not over.is_set():
            if signal.sigtimedwait({signal.SIGTERM}, LISTEN_S) is not None:
                heard.append(signal.SIGTERM)
                interrupt_main(signal.SIGTERM)

    if handled:
        threading.Thread(target=hear, name="lmray-sigterm", daemon=True).start()
    try:
        yield
    except SystemExit:  # Ray's handler was there already
        raise KeyboardInterrupt if heard else SystemExit from None
    finally:
        over.set()
        if handled:
            signal.signal(signal.SIGTERM, handler)  # before one that came just now is let in
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _end_helpers(others: Collection[psutil.Process]) -> None:
    """Ends the local Ray's monitors, children of this process that are not among `others`. They keep nothing; deaf to
    SIGTERM, they would be waited for a second each."""
    _end_ray_processes(others, suffix=".py")


def _end_ray_processes(others: Collection[psutil.Process], *, suffix: str = "") -> None:
    """Kills children of this process that are not among `others` and run a file of Ray's that ends with `suffix`."""
    package = Path(ray.__file__).parent
    with suppress(psutil.Error, OSError):
        for child in set(psutil.Process().children()) - set(others):
            with suppress(psutil.NoSuchProcess):
                if any(word.endswith(suffix) and Path(word).is_relative_to(package) for word in child.cmdline()):
                    child.kill()


@contextmanager
def _own_token() -> Iterator[None]:
    """Ray switches authentication on for a local cluster and writes `~/.ray/auth_token` where it finds no token;
    giving it one prevents that. Ray's processes inherit the environment, so it is needed for their start only."""
    names = ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN")
    before = {name: os.environ[name] for name in names if name in os.environ}
    if os.environ.get("RAY_AUTH_MODE", "token") == "token" and not user_token():
        os.environ["RAY_AUTH_TOKEN"] = _TOKEN
    try:
        yield
    finally:
        for name in names:
            os.environ.pop(name, None)
        os.environ.update(before)


def way_here() -> dict[str, str]:
    """Variables by which another process on this machine joins the Ray that this one is connected to."""
    found = {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    if os.environ.get("RAY_ADDRESS", "") not in ("", "local") or os.environ.get("RAY_AUTH_MODE", "token") != "token":
        return found
    return found | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": user_token() or _TOKEN}


def _join(address: str, runtime_env: dict[str, Any] | None = None) -> None:
    where = f"RAY_ADDRESS `{address}`"
    if "://" in address:
        hint = "`lmray submit CONFIG --address http://HOST:8265` runs a job there; unset RAY_ADDRESS to run it here"
        raise ConfigError(where, "is not a cluster's own address", allowed="HOST:6379, auto, local", hint=hint)
    if address != "auto":
        _probe(address, where)
    # A submitted job brought its package; a driver from outside brings it here, so that workers run the same code.
    is_submitted = private.JOB_CONFIG_VARIABLE in os.environ
    brought = runtime_env if runtime_env is not None or is_submitted else package_environment()
    logging.getLogger(private.PACKAGING_LOGGER).setLevel(logging.ERROR)
    private.enable_token_auth()
    try:
        ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR, runtime_env=brought)
    except AuthenticationError:
        raise RemoteError(where, "the cluster refused this token, or asks for one", hint=TOKEN_HINT) from None
    except (ConnectionError, RuntimeError) as error:
        hint = "start it with `ray start --head`, or unset RAY_ADDRESS to run here; " + TOKEN_HINT
        raise RemoteError(where, f"no cluster to connect to: {error}", hint=hint) from None


def _probe(address: str, where: str) -> None:
    """Ray itself waits two minutes for a head that is not there, and then ends the process."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit():
        raise ConfigError(where, "is no address", allowed="HOST:6379, auto, local")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=PROBE_TIMEOUT_S).close()
    except OSError as error:
        hint = "check host and port, or unset RAY_ADDRESS to run on this machine"
        raise RemoteError(where, f"no cluster answers: {error.strerror or error}", hint=hint) from None
