"""The cluster's one Ray Serve instance, which its endpoints share. Runs in a driver.

The first endpoint starts it and the last one stops it, unless others started it or have applications there.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

from ray import serve as ray_serve
from ray.exceptions import GetTimeoutError, RayActorError, RayError
from ray.serve.exceptions import RayServeException

from lmray.common.logs import get_logger
from lmray.errors import CapacityError, RemoteError
from lmray.job import ServeJob
from lmray.on_ray import private
from lmray.on_ray.cluster import is_local_ray, read_cluster
from lmray.on_ray.dashboard.serve_state import check_address
from lmray.on_ray.serve.claims import Claim, has_endpoint_drivers
from lmray.on_ray.serve.haproxy import check_template
from lmray.on_ray.serve.proxy import build_controller_environment, should_use_haproxy
from lmray.on_ray.workers.driver_log import NAMESPACE
from lmray.serve.access import check_port

POLL_S = 0.1
READY_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 30.0
"""Time for Ray Serve to stop, on top of draining in-flight requests."""
PORT_RELEASE_TIMEOUT_S = 10.0
LOCK_TIMEOUT_S = 300.0
START_ERRORS = (RayError, RayServeException, RuntimeError, TimeoutError)
QUIET = {"log_level": "WARNING", "enable_access_log": False}
_OWNER_KEY = "serve-instance"
"""Names the controller that lmray started, and its proxies' address and send timeout."""
_CONTROLLER_ENV = {
    private.PROXY_READY_TIMEOUT_VARIABLE: f"{READY_TIMEOUT_S:.0f}",
    private.CONTROL_LOOP_INTERVAL_VARIABLE: "0.25",
}
"""Environment of the Serve controller. By default it kills a proxy that takes 5 s to start, as on a busy machine, and
polls replicas ten times a second, which was a third of an idle endpoint's cost."""
logger = get_logger(__name__)
logging.getLogger("ray.serve").setLevel(logging.WARNING)


def inspect_ray_serve() -> dict[str, Any]:
    """Ray Serve's details, once another endpoint has finished stopping it; empty if it is not running."""
    with _lock():
        return private.read_serve_details()


@contextmanager
def join_ray_serve(job: ServeJob) -> Iterator[None]:
    """Starts Ray Serve unless it runs. The block begins once its controller exists, so that replicas start beside the
    proxy, not after it. Raises as `check_address`, and RemoteError if it does not start, as when the port is in use."""
    with ThreadPoolExecutor(1) as executor:
        with _lock():
            if details := private.read_serve_details():
                check_address(job, details)
                _warn_of_other_proxies(job)
            started = None if details else executor.submit(_start_ray_serve, job)
            if started is not None:
                _await_controller(job, started)
        yield
        if started is not None:
            started.result()


def leave_ray_serve(claim: Claim) -> None:
    """Releases the claim of an endpoint's driver, and stops Ray Serve if lmray started it and nothing else uses it."""
    with _lock():
        claim.release()
        if _read_owner() and not has_endpoint_drivers() and not ray_serve.status().applications:
            _stop_ray_serve()


def _lock() -> AbstractContextManager[None]:
    return Claim("Ray Serve").hold(wait_s=LOCK_TIMEOUT_S)


def _start_ray_serve(job: ServeJob) -> None:
    use_haproxy = should_use_haproxy(job.http.host, is_local=is_local_ray(), has_one_node=read_cluster().has_one_node)

    # The controller and the proxies check again, but the user sees none of their logs.
    private.check_serve_names(with_haproxy=use_haproxy)
    if use_haproxy:
        check_template()

    http = {"host": job.http.host, "port": job.http.port}
    variables = _CONTROLLER_ENV | build_controller_environment(job.http, use_haproxy=use_haproxy)
    controller = {"runtime_env": {"env_vars": variables}}
    try:
        ray_serve.start(http_options=http, logging_config=QUIET, controller_options=controller)
    except START_ERRORS as error:
        raise _make_start_error(job, error) from None


def _make_start_error(job: ServeJob, error: BaseException) -> RemoteError:
    """The cause is at the end of a remote traceback, before the hint if it is one of lmray's errors."""
    traceback, _, hint = str(error).strip().partition("\n  hint: ")
    problem = f"Ray Serve did not start: {traceback.splitlines()[-1]}"
    hint = hint.partition("\n")[0] or "is the port free, and the machine idle?"
    return RemoteError(f"endpoint `{job.name}`", problem, hint=hint)


def _await_controller(job: ServeJob, started: Future[None]) -> None:
    try:
        while not wait([started], POLL_S).done and _get_controller_id() is None:
            pass
    finally:
        owner = {"controller": _get_controller_id(), "send_timeout_s": job.http.limits.send_timeout_s}
        owner["address"] = [job.http.host, job.http.port]
        private.write_value(NAMESPACE, _OWNER_KEY, json.dumps(owner).encode())
    if started.done():
        started.result()


def _stop_ray_serve() -> None:
    address = _read_owner().get("address")  # None if the controller has just died
    with suppress(ValueError, RayActorError, GetTimeoutError):  # a slow controller is stopped below
        private.stop_serve_controller(timeout_s=STOP_TIMEOUT_S)
    ray_serve.shutdown()
    if address is not None:
        _await_free_port(*address)


def _await_free_port(host: str, port: int) -> None:
    """Ray calls a killed proxy dead before its process has ended, and the next endpoint would find the port taken."""
    deadline = time.monotonic() + PORT_RELEASE_TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            check_port(host, port)
        except CapacityError:
            time.sleep(POLL_S)
        else:
            return


def _get_controller_id() -> str | None:
    with suppress(ValueError):
        return private.get_actor_id(private.get_serve_controller())
    return None


def _read_owner() -> dict[str, Any]:
    """Empty unless lmray started the running controller."""
    owner = json.loads(private.read_value(NAMESPACE, _OWNER_KEY) or b"{}")
    return owner if owner.get("controller") and owner["controller"] == _get_controller_id() else {}


def _warn_of_other_proxies(job: ServeJob) -> None:
    if not (owner := _read_owner()):
        text = "%s: Ray Serve was started by others, so its proxies may have neither %s nor failover between gateways"
        logger.warning(text, job.name, "`http.limits.send_timeout_s`")
    elif owner["send_timeout_s"] != job.http.limits.send_timeout_s:
        text = "%s: `http.limits.send_timeout_s` stays %g, as the first endpoint of this cluster set it"
        logger.warning(text, job.name, owner["send_timeout_s"])
