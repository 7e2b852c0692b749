"""A trial of several workers: a Ray Train run, whose workers wait at each rung with the model in their memory.

The run has its own Ray driver, which identifies the reservations that a dead Ray Train controller leaves. That driver
is a child of Tune's actor, and dies with it. In a sweep it does not restart failed workers: Tune retries the trial.
"""

from __future__ import annotations

import secrets
import threading
from _thread import interrupt_main
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import ray

from lmray.context import Result
from lmray.job import TrainJob
from lmray.launcher.spawn import call_in_logged_subprocess
from lmray.on_ray import private
from lmray.on_ray.cluster import connect_ray, make_join_variables
from lmray.on_ray.placement import get_own_groups
from lmray.on_ray.tune.mailbox import Mailbox
from lmray.store.metrics.polling import polling
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.retry import log_line

POLL_S = 0.2
POST_INTERVAL_S = 2.0
NOT_PROMOTED = 0
"""In place of the next rung: the workers exit."""


class TrainRun:
    """Starts to train `job` in the folder `place` of its store, up to step `until`.

    The run's messages are logged in this process. `mailbox` is that of a sweep's trial; without one, nobody would end
    workers that wait, so they exit at `until`.
    """

    def __init__(self, job: TrainJob, place: str, until: int | None, *, mailbox: Mailbox | None):
        self._storage = open_run_storage(job, place)
        self._outcome = Future[Result]()
        # Not the trial's mailbox, which the sweep clears while the workers of a stopped trial still wait.
        self._rungs = None
        if mailbox is not None and self._can_wait_at_rungs(job):
            self._rungs = Mailbox(f"rungs/{secrets.token_hex(8)}/")
        arguments = (job, place, until, dict(ray.get_runtime_context().runtime_env), mailbox, self._rungs)
        variables = make_join_variables()

        def log(text: str) -> None:
            log_line(text.rstrip("\n"))

        def supervise() -> None:
            try:
                self._outcome.set_result(call_in_logged_subprocess(log, _drive, *arguments, **variables))
            except KeyboardInterrupt:
                self._outcome.set_result(Result("stopped", str(self._storage.folder)))
            except BaseException as error:
                self._outcome.set_exception(error)

        threading.Thread(target=supervise, name="lmray-trial", daemon=True).start()

    @property
    def has_ended(self) -> bool:
        return self._outcome.done()

    def advance(self, until: int | None) -> Result:
        """Returns once step `until` is in a checkpoint, or the run has ended. Raises the run's error."""
        if self._rungs is None or until is None:
            return self._outcome.result()

        self._rungs.write("until", until)
        while wait([self._outcome], timeout=POLL_S).not_done:
            if self._rungs.read("reached") == until:
                self._storage.pull()
                return Result("stopped", str(self._storage.folder))
        return self._outcome.result()

    def close(self) -> None:
        """Ends workers that wait at a rung, and returns when their resources are free."""
        if self._rungs is not None:
            self._rungs.write("until", NOT_PROMOTED)
            wait([self._outcome])
            self._rungs.clear()

    def _can_wait_at_rungs(self, job: TrainJob) -> bool:
        # At a rung the sweep resets its node's mirror of a bucket, which would discard rollouts that arrive meanwhile.
        rollouts = job.method.rollout_config
        return rollouts is None or not rollouts.max_staleness or self._storage.is_shared


def ask_for_promotion(rungs: Mailbox, reached: int) -> int | None:
    """The `Promote` of rank 0. Restarted workers begin with the first rung, and learn the current one here."""
    until = rungs.read("until")
    if until is not None and until != reached:
        return until
    rungs.write("reached", reached)
    return None


def _drive(
    job: TrainJob,
    place: str,
    until: int | None,
    runtime_env: dict[str, Any],
    mailbox: Mailbox | None,
    rungs: Mailbox | None,
) -> Result:
    from lmray.on_ray.train.driver import train

    storage = open_run_storage(job, place)
    interrupted = threading.Event()

    def forward_stop() -> None:
        """Workers that still wait for resources cannot see the request."""
        if not interrupted.is_set() and storage.is_stop_requested():
            interrupted.set()
            interrupt_main()

    with connect_ray(job, runtime_env=runtime_env), ExitStack() as stack:
        if mailbox is not None:
            mailbox.write("driver", ray.get_runtime_context().get_job_id())
            post = partial(_post_workers, job, mailbox)
            stack.enter_context(polling(post, interval_s=POST_INTERVAL_S, name="lmray-workers"))
        stack.enter_context(polling(forward_stop, interval_s=POLL_S, name="lmray-stop"))
        promote = None if rungs is None else partial(ask_for_promotion, rungs)
        return train(job, progress=False, place=place, until=until, promote=promote)


def _post_workers(job: TrainJob, mailbox: Mailbox) -> None:
    with suppress(Exception):  # the head is unavailable, which the run itself reports
        if mailbox.read("driver") is None:  # the sweep has ended the trial, and cleared its mailbox
            return
        mailbox.write_groups(list(get_own_groups().values()))
        if job.resources.rollout_workers:
            actors = private.list_own_actors()
            mailbox.write("actors", [(held, node_id) for held, node_id in actors if held.get("CPU")])
