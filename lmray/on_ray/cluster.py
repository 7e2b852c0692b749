"""Connects the driver to the cluster at RAY_ADDRESS, or to a temporary local Ray.

A local Ray requires a token, since other users of the machine can reach its ports. If the user has none, one is
generated and passed to Ray's processes by environment: nothing is written to the home folder.
"""

from __future__ import annotations

import logging
import os
import secrets
import shlex
import signal
import socket
import sys
import tempfile
import threading
from _thread import interrupt_main
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, field
from functools import wraps
from pathlib import Path
from typing import Any

import psutil
import ray
from ray.exceptions import AuthenticationError
from ray.job_config import JobConfig

import lmray
from lmray.common.logs import get_logger
from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.job import Job, Resources
from lmray.launcher.failures import handle_raylet_message
from lmray.launcher.resources import check_workers_fit
from lmray.launcher.unused_gpus import warn_of_unused_gpus
from lmray.on_ray import private
from lmray.on_ray.connection.compatibility import check_installed_ray
from lmray.on_ray.connection.environment import joins_existing_cluster, read_user_token, restore_variables
from lmray.on_ray.connection.uploads import make_job_environment
from lmray.on_ray.dashboard.autoscaler import read_autoscaler
from lmray.on_ray.metrics import export_job_metrics
from lmray.on_ray.placement import list_live_nodes
from lmray.on_ray.workers.gpus import HIDE_GPUS_VARIABLE
from lmray.scheduling.queue import Cluster, NodeSpec, to_request
from lmray.scheduling.releases import VERSION_KEY
from lmray.scheduling.resources.capacity import count_fitting_workers

PROBE_TIMEOUT_S = 5.0
OBJECT_STORE_BYTES = 256 * 2**20
"""The size of the object store of a local Ray. Small, because data and checkpoints go through storage."""
START_ATTEMPTS = 2
SIGNAL_POLL_S = 0.2
RAY_STARTUP_TIMEOUT_S = 30
"""Ray's own, fixed timeout for starting its processes."""
TOKEN_HINT = "if it requires a token, set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN_PATH to the token's file"
_TOKEN = secrets.token_hex(32)
_IS_LOCAL = threading.Event()
"""Set while this process is connected to a Ray that it started."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class RayNode:
    """A node's total resources, used or not."""

    address: str
    cpus: float
    gpus: float
    memory_bytes: float
    accelerator_type: str | None = None
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    accelerator_types: frozenset[str] = frozenset()
    is_head: bool = False

    def __post_init__(self) -> None:
        if self.accelerator_type is not None:
            object.__setattr__(self, "accelerator_types", self.accelerator_types | {self.accelerator_type})


@dataclass(frozen=True)
class ClusterResources:
    """The live nodes."""

    nodes: tuple[RayNode, ...]

    @property
    def cpus(self) -> float:
        return sum(node.cpus for node in self.nodes)

    @property
    def gpus(self) -> float:
        return sum(node.gpus for node in self.nodes)

    def count_workers(self, *, cpus: float, gpus: float, memory_bytes: float = 0) -> int:
        """Number of workers of that size that fit; a worker cannot span nodes."""
        return count_fitting_workers(self.nodes, cpus=cpus, gpus=gpus, memory_bytes=memory_bytes)

    def select(self, resources: Resources) -> ClusterResources:
        """The nodes with the accelerator type and labels of `resources`. Raises CapacityError if there is none."""
        request = to_request(resources)
        if (selected := tuple(filter(request.selects, self.nodes))) or not resources.selects_nodes:
            return ClusterResources(selected)
        types = sorted({name for node in self.nodes for name in node.accelerator_types})
        if request.accelerator_type and request.accelerator_type not in types:
            found = f"no node has {request.accelerator_type} GPUs"
            allowed = ", ".join(types) or "no node has a known GPU"
            hint = f"set `resources.accelerator_type={types[0] if types else 'null'}`, or add such a node"
            raise CapacityError("resources.accelerator_type", found, allowed=allowed, hint=hint)
        keys = request.label_selector
        labels = {f"{key}={node.labels[key]}" for node in self.nodes for key in keys if key in node.labels}
        found = f"no node fits {request.describe()}"
        allowed = ", ".join(sorted(labels)) or "no node has these labels"
        hint = "`ray start --labels KEY=VALUE` labels a node"
        raise CapacityError("resources.label_selector", found, allowed=allowed, hint=hint)


@dataclass(frozen=True)
class JobApi:
    """The Jobs API of a cluster, as seen from this node."""

    url: str
    token: str | None = field(repr=False)


def is_local_ray() -> bool:
    """Whether this process is connected to a Ray that it started."""
    return _IS_LOCAL.is_set()


@contextmanager
def connect_ray(
    job: Job | None = None,
    *,
    num_cpus: int | None = None,
    num_gpus: int | None = None,
    runtime_env: dict | None = None,
    job_api: bool = False,
) -> Iterator[ClusterResources]:
    """Connects to Ray within the block, or reuses an existing connection. On a cluster, exports metrics for `job`.

    `num_cpus`, `num_gpus`: logical resources of a local Ray. `runtime_env`: for a joined cluster; by default it uploads
    this package and the plug-ins of `job`. `job_api`: a local Ray gets a Jobs API, as it does for an endpoint with
    `fine_tuning`. Raises RemoteError for an unreachable or outdated Ray, ConfigError for an unsupported address."""
    check_installed_ray(is_command=job is None)
    if ray.is_initialized():
        yield read_cluster_resources()
        return
    local = not joins_existing_cluster()
    job_api = local and (job_api or getattr(job, "fine_tuning", None) is not None)
    with _preserve_sigterm_handler():
        if local:
            _start_local(num_cpus, num_gpus, job, job_api=job_api)
        else:
            _join(os.environ["RAY_ADDRESS"], runtime_env, job)
    try:
        if local:
            scope = _mark_local()
        elif job is not None:
            scope = export_job_metrics(job)
            if isinstance(job, Job) and runtime_env is None:  # a sweep's trials bring one, and the sweep has warned
                warn_of_unused_gpus(job, ray.available_resources().get("GPU", 0), place="the cluster")
        else:
            scope = nullcontext()
        with (
            scope,
            private.intercept_raylet_messages(handle_raylet_message),
            _announce_job_api() if job_api else nullcontext(),
        ):
            yield read_cluster_resources()
    finally:
        forbid_init_in_threads()  # a thread that watches the cluster may be in the middle of a poll
        ray.shutdown()


def forbid_init_in_threads() -> None:
    """Many of Ray's functions call `ray.init()` if there is no connection. From now on, a thread of lmray's own ends at
    such a call: the thread has outlived its job, and would connect again, or even start another Ray."""
    init = ray.init
    if hasattr(init, "is_guarded_by_lmray"):
        return

    @wraps(init)
    def guarded_init(*arguments: Any, **options: Any) -> Any:
        is_automatic = not arguments and not options
        if is_automatic and threading.current_thread().name.startswith("lmray-"):
            raise SystemExit  # passes the thread's `except Exception`, and ends the thread without a traceback
        return init(*arguments, **options)

    vars(guarded_init)["is_guarded_by_lmray"] = True
    ray.init = guarded_init


@contextmanager
def _mark_local() -> Iterator[None]:
    """A local Ray has no autoscaler and needs no preemption watcher."""
    with restore_variables(private.PREEMPTION_WATCHER_VARIABLE):
        os.environ.setdefault(private.PREEMPTION_WATCHER_VARIABLE, "0")
        _IS_LOCAL.set()
        try:
            yield
        finally:
            _IS_LOCAL.clear()


def get_job_api() -> JobApi | None:
    """The Jobs API of the connected cluster; None if it has none."""
    gcs = private.connect_gcs(ray.get_runtime_context().gcs_address)
    address = private.read_dashboard_address(gcs)
    if address is None:
        return None
    return JobApi(f"http://{address}", make_join_variables().get("RAY_AUTH_TOKEN") or read_user_token())


@contextmanager
def _announce_job_api() -> Iterator[None]:
    """Logs how to reach a local Ray's Jobs API. Within the block, a generated token is in a file for this user only."""
    api = get_job_api()
    variable = ""
    if api is None:
        raise RemoteError("local Ray", "its Jobs API did not start", hint="is the machine busy? try again")
    with tempfile.NamedTemporaryFile("w", encoding="ascii", prefix="lmray-token-") as file:
        if api.token == _TOKEN:
            print(_TOKEN, file=file, flush=True)
            variable = f"RAY_AUTH_TOKEN_PATH={shlex.quote(file.name)} "
        logger.info("`%slmray jobs list --address %s` lists the jobs of this Ray", variable, api.url)
        yield


def read_cluster_resources() -> ClusterResources:
    """The connected cluster's nodes, in a stable order."""
    nodes = [RayNode(node["NodeManagerAddress"], **asdict(machine)) for node, machine in list_live_nodes()]
    return ClusterResources(tuple(sorted(nodes, key=lambda node: node.address)))


def read_cluster() -> Cluster:
    """The connected cluster's nodes, and those that its autoscaler may add."""
    machines = tuple(machine for _, machine in list_live_nodes())
    if is_local_ray():
        return Cluster(machines)
    autoscaler = read_autoscaler(private.connect_gcs(ray.get_runtime_context().gcs_address))
    return Cluster(machines, autoscaler.node_types, autoscaler.is_autoscaled, autoscaler.max_nodes)


def find_head() -> NodeSpec | None:
    """The head of the connected cluster; None for a local Ray, and without a connection."""
    if is_local_ray() or not ray.is_initialized():
        return None
    heads = [machine for _, machine in list_live_nodes() if machine.is_head]
    return heads[0] if heads else None


def check_resources(resources: Resources) -> None:
    """Raises CapacityError if the connected cluster can never place the minimum number of workers."""
    check_workers_fit(resources, read_cluster_resources().select(resources).nodes)


@contextmanager
def _preserve_sigterm_handler() -> Iterator[None]:
    """`ray.init` makes SIGTERM kill the process; this restores an earlier handler."""
    previous = signal.getsignal(signal.SIGTERM)
    yield
    if callable(previous) and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, previous)


def _make_job_config(job: Job | None) -> JobConfig:
    """Labels a job's driver like a submission, so that `lmray endpoints` and other jobs find it through the Jobs
    API."""
    if job is None:
        return JobConfig()
    return JobConfig(metadata={"lmray.kind": job.kind, "lmray.name": job.name, VERSION_KEY: lmray.__version__})


def _start_local(num_cpus: int | None, num_gpus: int | None, job: Job | None = None, *, job_api: bool = False) -> None:
    """Starts Ray on this machine. Raises RemoteError if its startup times out twice."""
    private.check_local_ray_names()

    # Ray Serve's actors cannot use the idle workers that Ray starts, which lack its environment variables.
    prestarts = getattr(job, "kind", None) != "serve"
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault(HIDE_GPUS_VARIABLE, "1")
    others = set(psutil.Process().children())
    for _ in range(START_ATTEMPTS):
        try:
            with _temporary_token(), _select_processes(job_api=job_api, prestarts=prestarts), _block_sigterm():
                ray.init(
                    address="local",
                    num_cpus=num_cpus,
                    num_gpus=num_gpus,
                    include_dashboard=job_api,
                    dashboard_port=0,
                    job_config=_make_job_config(job),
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
    hint = "is the machine busy? try again"
    raise RemoteError("local Ray", f"did not start within {RAY_STARTUP_TIMEOUT_S} s, twice", hint=hint)


@contextmanager
def _select_processes(*, job_api: bool, prestarts: bool) -> Iterator[None]:
    """A local Ray starts only the processes that it needs. The job queue needs the monitor's report that no nodes can
    be added, and submitted jobs need this interpreter as `python`."""
    with ExitStack() as stack:
        if not prestarts:
            stack.enter_context(restore_variables(*private.PRESTART_VARIABLES))
            os.environ.update(dict.fromkeys(private.PRESTART_VARIABLES, "0"))
        if job_api:
            stack.enter_context(private.limit_to_job_api())
            stack.enter_context(restore_variables("PATH"))
            os.environ["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), *os.get_exec_path()))
        else:
            stack.enter_context(private.disable_api_server())
            stack.enter_context(private.disable_monitors())
        yield


@contextmanager
def _block_sigterm() -> Iterator[None]:
    """Children inherit the mask, so a SIGTERM to the process group (Slurm, `timeout`) leaves the local Ray up until its
    workers have saved. Meanwhile a thread receives it for this process, since Ray's own handler would abort."""
    handler = signal.getsignal(signal.SIGTERM)
    done = threading.Event()
    received = list[int]()
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    has_handler = callable(handler) and threading.current_thread() is threading.main_thread()

    def receive() -> None:
        while not done.is_set():
            if signal.sigtimedwait({signal.SIGTERM}, SIGNAL_POLL_S) is not None:
                received.append(signal.SIGTERM)
                interrupt_main(signal.SIGTERM)

    if has_handler:
        threading.Thread(target=receive, name="lmray-sigterm", daemon=True).start()
    try:
        yield
    except SystemExit:  # Ray's handler was already installed
        raise KeyboardInterrupt if received else SystemExit from None
    finally:
        done.set()
        if has_handler:
            signal.signal(signal.SIGTERM, handler)  # before a pending signal is unblocked
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def _end_ray_processes(others: Collection[psutil.Process]) -> None:
    """Kills children, except `others`, that run a file of Ray's."""
    package = Path(ray.__file__).parent
    with suppress(psutil.Error, OSError):
        for child in set(psutil.Process().children()) - set(others):
            with suppress(psutil.NoSuchProcess):
                if any(Path(word).is_relative_to(package) for word in child.cmdline()):
                    child.kill()


@contextmanager
def _temporary_token() -> Iterator[None]:
    """Sets a token so that Ray does not write `~/.ray/auth_token`. Its processes inherit it: needed at start only."""
    with restore_variables("RAY_AUTH_MODE", "RAY_AUTH_TOKEN"):
        if os.environ.get("RAY_AUTH_MODE", "token") == "token" and not read_user_token():
            os.environ["RAY_AUTH_TOKEN"] = _TOKEN
        private.require_token_auth()
        yield


def make_join_variables() -> dict[str, str]:
    """Variables with which another local process joins the Ray that this one is connected to."""
    variables = {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    if os.environ.get("RAY_ADDRESS", "") not in ("", "local") or os.environ.get("RAY_AUTH_MODE", "token") != "token":
        return variables
    return variables | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": read_user_token() or _TOKEN}


def _join(address: str, runtime_env: dict[str, Any] | None = None, job: Job | None = None) -> None:
    where = f"RAY_ADDRESS `{address}`"
    if "://" in address:
        hint = "`lmray submit CONFIG --address http://HOST:8265` runs a job there; unset RAY_ADDRESS to run it here"
        raise ConfigError(where, "is not a GCS address", allowed="HOST:6379, auto, local", hint=hint)
    if address != "auto":
        _probe(address, where)
    # Workers must run the driver's code; a submitted job has already uploaded it.
    is_submitted = private.JOB_CONFIG_VARIABLE in os.environ
    environment = runtime_env if runtime_env is not None or is_submitted else make_job_environment(job)
    logging.getLogger(private.PACKAGING_LOGGER).setLevel(logging.ERROR)
    private.enable_token_auth()
    try:
        ray.init(
            address=address,
            log_to_driver=False,
            logging_level=logging.ERROR,
            runtime_env=environment,
            job_config=_make_job_config(job),
        )
    except AuthenticationError:
        raise RemoteError(where, "the cluster refused the token, or requires one", hint=TOKEN_HINT) from None
    except (ConnectionError, RuntimeError) as error:
        hint = "start it with `ray start --head`, or unset RAY_ADDRESS to run here; " + TOKEN_HINT
        raise RemoteError(where, f"no cluster to connect to: {error}", hint=hint) from None


def _probe(address: str, where: str) -> None:
    """Fails fast: Ray itself waits two minutes for a missing head, then kills the process."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit():
        raise ConfigError(where, "is not a valid address", allowed="HOST:6379, auto, local")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=PROBE_TIMEOUT_S).close()
    except OSError as error:
        hint = "check host and port, or unset RAY_ADDRESS to run on this machine"
        raise RemoteError(where, f"no cluster responds: {error.strerror or error}", hint=hint) from None
