"""The driver of a serve job: serves until SIGINT or SIGTERM, and reloads the job on SIGUSR1."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from concurrent.futures import Future
from importlib import import_module
from queue import SimpleQueue
from typing import Any

from lmray.context import Result
from lmray.errors import ConfigError, LmrayError, RemoteError
from lmray.job import Job, ServeJob
from lmray.launcher.run import handle_signals
from lmray.launcher.supervised import SupervisedProcess
from lmray.logs import get_logger
from lmray.on_ray.cluster import connect_ray, joins_existing_cluster
from lmray.on_ray.serve.preflight import start_preflight
from lmray.serve.plan import ServePlan

logger = get_logger(__name__)


def serve(job: ServeJob, *, again: Callable[[], Job]) -> Result:
    """Serves until SIGINT or SIGTERM, then stops the endpoint. SIGUSR1 updates it to the result of `again`."""
    started, process = time.monotonic(), SupervisedProcess.current
    with start_preflight(job, is_running=SupervisedProcess.is_restarted()) as plan:  # Ray Serve may still hold the port
        if joins_existing_cluster():
            plan.result()  # only a valid job may start something on a cluster that others use
        if process is not None:
            process.finish_imports()
        with connect_ray(job):
            details = _serve_until_signal(job, plan, again)
    return Result("stopped", run="", seconds=time.monotonic() - started, details=details)


def _serve_until_signal(job: ServeJob, plan: Future[ServePlan], again: Callable[[], Job]) -> dict[str, Any]:
    """The details of the result; none if the endpoint was stopped before it was ready."""
    signals, stops = SimpleQueue[int](), list[int]()  # safe to change in a handler

    def on_signal(number: int, frame: Any) -> None:
        if number != signal.SIGUSR1:
            stops.append(number)
        signals.put(number)

    with handle_signals(dict.fromkeys((signal.SIGINT, signal.SIGTERM, signal.SIGUSR1), on_signal)):
        try:
            service = import_module("lmray.on_ray.serve.endpoint").serve(job, ended=lambda: bool(stops), plan=plan)
        except RemoteError:
            if not stops:
                raise
            return {}
        try:
            logger.info("%s: serving at %s; Ctrl-C stops it", job.name, service.url)
            while not stops and signals.get() == signal.SIGUSR1:
                _update(service, again)
        finally:
            service.stop()
    return {"url": service.url}


def _update(service: Any, again: Callable[[], Job]) -> None:
    try:
        job = again()
        if job.kind != "serve":
            raise ConfigError("kind", f"is `{job.kind}` now", allowed="serve")
        service.update(job)
    except LmrayError as error:
        logger.error("%s: not updated; the previous job keeps running\n%s", service.name, error)
    except Exception:  # a bug in lmray must not stop serving either
        logger.exception("%s: not updated; the previous job keeps running", service.name)
    else:
        logger.info("%s: updated", service.name)
