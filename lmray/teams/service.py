"""What the routes for files, fine-tuning jobs and batches share, and the threads that follow the queue and clean up."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, ParamSpec, TypeVar

from fastapi import Request

from lmray.common.logs import get_logger
from lmray.errors import LmrayError, RemoteError
from lmray.inference.protocol.failures import HttpError, error_body
from lmray.serve.http.auth import get_auth
from lmray.serve.keys import TrainingQuota, get_team
from lmray.store.storage.store import Store
from lmray.teams.dispatcher import Dispatcher, Q, QueuedRecord
from lmray.teams.files import FileRecord, Files
from lmray.teams.queue import JobQueue
from lmray.teams.records import Records, list_teams

P = ParamSpec("P")
T = TypeVar("T")
logger = get_logger(__name__)
POLL_S = 3.0
"""Interval at which unfinished work is compared with the queue."""
CLEAN_UP_S = 900.0
FIRST_CLEAN_UP_S = 60.0
"""By then all dispatchers are added, without which a file in use would count as unused."""
NUM_THREADS = 8
"""Threads for the store, apart from those that completions need."""


class Teams:
    """The files and the queued work of an endpoint's teams. Runs in every gateway, and keeps no state of its own."""

    def __init__(self, store: Store, endpoint: str, queue: JobQueue):
        self.store = store
        self.endpoint = endpoint
        self.queue = queue
        self._dispatchers: list[Dispatcher[Any]] = []
        self.files = Files(store, endpoint, partial(_forget_file, self._dispatchers))
        self._executor = ThreadPoolExecutor(NUM_THREADS, thread_name_prefix="lmray-teams")
        self._wake = threading.Event()
        self._closed = threading.Event()
        self._errors = set[str]()

    def add_dispatcher(self, cls: type[Q]) -> Dispatcher[Q]:
        """The dispatcher of a class of records, which the thread follows from now on."""
        self._dispatchers.append(dispatcher := Dispatcher(Records(self.store, self.endpoint, cls), self.queue))
        return dispatcher

    def authorize(self, http: Request) -> tuple[str, TrainingQuota]:
        """The request's team and its quota. Raises HttpError: 401, or 403 for a key that may not train."""
        key = get_auth(http).require_training(http)
        if key is None:  # an endpoint without keys
            return get_team(key), TrainingQuota()
        assert key.training is not None
        return get_team(key), key.training

    async def call(self, work: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
        """Runs `work`, which uses the store, on a thread. Raises RemoteError (503) if the store fails."""
        try:
            return await asyncio.get_running_loop().run_in_executor(
                self._executor, partial(work, *arguments, **options)
            )
        except OSError as error:
            logger.error("the store failed: %s", error)
            raise RemoteError("store", f"the store is unavailable: {error.strerror or 'no response'}") from None

    def list_active(self, team: str | None = None) -> list[QueuedRecord]:
        """The unfinished records of one team, or of all."""
        return [record for record in self.list_unsettled(team) if not record.is_finished]

    def list_unsettled(self, team: str | None = None) -> list[QueuedRecord]:
        """The unfinished records, and the cancelled ones whose process may still save a checkpoint."""
        return [record for dispatcher in self._dispatchers for record in dispatcher.list_active(team)]

    def list_files_in_use(self, team: str) -> dict[str, QueuedRecord]:
        """File id -> an unsettled record that needs it."""
        return {id: record for record in self.list_unsettled(team) for id in record.file_ids}

    def start(self) -> None:
        """Starts the threads, which end with `close` or with this object."""
        arguments = (weakref.ref(self), self._wake, self._closed)
        threading.Thread(target=_follow, args=arguments, name="lmray-dispatch", daemon=True).start()
        # A clean-up reads every file's record; no submission or cancellation waits for that.
        arguments = (weakref.ref(self), self._closed)
        threading.Thread(target=_keep_clean, args=arguments, name="lmray-clean-up", daemon=True).start()

    def wake(self) -> None:
        """Has the thread act on a changed record now."""
        self._wake.set()

    def close(self) -> None:
        self._closed.set()
        self._wake.set()

    def poll(self) -> None:
        """Reconciles all unfinished work. Logs an error once while it lasts."""
        errors = set[str]()
        for dispatcher in self._dispatchers:
            try:
                dispatcher.reconcile_all()
            except (LmrayError, OSError) as error:
                errors.add(str(error))
        for error in errors - self._errors:
            logger.warning("jobs of the API are delayed, and will be tried again: %s", error)
        self._errors = errors

    def clean_up(self) -> None:
        """Removes the teams' stale files. Logs an error, and goes on with the next team."""
        for team in list_teams(self.store, self.endpoint):
            try:
                self.files.remove_stale(team, in_use=self.list_files_in_use(team))
            except (LmrayError, OSError) as error:
                logger.warning("the stale files of team `%s` stay until the next clean-up: %s", team, error)


def make_in_use_error(user: QueuedRecord, what: str, *, code: str, param: str | None = None) -> HttpError:
    """The 409 for the deletion of `what`, which the unsettled record `user` needs."""
    if user.is_finished:
        message = f"`{user.id}` is still stopping, and needs {what} until it has; try again"
    else:
        message = f"`{user.id}` needs {what}; wait for it to finish, or cancel it"
    should_retry = "true" if user.is_finished else "false"  # OpenAI's clients follow this header
    return HttpError(409, error_body(message, code=code, param=param), {"x-should-retry": should_retry})


def _forget_file(dispatchers: list[Dispatcher[Any]], file: FileRecord) -> None:
    for dispatcher in dispatchers:
        dispatcher.forget_file(file.team, file.id)


def _follow(reference: weakref.ref[Teams], wake: threading.Event, closed: threading.Event) -> None:
    while True:
        wake.wait(POLL_S)
        wake.clear()
        if closed.is_set() or (teams := reference()) is None:
            return
        try:
            teams.poll()
        except Exception:  # otherwise no job would start anymore
            logger.exception("jobs of the API were not compared with the queue")
        del teams


def _keep_clean(reference: weakref.ref[Teams], closed: threading.Event) -> None:
    wait_s = FIRST_CLEAN_UP_S
    while not closed.wait(wait_s) and (teams := reference()) is not None:
        try:
            teams.clean_up()
        except Exception:  # otherwise no file would expire anymore
            logger.exception("the teams' stale files were not removed")
        del teams
        wait_s = CLEAN_UP_S
