"""Markers: small files beside a submission's log, by which a job tells the other jobs what its metadata cannot, since
that never changes. Their names begin alike, so that one listing shows all markers of a node. Imports no Ray.
"""

from __future__ import annotations

import json
import os
import re
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.on_ray.dashboard.worker_logs import WORKERS_FILE, WORKERS_VARIABLE
from lmray.store.storage.files import write_atomic

STARTED_FILE = "job-started-{}"
"""Marks a submission that has left the queue, by its id."""
PREEMPTED_FILE = STARTED_FILE + ".preempted"
"""Marks a submission that has been preempted, and waits at the front of its priority."""
_WORKERS = "workers"
_PASSED = "passed"
_SUFFIX = re.compile(rf"\.(preempted|{_WORKERS}-\d+|{_PASSED}-[0-9a-f]+)$")
logger = get_logger(__name__)


@dataclass(frozen=True)
class JobMarkers:
    """Writes the markers of the submission `id`. Without Ray's log `folder`, nothing is written."""

    id: str
    folder: Path | None

    def set(self, pattern: str, is_set: bool) -> None:
        """Creates or removes the marker that `pattern` names."""
        self._replace([pattern.format(self.id)], pattern.format(self.id) if is_set else None)

    def set_workers(self, num_workers: int | None) -> None:
        """Says that the job needs only `num_workers` of the workers that it has requested; None for all again."""
        name = None if num_workers is None else f"{STARTED_FILE.format(self.id)}.{_WORKERS}-{num_workers}"
        self._replace(self._list_own(_WORKERS), name)

    def set_passed(self, ids: Collection[str]) -> None:
        """Says which waiting jobs this job has passed. Each list gets a new name, so that readers can cache it."""
        name = f"{STARTED_FILE.format(self.id)}.{_PASSED}-{secrets.token_hex(4)}" if ids else None
        self._replace(self._list_own(_PASSED), name, json.dumps(sorted(ids)))

    def has(self, pattern: str) -> bool:
        return self.folder is not None and (self.folder / pattern.format(self.id)).exists()

    def count_workers(self) -> int | None:
        return MarkerListing(self._list_own(_WORKERS)).count_workers(self.id)

    def has_passed(self) -> bool:
        return bool(self._list_own(_PASSED))

    def clear(self) -> None:
        """Removes all markers of the submission. Every poll lists the markers, so none should outlive its job."""
        if self.folder is not None:
            self._replace(list_markers(self.folder, [self.id]), None)

    def _list_own(self, topic: str) -> list[str]:
        if self.folder is None or not self.folder.is_dir():
            return []
        prefix = f"{STARTED_FILE.format(self.id)}.{topic}-"
        return [name for name in os.listdir(self.folder) if name.startswith(prefix)]

    def _replace(self, old_names: Iterable[str], name: str | None, content: str = "") -> None:
        if self.folder is None or "/" in self.id:  # a user may choose any id
            return
        try:
            if name is not None:
                write_atomic(self.folder / name, content)
            for old_name in set(old_names) - {name}:
                (self.folder / old_name).unlink(missing_ok=True)
        except OSError as error:  # Ray still gives no resource to two jobs
            logger.warning(f"the other jobs in the queue cannot be told what this one holds: {error}")


def list_markers(folder: Path, ids: Iterable[str]) -> list[str]:
    """The names of all markers of the submissions `ids`. Ray's log `folder` can be large, and is listed once."""
    stems = {STARTED_FILE.format(id) for id in ids}
    names = os.listdir(folder) if folder.is_dir() else []
    return [name for name in names if name in stems or _SUFFIX.sub("", name) in stems]


def find_driver_markers() -> JobMarkers:
    """The markers of the submission that this driver belongs to. They do nothing if the job was not submitted."""
    path = Path(os.environ.get(WORKERS_VARIABLE, ""))
    prefix, _, suffix = WORKERS_FILE.partition("{}")
    if not path.name.startswith(prefix):
        return JobMarkers("", None)
    return JobMarkers(path.name.removeprefix(prefix).removesuffix(suffix), path.parent)


class MarkerListing:
    """The markers that a listing of the nodes' log folders has found."""

    def __init__(self, names: Iterable[str]):
        self._names = set(names)
        self._values = defaultdict[str, list[str]](list)
        for name in sorted(self._names):
            topic, _, value = name.rpartition("-")
            self._values[topic].append(value)

    def has(self, pattern: str, id: str) -> bool:
        return pattern.format(id) in self._names

    def count_workers(self, id: str) -> int | None:
        """The last argument of the job's `set_workers`; the larger number while one marker replaces another."""
        values = self._values.get(f"{STARTED_FILE.format(id)}.{_WORKERS}", ())
        return max((int(value) for value in values if value.isdecimal()), default=None)

    def find_passed_file(self, id: str) -> str | None:
        """The name of the file that lists, as JSON, the jobs that the job has passed."""
        topic = f"{STARTED_FILE.format(id)}.{_PASSED}"
        values = self._values.get(topic)
        return f"{topic}-{values[0]}" if values else None
