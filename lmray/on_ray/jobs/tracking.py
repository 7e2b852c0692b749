"""Records what is needed to resume a submitted `lmray run`: the job's files, its place in the queue, and whether it was
stopped on purpose. This module runs in the supervisor, and imports neither Ray nor the job types."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.common.redaction import has_secret
from lmray.errors import ConfigError
from lmray.launcher.job_log import is_harmless_variable
from lmray.launcher.records import PREEMPTED_KEY, RESUMES_KEY
from lmray.launcher.signals import find_session_starter, watch_sigterm
from lmray.launcher.spawn import call_in_subprocess
from lmray.launcher.state import Described, Event, Interrupted, Resolved, StopRequested
from lmray.launcher.stop_deadline import StopDeadline
from lmray.launcher.tracker import JobTracker, report_job
from lmray.on_ray.jobs.queue import Submission
from lmray.on_ray.runtime_env import UPLOADED_SCHEME, read_own_runtime_env, select_inherited, strip_node_variables
from lmray.scheduling.queue import HAD_TURN_KEY
from lmray.store.storage.files import is_process_running

MANAGER_KEY = "lmray.managed_by"
"""The metadata key that names the system, such as KubeRay, that submits the job again after a failure."""
REBUILT_KEYS = ("working_dir", "excludes", "config", "env_vars", "py_modules")
"""The fields of a runtime environment that a resumed job gets in another way, or does not need."""
LOG_TIME = re.compile(rb"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3}")
logger = get_logger(__name__)


@contextmanager
def track_submission(current: Submission, *, restart: bool) -> Iterator[JobTracker]:
    """The tracker of the job that this process supervises. Call it before any thread starts."""
    origin = "managed" if MANAGER_KEY in current.metadata else "submission"
    tracker = JobTracker(current.id, retries=current.retries, origin=origin)
    tracker.record = replace(
        tracker.record,
        restart=restart,
        resumes=current.metadata.get(RESUMES_KEY, ""),
        had_turn=HAD_TURN_KEY in current.metadata,
        preempted_by=current.metadata.get(PREEMPTED_KEY, ""),
        submitted_at=read_submission_time(tracker.log_file),
    )

    # Every stop through the Jobs API is a signal from Ray's actor for this job, which has started this session. A shell
    # in between may pass it on. Anybody else's signal, such as systemd's, is a shutdown.
    actor = find_session_starter()
    stoppers = {actor, os.getppid()} - {0, 1}
    deadline = StopDeadline(lambda: tracker.record.save_cost_s)

    def on_sigterm(sender: int) -> None:
        if sender in stoppers:
            deadline.start()
            tracker.apply(StopRequested())
        else:
            tracker.apply(Interrupted())

    watch_sigterm(on_sigterm)

    with closing(deadline), tracker:
        try:
            yield tracker
        finally:
            if actor and not is_process_running(actor):  # Ray is being torn down, which made the driver fail
                tracker.apply(Interrupted())


def read_submission_time(log: Path | None) -> float:
    """The time at which Ray accepted the submission, from the first line of `log`, or 0 if that line has no time.

    The supervisor's own start time would not do: the supervisors of jobs that are submitted together start in any
    order.
    """
    if log is None:
        return 0.0
    with suppress(OSError, ValueError), open(log, "rb") as file:
        if match := LOG_TIME.match(file.read(32)):
            return datetime.strptime(match[0].decode(), "%Y-%m-%d %H:%M:%S,%f").timestamp()
    return 0.0


def keep_job_files(tracker: JobTracker, config: str, overrides: Sequence[str]) -> Described | None:
    """Stores the files of the job in `config` before the job waits in the queue.

    Returns:
        The job's description, or None if the job could not be decoded.

    Raises:
        KeyboardInterrupt: If the job is stopped meanwhile.
    """
    if Path(config).exists() and not Path(config).is_file():  # a pipe can be read once, by the driver
        return None

    try:
        # A subprocess gives back the memory of the job's types and plug-ins.
        events = call_in_subprocess(_resolve_job, config, tuple(overrides))
    except Exception as error:  # the driver tries again
        logger.warning(f"the job's files are stored only once it starts: {error}")
        events = []

    for event in events:
        tracker.apply(event)
    raise_if_stopping(tracker)
    return next((event for event in events if isinstance(event, Described)), None)


def raise_if_stopping(tracker: JobTracker) -> None:
    """Raises KeyboardInterrupt if the job was asked to stop. The stop's signal interrupts nothing if it reaches a
    subprocess that has just finished."""
    if tracker.record.state == "stopping":
        raise KeyboardInterrupt


def _resolve_job(config: str, overrides: Sequence[str]) -> list[Event]:
    """The events that describe the job. Empty if the job is invalid, since its driver reports the error."""
    # These are imported only in the subprocess.
    from lmray.job import load
    from lmray.on_ray.jobs.py_modules import add_uploaded_modules

    events: list[Event] = []

    def report(event: Event) -> None:
        if isinstance(event, Resolved):
            runtime_env = read_own_runtime_env()
            job_files = replace(event.job_files, runtime_env=select_runtime_env(runtime_env))
            event = Resolved(add_uploaded_modules(job_files, runtime_env))
        events.append(event)

    with suppress(ConfigError):
        report_job(load(config, *overrides), report)
    return events


def select_runtime_env(runtime_env: Mapping[str, Any]) -> dict[str, Any]:
    """Selects the packages and variables of a submission's runtime environment that the store keeps. A value is
    replaced by None if it may hold a secret, or if a resumed job cannot have its field."""
    inherited = select_inherited(runtime_env)
    selected: dict[str, Any] = {}
    for key, field in runtime_env.items():
        if field and key not in REBUILT_KEYS and not key.startswith("_"):
            selected[key] = field if key in inherited and not _may_hold_secret(field) else None
    if "config" in inherited:
        selected["config"] = inherited["config"]

    # Modules that Ray has uploaded vanish with the cluster, so they are stored among the job's files.
    remote_modules = [uri for uri in runtime_env.get("py_modules") or () if not uri.startswith(UPLOADED_SCHEME)]
    if remote_modules:
        selected["py_modules"] = None if _may_hold_secret(remote_modules) else remote_modules

    variables = selected["env_vars"] = {}
    for name, value in (runtime_env.get("env_vars") or {}).items():
        is_reference = bool(value) and not strip_node_variables(value)
        variables[name] = value if is_reference or is_harmless_variable(name, value) else None
    return selected


def _may_hold_secret(field: object) -> bool:
    text = strip_node_variables(json.dumps(field))
    if has_secret(text):
        return True
    if not isinstance(field, Mapping):
        return False
    variables = field.get("variables") or {}  # of a conda environment
    return not all(is_harmless_variable(name, str(value)) for name, value in variables.items())
