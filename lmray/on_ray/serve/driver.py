"""The driver of a serve job: serves until SIGINT, SIGTERM or `lmray endpoints stop`, and updates the endpoint on
SIGUSR1 and `lmray endpoints update`."""

from __future__ import annotations

import os
import shlex
import signal
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from queue import SimpleQueue
from types import FrameType
from typing import TYPE_CHECKING, Any

from lmray.common.logs import get_logger
from lmray.context import Result
from lmray.errors import ConfigError, LmrayError, RemoteError
from lmray.job import Job, ServeJob, load
from lmray.launcher.signals import handle_signals
from lmray.launcher.state import StopRequested
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.tracker import get_reporter, report_job
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.connection.environment import joins_existing_cluster
from lmray.on_ray.serve.capacity import resolve_gpus
from lmray.on_ray.serve.mailbox import DriverCommand, receive_commands
from lmray.on_ray.serve.preflight import Plans, start_preflight
from lmray.store.metrics.polling import polling
from lmray.store.storage.target import is_in_job

if TYPE_CHECKING:
    from lmray.on_ray.serve.endpoint import Service


COMMAND_POLL_S = 1.0
logger = get_logger(__name__)


class _Orders:
    """The signals and commands that the driver has received. Safe to change in a signal handler."""

    def __init__(self, endpoint: str):
        self._endpoint = endpoint
        self._report = get_reporter()
        self.queue = SimpleQueue[int | DriverCommand]()
        self.stoppers: list[str | None] = []
        """The actors that have asked it to stop; None for a signal."""

    def on_signal(self, number: int, frame: FrameType | None) -> None:
        if number != signal.SIGUSR1:
            self.stoppers.append(None)
        self.queue.put(number)

    def poll(self) -> None:
        with suppress(Exception):  # the head is unavailable; the next poll may succeed
            for command in receive_commands(self._endpoint):
                if command.action == "stop":
                    self.stoppers.append(command.actor)
                self.queue.put(command)
                if command.action == "stop":  # at once: if the head dies while it drains, it is not resumed
                    self._report(StopRequested())


def serve(job: ServeJob, *, reload_job: Callable[[], Job]) -> Result:
    """Serves until it is told to stop, then stops the endpoint. SIGUSR1 updates it to the result of `reload_job`."""
    started = time.monotonic()
    process = SupervisedProcess.current
    orders = _Orders(job.name)
    is_local = not joins_existing_cluster()
    # On an existing cluster the endpoint may be running already, and then needs no preflight.
    with start_preflight(job, is_running=False) if is_local else nullcontext() as plan:
        if process is not None:
            process.finish_imports()
        with connect_ray(job):
            details = _serve_until_stopped(job, plan, reload_job, orders)
            if is_local and job.fine_tuning is not None:  # after the gateways, which would submit them again
                import_module("lmray.on_ray.jobs.local_stop").stop_local_jobs()
    # Ray would list the job as failed if it exited like an interrupted one, and KubeRay would start it again.
    status = "succeeded" if any(orders.stoppers) else "stopped"
    return Result(status, run="", seconds=time.monotonic() - started, details=details)


def _serve_until_stopped(
    job: ServeJob, plan: Future[Plans] | None, reload_job: Callable[[], Job], orders: _Orders
) -> dict[str, Any]:
    """The details of the result; none if the endpoint was stopped before it was ready."""
    with (
        handle_signals(dict.fromkeys((signal.SIGINT, signal.SIGTERM, signal.SIGUSR1), orders.on_signal)),
        polling(orders.poll, interval_s=COMMAND_POLL_S, name="lmray-commands", wait_s=COMMAND_POLL_S),
    ):
        try:
            endpoint = import_module("lmray.on_ray.serve.endpoint")
            service = endpoint.serve(job, ended=lambda: bool(orders.stoppers), plan=plan)
        except RemoteError:
            if not orders.stoppers:
                raise
            return {}
        try:
            # Nobody sits at the terminal of a submitted job.
            stopper = f"`lmray endpoints stop {shlex.quote(job.name)}`" if is_in_job(os.environ) else "Ctrl-C"
            logger.info("%s: serving at %s; %s stops it", job.name, service.url, stopper)
            while (order := orders.queue.get()) and not orders.stoppers:
                if not isinstance(order, DriverCommand):
                    _update(service, reload_job, None)
                elif order.action == "update":
                    order.reply(_update(service, partial(_parse_job, order.job), order.actor))
                else:
                    order.reply()
        finally:
            service.stop(actor=next(iter(orders.stoppers), None))
    return {"url": service.url}


def _update(service: Service, read_job: Callable[[], Job], actor: str | None) -> LmrayError | None:
    """Returns the reason if the previous job keeps running."""
    try:
        job = read_job()
        if not isinstance(job, ServeJob):
            raise ConfigError("kind", f"is `{job.kind}` now", allowed="serve")
        job = resolve_gpus(job)  # here too, since the queue reckons with the job that is reported
        service.update(job, actor=actor)
    except LmrayError as error:
        logger.error("%s: not updated; the previous job keeps running\n%s", service.name, error)
        return error
    except Exception as error:  # a bug in lmray must not stop serving either
        logger.exception("%s: not updated; the previous job keeps running", service.name)
        found = f"was not updated: {type(error).__name__}: {error}"
        return RemoteError(f"endpoint `{service.name}`", found, hint="its driver's log has the traceback")
    report_job(job, get_reporter(), is_update=True)  # for the queue, and for `lmray jobs resume`
    logger.info("%s: updated", service.name)
    return None


def _parse_job(text: str) -> Job:
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder) / "job.yaml").write_text(text, encoding="utf-8")
        return load(path)
