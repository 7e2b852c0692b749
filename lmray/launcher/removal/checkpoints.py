"""Finds and removes the checkpoints of finished trainings, which have saved their model and will not resume.

The checkpoints of a sweep's trials and of a federation's sites stay, since more trials or rounds continue from them.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping

from lmray.common.logs import get_logger
from lmray.errors import CapacityError
from lmray.launcher.removal.reader import explain_read_errors
from lmray.launcher.removal.references import References
from lmray.launcher.removal.run_files import lock_run
from lmray.store.run_folder import RunFolder
from lmray.store.runs.layout import CHECKPOINT, REMOVAL_MARK
from lmray.store.runs.listing import RUNS_FOLDER, is_running
from lmray.store.runs.written import RunFiles, list_copies, warn_of_kept
from lmray.store.storage.store import Store

_IN_CHECKPOINT = re.compile(rf"{RUNS_FOLDER}/(?P<run>[^/.][^/]*)/(?P<checkpoint>{CHECKPOINT})/")
_SAVED_WEIGHTS = re.compile(rf"{RUNS_FOLDER}/(?P<run>[^/]+)/(adapter|model)/[^/]+\.safetensors")
logger = get_logger(__name__)


def find_checkpoints(store: Store, references: References, keys: Collection[str], *, before: float) -> dict[str, int]:
    """Returns the size in bytes of each checkpoint that may go, by its folder `runs/NAME/checkpoint-STEP`.

    Args:
        keys: All keys of the store.
        before: Only runs that finished before this time are chosen, in seconds since the epoch.
    """
    saved = {match["run"] for match in map(_SAVED_WEIGHTS.fullmatch, keys) if match}
    checkpoints = defaultdict[str, set[str]](set)
    for match in filter(None, map(_IN_CHECKPOINT.match, keys)):
        if match["run"] in saved:  # else a checkpoint may be the only copy of the weights
            checkpoints[match["run"]].add(match["checkpoint"])

    sizes = {}
    for run, names in checkpoints.items():
        if not _has_finished(store, run, before) or is_running(store, run):
            continue
        for name in sorted(names):
            folder = f"{RUNS_FOLDER}/{run}/{name}"
            with explain_read_errors(store):
                files = RunFiles(store, f"{RUNS_FOLDER}/{run}", name)
            if (own := files.list_own()) and not references.list_for_folder(folder, files.stamps):
                sizes[folder] = sum(int(files.stamps[path][-1]) for path in own)
    return sizes


def remove_checkpoints(
    store: Store, references: References, planned: Mapping[str, int], *, before: float
) -> dict[str, int]:
    """Removes the `planned` checkpoints that have not come into use since, and returns those with their sizes."""
    removed = {}
    for folder, size in planned.items():
        _, run, name = folder.split("/")
        if not _has_finished(store, run, before):  # a lock would recreate the folder of a run that was removed
            continue
        try:
            with lock_run(store, run):
                if _has_finished(store, run, before) and not references.list_for_folder(folder, store.list(folder)):
                    _remove_files(store, f"{RUNS_FOLDER}/{run}", name)
                    removed[folder] = size
        except (CapacityError, PermissionError) as error:  # the run is in use, or is a colleague's
            logger.warning(f"{folder} is not removed: {error}")
    return removed


def _remove_files(store: Store, run_folder: str, checkpoint: str) -> None:
    """File by file, so that the next collection finds what a kill has left. No run would clear a hidden folder."""
    kept = set[str]()
    for files in list_copies(store, run_folder, checkpoint):
        files.remove()
        kept.update(files.kept)
    if kept:
        warn_of_kept(f"{store.location}/{run_folder}", sorted(kept))


def _has_finished(store: Store, run: str, before: float) -> bool:
    stamp = store.stamp(f"{RUNS_FOLDER}/{run}/{RunFolder.RESULT}")
    if stamp is None or int(stamp[0]) / 1e9 >= before:
        return False
    return store.stamp(f"{RUNS_FOLDER}/{run}/{REMOVAL_MARK}") is None
