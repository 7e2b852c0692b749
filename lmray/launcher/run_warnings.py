"""Gives a run's result the warnings that were logged while it ran, so that its summary has them."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import TYPE_CHECKING

from lmray.common.redaction import redact
from lmray.context import Result
from lmray.errors import LmrayError
from lmray.launcher.failures import FAILURE_ATTRIBUTE
from lmray.launcher.state import Returned
from lmray.launcher.tracker import get_reporter, observing_messages
from lmray.result_details import Details
from lmray.store.run_folder import RunFolder
from lmray.store.runs.listing import parse_file
from lmray.store.runs.storage import open_run_storage
from lmray.store.runs.written import rewrite_file
from lmray.store.storage.files import to_json
from lmray.store.storage.store import open_store

if TYPE_CHECKING:
    from lmray.job import Job

MAX_KEPT_WARNINGS = 50
"""How many of a run's warnings its result gets. A long run may warn at every step."""
LOGGED = ContextVar[Sequence[str]]("logged_warnings", default=())
"""The warnings that this process has logged so far for the running job."""


@contextmanager
def collect_warnings() -> Iterator[list[str]]:
    """Yields a list that gets the warnings which are logged within the block, each once."""
    warnings: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        if record.levelno == logging.WARNING and len(warnings) < MAX_KEPT_WARNINGS:
            message = logging.Formatter().format(record)
            if getattr(record, FAILURE_ATTRIBUTE, ""):  # its traceback stays in the log
                message = message.partition("\n")[0]
            if message not in warnings:
                warnings.append(message)
        return True

    token = LOGGED.set(warnings)
    try:
        with observing_messages(collect):
            yield warnings
    finally:
        LOGGED.reset(token)


def add_warnings(job: Job, result: Result, logged: Sequence[str]) -> Result:
    """Adds the `logged` warnings to the result's own, also in the job's record and in its run, for later readers."""
    details = Details.from_json(result.details)
    known = [*details.warnings, *details.plan_warnings]
    # A worker's warning may be logged with its rank or trial before it.
    added = [redact(text) for text in logged if not any(warning in text for warning in known)]
    if not added or not result.run:  # an endpoint has no run, and its warnings of past weeks are no result
        return result

    result = replace(result, details={**result.details, "warnings": [*details.warnings, *added]})
    get_reporter()(Returned(result.to_json()))
    if result.status in ("succeeded", "failed"):  # else this attempt has written no result
        with suppress(LmrayError, OSError):  # the run has its result, and the log has the warnings
            _store_warnings(job, result)
    return result


def _store_warnings(job: Job, result: Result) -> None:
    """Tries once, since the user is waiting for the summary. The run is free by now, so another job may have it."""
    store = open_store(job.storage, retry=None)
    key = f"runs/{job.name}/{RunFolder.RESULT}"
    content = store.get(key)
    stored = parse_file(key, content or b"")
    if stored.get("seconds") != result.to_json()["seconds"]:
        return

    stored.setdefault("details", {})["warnings"] = Details.from_json(result.details).warnings
    storage = open_run_storage(job)
    with storage.write_lock() if storage.is_shared else nullcontext():  # a bucket's lock would wait out an outage
        if store.get(key) == content:
            rewrite_file(store, f"runs/{job.name}", RunFolder.RESULT, to_json(stored).encode())
