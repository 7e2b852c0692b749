"""`RunStorage` in an object store: a local mirror on each machine, and leases as locks."""

from __future__ import annotations

import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from lmray.store.run_folder import RunFolder
from lmray.store.runs.bucket_checkpoints import BucketCheckpoints
from lmray.store.runs.lease import Lease, LeaseRenewer
from lmray.store.runs.mirror import Bucket, RunMirror
from lmray.store.storage.files import MANIFEST, STOP_FILE, WRITER_LOCK, is_locked, write_lock
from lmray.store.storage.retry import Retry, transient_reason

SYNC_INTERVAL_S = 3.0
"""Minimum interval between two syncs with the bucket."""
MAX_SYNC_FRACTION = 0.05
"""Maximum fraction of the time spent syncing; slow syncs lengthen the interval."""
MAX_SYNC_INTERVAL_S = 60.0


class BucketRunStorage:
    """Storage of the run at `prefix` of a bucket."""

    is_shared = False

    def __init__(self, store: Bucket, prefix: str, *, retry: Retry | None = None):
        """`store` must not retry by itself. `retry` covers the operations outside `syncing_up`."""
        self._store = store
        self._prefix = prefix
        self._retry = retry or Retry()
        self._mirror = RunMirror(store, prefix)
        self.folder = self._mirror.folder
        self.location = f"{store.location}/{prefix}"
        self.checkpoints = BucketCheckpoints(store, prefix, self.folder)
        self._lease: Lease | None = None

    def pull(self) -> None:
        """Discards files that an earlier process did not upload, unless it is still running."""
        attempt = None if _is_locked(self.folder) else secrets.token_hex(8)
        self._with_retry("reading", lambda: self._mirror.pull(attempt=attempt))

    def exists(self) -> bool:
        etags: dict[str, str] = {}
        self._with_retry("reading", lambda: etags.update(self._store.etags(f"{self._prefix}/")))
        return bool(etags)

    def sibling(self, name: str) -> BucketRunStorage:
        return BucketRunStorage(self._store, f"{self._prefix.rpartition('/')[0]}/{name}", retry=self._retry)

    def rename(self, name: str) -> None:
        """Buckets have no rename: copies everything to the new name before removing anything."""
        other = self.sibling(name)

        def copy() -> None:
            keys = self._store.list_all(f"{self._prefix}/")  # a sharded checkpoint has a `.metadata`
            # A file that is newer than its list would count as changed.
            for key in sorted(keys, key=lambda key: (key.endswith(RunFolder.WRITTEN), key.endswith(MANIFEST))):
                if not key.endswith(("/.lock", f"/{WRITER_LOCK}")):
                    self._store.copy(key, f"{other._prefix}{key.removeprefix(self._prefix)}")
            self._store.remove(f"{self._prefix}/")

        self._with_retry("moving", copy)
        if self.folder.is_dir():
            shutil.rmtree(other.folder, ignore_errors=True)
            os.replace(self.folder, other.folder)

    @contextmanager
    def write_lock(self, *, lock_name: str = ".lock", wait_s: float = 0) -> Iterator[None]:
        """Takes the file lock first, which detects a process on this machine at once."""
        with write_lock(self.folder, lock_name=lock_name, wait_s=wait_s):
            lease = Lease(self._store, f"{self._prefix}/{lock_name}", location=self.location)
            self._with_retry("writing to", lambda: lease.acquire(wait_s=wait_s))
            previous = self._lease
            try:
                with LeaseRenewer(lease) as self._lease:
                    yield
            finally:
                self._lease = previous

    @contextmanager
    def syncing_up(self, retry: Retry, *, attempt: str | None = None, weights: bool = True) -> Iterator[None]:
        attempt = attempt or secrets.token_hex(8)
        self._with_retry("reading", lambda: self._mirror.pull(attempt=attempt, weights=weights), retry)
        stop_action = f"reading {self.location}/{STOP_FILE}"
        with (  # two threads: a slow or failing upload must not delay a stop request
            _PeriodicSync(lambda: self._mirror.push(background=True), log=retry.log, action=f"writing {self.location}"),
            _PeriodicSync(self._poll_stop, log=retry.log, action=stop_action, log_outages=False),
        ):
            try:
                yield
            except BaseException:
                self._push_after_failure(retry)
                raise
        self._with_retry("writing", self._mirror.push, retry)

    def _with_retry(self, verb: str, operation: Callable[[], None], retry: Retry | None = None) -> None:
        hint = f"rerun the command once {self.location} is reachable"
        (retry or self._retry)(f"{verb} {self.location}", operation, hint=hint)

    def _push_after_failure(self, retry: Retry) -> None:
        """Tries once to upload the records of a failure; the bucket itself may be its cause."""
        try:
            self._mirror.push()
        except Exception as error:
            places = f"from {self.folder} to {self.location}"
            retry.log(f"warning: could not upload the failed run's files {places}: {error}")

    def _poll_stop(self) -> None:
        if self._store.get(f"{self._prefix}/{STOP_FILE}") is not None:
            (self.folder / STOP_FILE).touch()

    @contextmanager
    def syncing_down(self) -> Iterator[None]:
        log = self._retry.log
        action = f"reading {self.location}"
        try:
            with _PeriodicSync(lambda: self._mirror.pull(background=True), log=log, action=action, log_outages=False):
                yield
        finally:
            self.refresh()

    def refresh(self) -> None:
        try:
            self._mirror.pull()
        except Exception as error:
            if transient_reason(error) is None:
                raise

    def join_attempt(self, attempt: str) -> None:
        self._with_retry("reading", lambda: self._mirror.pull(attempt=attempt))

    def push(self) -> None:
        self._with_retry("writing", self._mirror.push)

    def request_stop(self) -> None:
        (self.folder / STOP_FILE).touch()  # seen at once by workers on this machine
        self._with_retry("writing to", lambda: self._store.put(f"{self._prefix}/{STOP_FILE}", b""))

    def is_stop_requested(self) -> bool:
        return (self.folder / STOP_FILE).exists()

    def clear_stop(self) -> None:
        (self.folder / STOP_FILE).unlink(missing_ok=True)
        self._with_retry("writing to", lambda: self._store.remove(f"{self._prefix}/{STOP_FILE}"))

    def begin_checkpoint(self, step: int) -> str:
        return self.checkpoints.begin(step)

    def add_part(self, part: Path, name: str, rank: int) -> None:
        self.checkpoints.add_part(part, name, rank)

    def commit_parts(self, name: str, step: int, *, num_parts: int) -> None:
        """First uploads the metrics up to `step` and the best weights, so that they precede the checkpoint."""
        self._mirror.push()
        self.checkpoints.commit(name, num_parts=num_parts, check=self._renew_lease)

    def cache_part(self, part: Path, name: str) -> None:
        self.checkpoints.cache_part(part, name)

    def commit(self, source: Path, step: int) -> None:
        name = self.begin_checkpoint(step)
        self.add_part(source, name, 0)
        self.commit_parts(name, step, num_parts=1)
        self.checkpoints.cache_part(source, name, is_complete=True)

    def _renew_lease(self) -> None:
        if self._lease is not None:
            self._lease.renew()

    def find_latest_valid(self, log: Callable[[str], None]) -> Path | None:
        name = self.checkpoints.find_latest_valid(log)
        return None if name is None else self.folder / name

    def localize(self, folder: Path) -> Path:
        name = folder.name
        if folder.is_relative_to(self.folder) and folder.parent != self.folder:
            checkpoint, _, file = folder.relative_to(self.folder).as_posix().partition("/")
            if checkpoint.startswith("checkpoint-"):
                return self.checkpoints.fetch_file(checkpoint, file)
        if name.startswith("checkpoint-"):
            return self.checkpoints.fetch_all(name)
        self._mirror.pull(subfolder=f"{name}/", weights=True)
        return self.folder / name

    def remove_old_checkpoints(self) -> None:
        self.checkpoints.remove_old()


class _PeriodicSync:
    """Calls `sync` periodically in a background thread, surviving any error. Logs each kind of error once (transient
    ones only with `log_outages`), and the recovery once."""

    def __init__(self, sync: Callable[[], None], *, log: Callable[[str], None], action: str, log_outages: bool = True):
        self._sync = sync
        self._log = log
        self._action = action
        self._log_outages = log_outages
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lmray-copy", daemon=True)

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        pause_s = SYNC_INTERVAL_S
        reported = set[str]()
        while not self._stopped.wait(pause_s):
            started = time.monotonic()
            try:
                self._sync()
            except Exception as error:
                self._report(error, reported)
                pause_s = SYNC_INTERVAL_S
            else:
                if reported:
                    self._log(f"{self._action}: recovered, all files are in sync")
                reported.clear()
                elapsed_s = time.monotonic() - started
                pause_s = min(max(SYNC_INTERVAL_S, elapsed_s / MAX_SYNC_FRACTION), MAX_SYNC_INTERVAL_S)

    def _report(self, error: Exception, reported: set[str]) -> None:
        reason = transient_reason(error)
        kind = "outage" if reason else type(error).__name__
        if kind in reported or (reason and not self._log_outages):
            return
        reported.add(kind)
        if reason:
            self._log(f"{self._action} failed: {reason}; the run continues, and its files will be uploaded later")
        else:
            self._log(f"warning: {self._action} failed and will be retried: {error}")


def _is_locked(folder: Path) -> bool:
    """True if a process on this machine holds a write lock on `folder`."""
    return any(is_locked(folder / name) for name in (".lock", WRITER_LOCK))
