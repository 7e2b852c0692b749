"""Serves a job until a signal ends it; a SIGUSR1 has the endpoint read its job anew."""

from __future__ import annotations

import logging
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
from lmray.on_ray.cluster import connected
from lmray.serve.prepare import prepare_endpoint
from lmray.storage.retry import say_on_stderr

_LOG = logging.getLogger(__name__)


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
            say_on_stderr(f"{job.name}: serving at {service.url}; Ctrl-C stops it")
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
        say_on_stderr(f"{service.name}: not updated; its job stays what it was\n{error}")
    except Exception:  # a mistake of lmray's own ends no serving either
        _LOG.exception("%s: not updated; its job stays what it was", service.name)
    else:
        say_on_stderr(f"{service.name}: updated")
