"""How long a run needs to save a checkpoint, which decides how long a stop or a preemption waits for the run.

`commits.json` in the run folder has the durations of the last commits, those of earlier attempts included.
"""

from __future__ import annotations

import json
import math
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median_high

from lmray.errors import ArtifactError
from lmray.store.metrics.events import read_attempts
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import make_temporary_path
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_list

COMMITS = "commits.json"
NUM_KEPT = 3
"""The median of three commits ignores one commit that had to outlast an outage of the store."""
ASSUMED_BYTES_PER_S = 200e6
"""The rate of a save until a commit has been measured. It is that of a single writer to a bucket or a network disk."""
_READ_ERRORS = (OSError, ValueError, TypeError, LookupError, ArtifactError)


@dataclass(frozen=True)
class _Commit:
    """The field names are keys in `commits.json`."""

    seconds: float
    world_size: int


def record_commit(folder: Path, seconds: float, *, world_size: int) -> None:
    """Notes that a checkpoint took `seconds` from its snapshot to its commit. An error of the store is ignored."""
    commits = [*_read_commits(folder), _Commit(round(seconds, 3), world_size)]
    text = json.dumps(with_format({"commits": [asdict(commit) for commit in commits[-NUM_KEPT:]]}))
    temporary = make_temporary_path(folder / COMMITS)
    with suppress(OSError):  # without fsync, since a small run may commit after every step
        temporary.write_text(text, encoding="utf-8")
        temporary.replace(folder / COMMITS)


def estimate_save_cost_s(folder: Path) -> float:
    """The whole seconds that the run in `folder` needs for one checkpoint: as measured, or else by the planned size.
    The result is 0 for a run that has no plan yet, since that run has nothing to save."""
    commits = _read_commits(folder)
    if not commits:
        return math.ceil(_read_planned_bytes(folder) / ASSUMED_BYTES_PER_S)

    # Workers write their shards in parallel, so a run that has shrunk may save more slowly than it did.
    world_size = commits[-1].world_size
    with suppress(*_READ_ERRORS):
        world_size = read_attempts(folder)[-1].world_size
    return math.ceil(median_high(commit.seconds * max(1.0, commit.world_size / world_size) for commit in commits))


def _read_commits(folder: Path) -> list[_Commit]:
    path = folder / COMMITS
    try:
        rows = upgrade_list(json.loads(path.read_bytes()), "commits", str(path))
        return [_Commit(float(row["seconds"]), int(row["world_size"])) for row in rows]
    except _READ_ERRORS:
        return []


def _read_planned_bytes(folder: Path) -> int:
    """A checkpoint's size, with the weights that a save also writes if its step is the best so far."""
    try:
        sizes = json.loads((folder / RunFolder.PLAN).read_bytes())["model"]["disk_bytes"]
        return sizes["checkpoint"] + sizes["best"]
    except _READ_ERRORS:
        return 0
