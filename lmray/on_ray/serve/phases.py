"""What a starting or updating endpoint is doing.

Replicas tell the driver through the cluster's key-value store. The driver tells its log, its job's record, and a file
in Ray's log folder, which is all that the dashboard can pass on to `lmray endpoints`.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import ray

from lmray.common.logs import get_logger
from lmray.launcher.tracker import get_reporter
from lmray.on_ray import private
from lmray.on_ray.dashboard.serve_logs import ReplicaPlace
from lmray.on_ray.dashboard.serve_state import WaitStatus, format_phase, get_driver_file
from lmray.on_ray.workers.driver_log import NAMESPACE
from lmray.store.metrics.progress_state import ProgressState
from lmray.store.storage.files import write_atomic

_REPLICA_KEY = "endpoint/{}/phases/{}"
logger = get_logger(__name__)


class PhaseReporter:
    """The driver's side. Make it on the job's thread; it may be used from any."""

    def __init__(self, endpoint: str):
        self._endpoint = endpoint
        self._report = get_reporter()
        self._lock = threading.Lock()
        self._phase: str | None = None
        self._model: str | None = None
        self._progress: ProgressState | None = None
        self._errors: Mapping[str, str] = {}
        self._warnings: dict[str, str] = {}
        self._failed_replicas: dict[str | None, list[ReplicaPlace]] = {}
        self._waits: dict[str, WaitStatus] = {}

    def set_phase(self, phase: str, model: str | None = None, *, num_ready: int = 0, num_replicas: int = 1) -> None:
        """Reports the phase of `model`, or of the whole endpoint, if it is new."""
        progress = ProgressState(format_phase(phase, model), num_ready, num_replicas)
        with self._lock:
            if progress == self._progress:
                return
            count = f" ({num_ready} of {num_replicas} replicas are ready)" if num_replicas > 1 else ""
            logger.info("%s: %s%s", self._endpoint, progress.what, count)
            self._change(phase, model, progress)

    def set_serving(self, num_models: int) -> None:
        """Ends the last phase, and its warnings."""
        with self._lock:
            self._warnings = {}
            self._change(None, None, ProgressState("serving", num_models, num_models))

    def set_errors(self, errors: Mapping[str, str]) -> None:
        """`errors`: model -> why it lacks the version of its stage."""
        with self._lock:
            self._errors = dict(errors)
            self._publish()

    def set_warning(self, model: str, message: str) -> None:
        """What the running update means for the requests of `model`."""
        with self._lock:
            self._warnings[model] = message
            self._publish()

    def set_wait(self, application: str, wait: WaitStatus | None) -> None:
        """Reports why a replica of `application` waits for resources, if that is new. None: no replica waits."""
        with self._lock:
            last = self._waits.get(application)
            if wait == last:
                return

            if wait is None:
                ended = self._waits.pop(application)
                logger.info("%s: %s", self._endpoint, format_phase("no longer waits for resources", ended.model))
            else:
                self._waits[application] = wait
                if last is None or last.message != wait.message:
                    log = logger.warning if wait.num_starved else logger.info
                    log("%s: %s", self._endpoint, format_phase(wait.message, wait.model))
            self._publish()

    def set_failed_replicas(self, model: str | None, replicas: list[ReplicaPlace]) -> None:
        """Those of the last deployment of `model`, or of the gateways, that did not start."""
        with self._lock:
            self._failed_replicas[model] = replicas
            self._publish()

    def _change(self, phase: str | None, model: str | None, progress: ProgressState) -> None:
        self._phase = phase
        self._model = model
        self._progress = progress
        self._report(progress)
        self._publish()

    def _publish(self) -> None:
        report = {
            "time": time.time(),
            "phase": self._phase,
            "model": self._model,
            "errors": self._errors,
            "warnings": dict(self._warnings),
            "waits": {application: asdict(wait) for application, wait in self._waits.items()},
            "failed_replicas": [asdict(one) for replicas in self._failed_replicas.values() for one in replicas],
        }
        publish_file(get_driver_file(self._endpoint), report)


def write_replica_phase(endpoint: str, actor: str, phase: str | None) -> None:
    """None: the replica has started, or failed to."""
    key = _REPLICA_KEY.format(endpoint, actor)
    with suppress(Exception):  # the head is unavailable, which must not keep a replica from starting
        if phase is None:
            private.delete_values(NAMESPACE, key)
        else:
            private.write_value(NAMESPACE, key, phase.encode())


def read_replica_phase(endpoint: str, actor: str) -> str:
    """The phase of a replica that has a node."""
    return (private.read_value(NAMESPACE, _REPLICA_KEY.format(endpoint, actor)) or b"starting").decode()


def publish_file(name: str, value: object) -> None:
    """Writes JSON to this node's log folder, if it can."""
    folder = find_log_folder()
    if folder is not None:
        with suppress(OSError):
            write_atomic(folder / name, json.dumps(value))


def find_log_folder() -> Path | None:
    """Ray's on this node; None outside of Ray, and for a driver on another machine."""
    if not ray.is_initialized():
        return None
    context = ray.get_runtime_context()
    with suppress(AttributeError):  # a Ray Client has no node
        folder = Path(context.get_temp_dir()) / context.get_session_name() / "logs"
        return folder if folder.is_dir() else None
    return None
