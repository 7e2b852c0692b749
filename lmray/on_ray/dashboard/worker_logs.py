"""The logs of a submitted job's workers, for `lmray jobs logs --workers`. Imports no Ray.

Ray keeps a worker's output on the worker's node. The job's drivers list their workers in a file beside the submission's
log, and the dashboard serves both that list and the workers' logs.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from urllib.parse import urlencode

from lmray.on_ray.dashboard.cluster_state import Fetch

WORKERS_FILE = "job-workers-{}.jsonl"
"""The list of a submission's workers, by its id. Each line is a `WorkerPlace`."""
WORKERS_VARIABLE = "LMRAY_WORKERS_FILE"
"""The path of that file. The supervisor sets it for all drivers of the job, which run on the supervisor's node."""
_RAY_MARKERS = (":job_id:", ":actor_name:", ":task_name:", ":task_attempt_")


@dataclass(frozen=True)
class WorkerPlace:
    """Where a worker's log is."""

    name: str
    """Such as `rank 0` or `trial 003`."""
    worker_id: str
    node_id: str
    address: str


def record_worker(place: WorkerPlace, variables: Mapping[str, str]) -> None:
    """Adds a worker to the list that the environment `variables` name. A job that was not submitted has no list."""
    path = variables.get(WORKERS_VARIABLE)
    if path:
        # A full disk must not end the job. One short write keeps the lines of several drivers apart.
        with suppress(OSError), open(path, "a", encoding="utf-8") as file:
            file.write(json.dumps(asdict(place)) + "\n")


def fetch_workers(submission_id: str, node_id: str, fetch: Fetch) -> list[WorkerPlace] | None:
    """The processes that have worked for a submission, oldest first. A process that had several roles has all their
    names. Returns None if the list cannot be read from the submission's node, `node_id`."""
    text = _fetch_file(node_id, WORKERS_FILE.format(submission_id), fetch)
    if text is None:
        return None

    places: dict[str, WorkerPlace] = {}
    names: dict[str, dict[str, None]] = {}
    for line in text.splitlines():
        with suppress(ValueError):  # a driver is writing the line
            place = WorkerPlace(**json.loads(line))
            places[place.worker_id] = place
            names.setdefault(place.worker_id, {})[place.name] = None
    return [replace(place, name=", ".join(names[id])) for id, place in places.items()]


def fetch_worker_log(place: WorkerPlace, fetch: Fetch) -> Iterator[str]:
    """Yields a worker's stdout and then its stderr, with a note in place of a file that cannot be read."""
    query = urlencode({"node_id": place.node_id, "glob": f"worker-{place.worker_id}*"})
    listing = fetch(f"/api/v0/logs?{query}")
    groups = listing["data"]["result"].values() if listing else ()
    filenames = [filename for group in groups for filename in group]
    if not filenames:
        yield "(cannot be read: its node may be gone)\n"

    for filename in sorted(filenames, key=_order_files):
        text = _fetch_file(place.node_id, filename, fetch)
        if text is None:
            yield f"({filename} cannot be read)\n"
        else:
            yield "".join(f"{line}\n" for line in text.splitlines() if not line.startswith(_RAY_MARKERS))


def _order_files(filename: str) -> tuple[bool, int]:
    """Ray rotates a long log: `NAME.err.2` is older than `NAME.err.1`, which is older than `NAME.err`."""
    suffix = filename.rpartition(".")[2]
    age = int(suffix) if suffix.isdecimal() else 0
    return ".err" in filename, -age


def _fetch_file(node_id: str, filename: str, fetch: Fetch) -> str | None:
    query = urlencode({"node_id": node_id, "filename": filename, "lines": -1})
    text = fetch(f"/api/v0/logs/file?{query}")
    return text if isinstance(text, str) else None
