"""A run in a bucket, as `lmray.runs.storage` describes one: a copy on each machine, leases for locks."""

from __future__ import annotations

import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from lmray.errors import CapacityError
from lmray.runs.bucket_checkpoints import BucketCheckpoints
from lmray.runs.lease import Lease, Renewing
from lmray.runs.mirror import Bucket, RunCopy
from lmray.storage.files import STOP, WRITER_LOCK, only_writer
from lmray.storage.retry import Patience, passing

EVERY_S = 3.0
"""Between two looks at a bucket; longer where a look takes long."""
SHARE = 0.05
"""Of the time that looks may take at most."""
MAX_PAUSE_S = 60.0


class BucketHome:
    """The run at `prefix` of a bucket."""

    is_shared = False

    def __init__(self, store: Bucket, prefix: str, *, patience: Patience | None = None):
        """`store`: one that does not wait itself. `patience`: for what is asked beside a program."""
        self._store, self._prefix, self._patience = store, prefix, patience or Patience()
        self._copy = RunCopy(store, prefix)
        self.folder, self.place = self._copy.folder, f"{store.place}/{prefix}"
        self.checkpoints = BucketCheckpoints(store, prefix, self.folder)
        self._lease: Lease | None = None

    def bring(self) -> None:
        """What an earlier process left here unsent does not count, unless it is still at work."""
        attempt = None if _is_written(self.folder) else secrets.token_hex(8)
        self._waited("reading", lambda: self._copy.bring(attempt=attempt))

    def exists(self) -> bool:
        found: dict[str, str] = {}
        self._waited("reading", lambda: found.update(self._store.tags(f"{self._prefix}/")))
        return bool(found)

    def beside(self, name: str) -> BucketHome:
        return BucketHome(self._store, f"{self._prefix.rpartition('/')[0]}/{name}", patience=self._patience)

    def move(self, name: str) -> None:
        """A bucket has no rename: all is there under the new name before anything of the old one goes."""
        other = self.beside(name)

        def copy() -> None:
            for key in self._store.list_all(f"{self._prefix}/"):  # a sharded checkpoint has a `.metadata`
                if not key.endswith(".lock"):
                    self._store.copy(key, f"{other._prefix}{key.removeprefix(self._prefix)}")
            self._store.remove(f"{self._prefix}/")

        self._waited("moving", copy)
        if self.folder.is_dir():
            shutil.rmtree(other.folder, ignore_errors=True)
            os.replace(self.folder, other.folder)

    @contextmanager
    def only_writer(self, *, lock_name: str = ".lock", wait_s: float = 0) -> Iterator[None]:
        """The file's lock first: it tells at once of a process on this machine."""
        with only_writer(self.folder, lock_name=lock_name, wait_s=wait_s):
            lease = Lease(self._store, f"{self._prefix}/{lock_name}", place=self.place)
            self._waited("writing to", lambda: lease.take(wait_s=wait_s))
            before = self._lease
            try:
                with Renewing(lease, say=self._patience.say) as self._lease:
                    yield
            finally:
                self._lease = before

    @contextmanager
    def kept(self, patience: Patience, *, attempt: str | None = None) -> Iterator[None]:
        attempt = attempt or secrets.token_hex(8)
        self._waited("reading", lambda: self._copy.bring(attempt=attempt), patience)
        with (  # two threads: an upload that is slow or fails must not hold up a stop
            _Beside(lambda: self._copy.send(passing=True), say=patience.say, what=f"writing {self.place}"),
            _Beside(self._poll_stop, say=patience.say, what=f"reading {self.place}/{STOP}", reports_outages=False),
        ):
            try:
                yield
            except BaseException:
                self._leave(patience)
                raise
        self._waited("writing", self._copy.send, patience)

    def _waited(self, doing: str, act: Callable[[], None], patience: Patience | None = None) -> None:
        """Does `act`, with patience."""
        hint = f"once {self.place} answers, the same command goes on"
        (patience or self._patience)(f"{doing} {self.place}", act, hint=hint)

    def _leave(self, patience: Patience) -> None:
        """What tells of a failure is worth a try; the failure itself may be that of the bucket."""
        try:
            self._copy.send()
        except Exception as error:
            patience.say(f"warning: what {self.folder} tells of the failure is not in {self.place}: {error}")

    def _poll_stop(self) -> None:
        if self._store.get(f"{self._prefix}/{STOP}") is not None:
            (self.folder / STOP).touch()

    @contextmanager
    def followed(self) -> Iterator[None]:
        say, what = self._patience.say, f"reading {self.place}"
        try:
            with _Beside(lambda: self._copy.bring(passing=True), say=say, what=what, reports_outages=False):
                yield
        finally:
            self.look()

    def look(self) -> None:
        try:
            self._copy.bring()
        except Exception as error:
            if passing(error) is None:
                raise

    def take_up(self, attempt: str) -> None:
        self._waited("reading", lambda: self._copy.bring(attempt=attempt))

    def send(self) -> None:
        self._waited("writing", self._copy.send)

    def ask_to_stop(self) -> None:
        (self.folder / STOP).touch()  # seen at once by workers on this machine
        self._waited("writing to", lambda: self._store.put(f"{self._prefix}/{STOP}", b""))

    def is_asked_to_stop(self) -> bool:
        return (self.folder / STOP).exists()

    def forget_stop(self) -> None:
        (self.folder / STOP).unlink(missing_ok=True)
        self._waited("writing to", lambda: self._store.remove(f"{self._prefix}/{STOP}"))

    def begin(self, step: int) -> str:
        return self.checkpoints.begin(step)

    def add_part(self, part: Path, name: str, rank: int) -> None:
        self.checkpoints.add_part(part, name, rank)

    def commit_parts(self, name: str, step: int, *, num_parts: int) -> None:
        """What was reported up to `step`, and its best weights, are in the bucket before it."""
        self._copy.send()
        self.checkpoints.commit(name, num_parts=num_parts, check=self._check)

    def adopt(self, part: Path, name: str) -> None:
        self.checkpoints.adopt(part, name)

    def commit(self, source: Path, step: int) -> None:
        name = self.begin(step)
        self.add_part(source, name, 0)
        self.commit_parts(name, step, num_parts=1)
        self.checkpoints.adopt(source, name, whole=True)

    def _check(self) -> None:
        if self._lease is not None:
            self._lease.renew()

    def newest_good(self, say: Callable[[str], None]) -> Path | None:
        name = self.checkpoints.newest_good(say)
        return None if name is None else self.folder / name

    def here(self, folder: Path) -> Path:
        name = folder.name
        if folder.is_relative_to(self.folder) and folder.parent != self.folder:
            checkpoint, _, file = folder.relative_to(self.folder).as_posix().partition("/")
            if checkpoint.startswith("checkpoint-"):
                return self.checkpoints.fetch_file(checkpoint, file)
        if name.startswith("checkpoint-"):
            return self.checkpoints.here(name)
        self._copy.bring(below=f"{name}/")
        return self.folder / name

    def remove_old(self) -> None:
        self.checkpoints.remove_old()


class _Beside:
    """Does `act` now and then beside the length of a block, whatever it raises. `say` is told once of an error that is
    not transient and, with `reports_outages`, of one that is; and once that it is over."""

    def __init__(self, act: Callable[[], None], *, say: Callable[[str], None], what: str, reports_outages: bool = True):
        self._act, self._say, self._what, self._reports_outages = act, say, what, reports_outages
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._work, name="lmray-copy", daemon=True)

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _work(self) -> None:
        pause_s, reported = EVERY_S, set[str]()
        while not self._over.wait(pause_s):
            began = time.monotonic()
            try:
                self._act()
            except Exception as error:
                self._report(error, reported)
                pause_s = EVERY_S
            else:
                if reported:
                    self._say(f"{self._what}: done, no file is missing")
                reported.clear()
                pause_s = min(max(EVERY_S, (time.monotonic() - began) / SHARE), MAX_PAUSE_S)

    def _report(self, error: Exception, reported: set[str]) -> None:
        trouble = passing(error)
        kind = "outage" if trouble else type(error).__name__
        if kind in reported or (trouble and not self._reports_outages):
            return
        reported.add(kind)
        if trouble:
            self._say(f"{self._what} failed: {trouble}; the run goes on, its files wait")
        else:
            self._say(f"warning: {self._what} failed and is retried: {error}")


def _is_written(folder: Path) -> bool:
    """Whether a process of this machine works on the run in `folder`."""
    for name in (".lock", WRITER_LOCK):
        try:
            with only_writer(folder, lock_name=name):
                pass
        except CapacityError:
            return True
    return False
