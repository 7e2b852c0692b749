"""The driver of a serve job: serves until SIGINT or SIGTERM, and reloads the job on SIGUSR1."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from importlib import import_module
from queue import SimpleQueue
from typing import Any

from lmray.context import Result
from lmray.errors import ConfigError, LmrayError, RemoteError
from lmray.job import Job, ServeJob
from lmray.launcher.run import handle_signals
from lmray.launcher.supervised import SupervisedProcess
from lmray.logs import get_logger
from lmray.on_ray.cluster import connect_ray
from lmray.serve.prepare import prepare_endpoint

logger = get_logger(__name__)


def serve(job: ServeJob, *, again: Callable[[], Job]) -> Result:
    """Serves until SIGINT or SIGTERM, then stops the endpoint. SIGUSR1 updates it to the result of `again`."""
    started, signals, stops = time.monotonic(), SimpleQueue[int](), list[int]()  # safe to change in a handler
    process = SupervisedProcess.current
    is_restart = process is not None and process.attempt > 0  # Ray Serve may still hold the port
    prepare_endpoint(job, is_running=is_restart)  # fail before Ray starts
    if process is not None:
        process.finish_imports()

    def on_signal(number: int, frame: Any) -> None:
        if number != signal.SIGUSR1:
            stops.append(number)
        signals.put(number)

    with connect_ray(job), handle_signals(dict.fromkeys((signal.SIGINT, signal.SIGTERM, signal.SIGUSR1), on_signal)):
        try:
            service = import_module("lmray.on_ray.serve.endpoint").serve(job, ended=lambda: bool(stops))
        except RemoteError:
            if not stops:
                raise
            return Result("stopped", run="", seconds=time.monotonic() - started)
        try:
            logger.info("%s: serving at %s; Ctrl-C stops it", job.name, service.url)
            while not stops and signals.get() == signal.SIGUSR1:
                _update(service, again)
        finally:
            service.stop()
    return Result("stopped", run="", seconds=time.monotonic() - started, details={"url": service.url})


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
