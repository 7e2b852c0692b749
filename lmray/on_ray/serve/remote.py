"""Lists, updates and stops a cluster's endpoints from outside, through its dashboard and the Jobs API."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from textwrap import indent
from typing import Any
from urllib.parse import urlsplit

from ray.job_submission import JobSubmissionClient

from lmray.common.logs import get_logger
from lmray.errors import ConfigError, LmrayError, RemoteError, did_you_mean
from lmray.job import ServeJob
from lmray.launcher.input_files import format_job
from lmray.launcher.job_files import JOB_FILE
from lmray.on_ray.dashboard import serve_state
from lmray.on_ray.dashboard.cluster_state import JOBS_PATH, add_published_metadata
from lmray.on_ray.dashboard.serve_logs import ProcessLog, read_logs
from lmray.on_ray.dashboard.serve_state import SERVE_PATH, EndpointStatus
from lmray.on_ray.jobs.absolute_paths import make_paths_absolute
from lmray.on_ray.jobs.client import connect, query_dashboard
from lmray.on_ray.jobs.command import call_command
from lmray.on_ray.jobs.submission import ENDED, POLL_S, Run, submit

EXIT_TIMEOUT_S = 30.0
PHASE_INTERVAL_S = 1.0
"""Interval at which an update asks for the phase."""
logger = get_logger(__name__)


def list_endpoints(address: str | None = None) -> list[EndpointStatus]:
    """The endpoints of the cluster at `address`, by name. Raises RemoteError."""
    return _list_endpoints(connect(address))


def find_endpoint(name: str, address: str | None = None) -> EndpointStatus:
    """Raises ConfigError if none of that name runs: with the cause if it has failed, else listing the others."""
    return _find_endpoint(connect(address), name)


def read_endpoint_logs(name: str, address: str | None = None, *, num_lines: int = 100) -> list[ProcessLog]:
    """The last `num_lines` of each log of the endpoint's driver, gateways and engines. Raises as `find_endpoint`."""
    client = connect(address)
    id = _find_endpoint(client, name).driver
    driver = None if id is None else query_dashboard(client, JOBS_PATH + id)
    return read_logs(name, _query(client, SERVE_PATH), driver, partial(query_dashboard, client), num_lines=num_lines)


def update_endpoint(job: ServeJob, address: str | None = None) -> EndpointStatus:
    """Blocks until the endpoint of the job's name serves `job`. One without a driver gets a new one. Raises as
    `find_endpoint`, and as `Service.update`: the previous job then keeps running."""
    job = make_paths_absolute(job, folder=Path.cwd())
    client = connect(address)
    endpoint = _find_managed_endpoint(client, job.name)
    if endpoint.driver is None:
        driver = submit(job, address=address)
        logger.info("%s: has no driver; run %s adopts it", job.name, driver.id)
        _await_driver(address, job.name, driver, _PhaseLog(client, job.name, driver.id))
    else:
        logger.info("%s: updating; `lmray jobs logs %s --follow` shows its driver's log", job.name, endpoint.driver)
        _send_action(address, "update", job.name, job=job, on_poll=_PhaseLog(client, job.name, endpoint.driver))
    return _find_endpoint(client, job.name)


def stop_endpoint(name: str, address: str | None = None) -> None:
    """Blocks until the endpoint has drained and its jobs have ended. Raises as `find_endpoint`."""
    client = connect(address)
    _find_managed_endpoint(client, name)
    logger.info("%s: stopping; running requests finish first", name)
    submissions = [job for job in _list_jobs(client) if job["submission_id"]]
    runs = [Run(id, client) for id in serve_state.list_drivers(submissions).get(name, ())]
    _send_action(address, "stop", name)
    for run in runs:  # one that waits in the queue, or restarts its driver, would start the endpoint again
        run.stop()
        run.wait()


class _PhaseLog:
    """Logs the phase of an endpoint, and why its replicas wait, when called, if its driver has reported a change."""

    def __init__(self, client: JobSubmissionClient, name: str, driver: str):
        self._fetch = partial(query_dashboard, client)
        self._name = name
        self._driver = driver
        self._last = ""
        self._last_waits: list[str] = []
        self._due_s = 0.0

    def __call__(self) -> None:
        if time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + PHASE_INTERVAL_S

        job = self._fetch(JOBS_PATH + self._driver)
        report = serve_state.fetch_driver_report(self._name, job, self._fetch) if job else {}
        if not report.get("phase"):
            return
        phase = serve_state.format_phase(report["phase"], report["model"])
        if phase != self._last:
            logger.info("%s: %s", self._name, phase)
            self._last = phase

        waits = [serve_state.format_phase(one.message, one.model) for one in serve_state.read_waits(report).values()]
        for wait in waits:
            if wait not in self._last_waits:
                logger.info("%s: %s", self._name, wait)
        self._last_waits = waits


def _query(client: JobSubmissionClient, path: str) -> Any:
    if (response := query_dashboard(client, path)) is None:
        hint = "try again; the cluster needs Ray Serve, which `pip install 'ray[serve]'` installs"
        raise RemoteError(client.get_address(), f"its dashboard does not answer {path}", hint=hint)
    return response


def _list_jobs(client: JobSubmissionClient) -> list[Mapping[str, Any]]:
    return add_published_metadata(_query(client, JOBS_PATH), partial(query_dashboard, client))


def _list_endpoints(client: JobSubmissionClient) -> list[EndpointStatus]:
    host = urlsplit(client.get_address()).hostname or ""
    fetch = partial(query_dashboard, client)
    return serve_state.list_endpoints(_query(client, SERVE_PATH), _list_jobs(client), host=host, fetch=fetch)


def _find_endpoint(client: JobSubmissionClient, name: str) -> EndpointStatus:
    endpoints = {endpoint.name: endpoint for endpoint in _list_endpoints(client)}
    if name not in endpoints:
        found = f"is not running on {client.get_address()}"
        if failure := serve_state.find_failure(name, _query(client, JOBS_PATH), partial(query_dashboard, client)):
            id, cause = failure
            found += f", because its job `{id}` failed:\n{indent(cause, '    ')}"
            logs = shlex.join(["lmray", "jobs", "logs", id, "--address", client.get_address()])
            raise ConfigError(f"endpoint `{name}`", found, hint=f"`{logs}` shows its log")

        allowed = ", ".join(endpoints) or "none is running"
        hint = did_you_mean(name, endpoints) or "`lmray submit CONFIG` starts an endpoint"
        raise ConfigError(f"endpoint `{name}`", found, allowed=allowed, hint=hint)
    return endpoints[name]


def _find_managed_endpoint(client: JobSubmissionClient, name: str) -> EndpointStatus:
    endpoint = _find_endpoint(client, name)
    if endpoint.has_serve_config:
        hint = "change the RayService, or the file given to `serve deploy`"
        raise ConfigError(f"endpoint `{name}`", "is deployed by a Serve config", hint=hint)
    return endpoint


def _send_action(
    address: str | None,
    action: str,
    name: str,
    *,
    job: ServeJob | None = None,
    on_poll: Callable[[], None] = lambda: None,
) -> None:
    """Runs `lmray.on_ray.serve.control` on the cluster, and raises its error. `on_poll` is called while it waits."""
    arguments = ["endpoints", "control", "--", action, name]
    files = {}
    if job is not None:
        files[JOB_FILE] = format_job(job).encode()
    call_command(arguments, address, show=logger.debug, files=files, on_poll=on_poll)


def _await_driver(address: str | None, name: str, driver: Run, log_phase: Callable[[], None]) -> None:
    """Blocks until the new `driver` serves the endpoint. Raises the driver's error if it fails."""

    def check_driver() -> None:
        if driver.status() in ENDED:
            hint = f"`lmray jobs logs {driver.id}` shows its output"
            raise RemoteError(f"endpoint `{name}`", "its new driver has ended", hint=hint)
        log_phase()

    try:
        _send_action(address, "ping", name, on_poll=check_driver)
    except LmrayError:
        if _ends_soon(driver):
            driver.result()  # raises if it has failed
        raise


def _ends_soon(run: Run) -> bool:
    """A job ends a moment after its driver has given the endpoint up."""
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while run.status() not in ENDED and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return run.status() in ENDED
