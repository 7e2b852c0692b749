"""One attempt at a team's queued record: the process that its submission starts.

It imports neither torch nor Ray, and reserves nothing. The job itself is a child, `lmray run`, which waits in the queue
and is supervised like any submitted job. A lock lets one attempt at a time work on a record, even if an earlier one has
outlived its cluster.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Any, Generic

from lmray.cli.output import configure_streams, exit_on_error
from lmray.cli.run import EXIT_CODES
from lmray.errors import RemoteError
from lmray.launcher.signals import handle_signals
from lmray.runs.storage import make_run_storage
from lmray.scheduling.queue import SHARED_VARIABLE
from lmray.serve.teams.dispatcher import Q
from lmray.serve.teams.files import Files
from lmray.serve.teams.records import Records, get_team_folder
from lmray.storage.store import open_store

LOCK_WAIT_S = 600.0
"""Time for an earlier attempt to save and exit."""
_PR_SET_PDEATHSIG = 1  # from Linux's prctl.h


def uses_cluster() -> bool:
    """Whether the job's workers are placed by Ray, and so may be on other machines than this process."""
    return bool(os.environ.get("RAY_ADDRESS")) and SHARED_VARIABLE not in os.environ


def _start_child(command: Sequence[str], output: IO[bytes]) -> subprocess.Popen[str]:
    """The child dies with this process: a Ray that shuts down kills only the process that it has started."""
    die_with_parent = partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, signal.SIGKILL)
    streams: Any = {"stdout": output, "stderr": subprocess.PIPE, "text": True, "errors": "replace"}
    return subprocess.Popen(command, **streams, preexec_fn=die_with_parent)


class Attempt(Generic[Q]):
    """The record that `QueuedRecord.make_arguments` names, and the means to work on it."""

    def __init__(self, cls: type[Q], arguments: Sequence[str]):
        location, self.endpoint, self._team, self._id, number = arguments
        self.store, self._number = open_store(location), int(number)
        self.files, self._records = Files(self.store, self.endpoint), Records(self.store, self.endpoint, cls)
        self.record = self._records.get(self._team, self._id)

    @property
    def should_run(self) -> bool:
        """Reads the record again; False once it is finished, being stopped, or another attempt's."""
        record = self.record = self._records.get(self._team, self._id)
        return self._owns(record) and not (record.stopping or record.paused)

    def update(self, change: Callable[[Q], Q]) -> Q:
        """Applies `change` to the stored record, unless that is finished or another attempt's."""
        self.record = self._records.update(self._team, self._id, lambda one: change(one) if self._owns(one) else one)
        return self.record

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Raises CapacityError if another attempt does not end in time."""
        prefix = f"{get_team_folder(self.endpoint, self._team)}/locks/{self._id}"
        with make_run_storage(open_store(self.store.location, retry=None), prefix).write_lock(wait_s=LOCK_WAIT_S):
            yield

    def run_job(self, job: Mapping[str, Any], *, on_line: Callable[[str], object] = len) -> dict[str, Any]:
        """Runs the job with the tree `job`, and returns the output of `lmray run --json`, which a failed job has too.
        `on_line` gets each line of its log. Raises KeyboardInterrupt if it was stopped, RemoteError if it died."""
        with tempfile.TemporaryDirectory(prefix="lmray-job-") as folder, tempfile.TemporaryFile() as output:
            path, stopped = Path(folder) / "job.yaml", threading.Event()
            path.write_text(json.dumps(job, ensure_ascii=False), encoding="utf-8")  # as JSON, all text stays text
            command = (sys.executable, "-m", "lmray", "run", str(path), "--json")
            with (
                handle_signals({signal.SIGTERM: lambda *_: stopped.set()}),  # the queue signals the child too
                _start_child(command, output) as child,
            ):
                if stopped.is_set():
                    child.terminate()
                try:
                    for line in child.stderr or ():
                        print(line, end="", file=sys.stderr, flush=True)
                        on_line(line.rstrip())
                except BaseException:
                    child.terminate()
                    raise
            output.seek(0)
            printed = output.read().decode(errors="replace").splitlines()
        result = json.loads(printed[-1]) if printed and printed[-1].startswith("{") else {}
        has_succeeded = EXIT_CODES.get(result.get("status", "")) == 0
        if result.get("status") == "stopped" or (stopped.is_set() and not has_succeeded):
            raise KeyboardInterrupt
        if not result:
            raise RemoteError(f"job `{job['name']}`", f"ended with status {child.returncode} and no result")
        print(printed[-1], flush=True)  # for `lmray jobs wait`
        return result

    def _owns(self, record: Q) -> bool:
        return record.attempt == self._number and not record.is_finished


@contextmanager
def open_attempt(cls: type[Q], arguments: Sequence[str]) -> Iterator[Attempt[Q]]:
    """For a program's `main`: runs the block under the record's lock, if the record still asks for this attempt.
    SIGTERM raises KeyboardInterrupt there. Exits like the command line; after an error, the gateway tries again."""
    configure_streams()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # the processes of a local Ray inherit it blocked
    try:
        with exit_on_error(["--json"]):
            attempt = Attempt(cls, arguments)
            with attempt.lock():
                if not attempt.should_run:
                    raise SystemExit(0)
                yield attempt
    except KeyboardInterrupt:
        raise SystemExit(EXIT_CODES["stopped"]) from None
