"""Serves a job until a signal ends it; a SIGUSR1 has the endpoint read its job anew."""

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
from lmray.launcher.run import handling
from lmray.launcher.supervised import Child
from lmray.logs import get_logger
from lmray.on_ray.cluster import connected
from lmray.serve.prepare import prepare_endpoint

logger = get_logger(__name__)


def serve(job: ServeJob, *, again: Callable[[], Job]) -> Result:
    """Serves until SIGINT or SIGTERM, then takes the endpoint down; from each SIGUSR1 on, what `again` gives."""
    started, heard, ends = time.monotonic(), SimpleQueue[int](), list[int]()  # which a signal's handler may change
    is_left = Child.own is not None and Child.own.attempt > 0  # by a driver that died: Ray Serve may have the port
    prepare_endpoint(job, listens=is_left)  # what is wrong shows before Ray starts
    if Child.own is not None:
        Child.own.imported()

    def hear(number: int, frame: Any) -> None:
        if number != signal.SIGUSR1:
            ends.append(number)
        heard.put(number)

    with connected(job), handling(dict.fromkeys((signal.SIGINT, signal.SIGTERM, signal.SIGUSR1), hear)):
        try:
            service = import_module("lmray.on_ray.serve.endpoint").serve(job, ended=lambda: bool(ends))
        except RemoteError:
            if not ends:
                raise
            return Result("stopped", run="", seconds=time.monotonic() - started)
        try:
            logger.info("%s: serving at %s; Ctrl-C stops it", job.name, service.url)
            while not ends and heard.get() == signal.SIGUSR1:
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
        logger.error("%s: not updated; its job stays what it was\n%s", service.name, error)
    except Exception:  # a mistake of lmray's own ends no serving either
        logger.exception("%s: not updated; its job stays what it was", service.name)
    else:
        logger.info("%s: updated", service.name)
