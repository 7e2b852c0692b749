"""`lmray gc`: what fills a store and the caches, and the removal of what no job or endpoint needs any more."""

from __future__ import annotations

import heapq
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

from lmray.common.logs import get_logger
from lmray.launcher.gc import JobGarbage, choose_submissions, list_needed, plan_job_removal, remove_jobs
from lmray.launcher.removal.checkpoints import find_checkpoints, remove_checkpoints
from lmray.launcher.removal.leftovers import Leftovers, find_leftovers, remove_leftovers
from lmray.launcher.removal.reader import StoreReader, explain_read_errors
from lmray.launcher.removal.references import References
from lmray.store.artifacts.artifact import Artifact
from lmray.store.audit.log import record
from lmray.store.run_folder import RunFolder
from lmray.store.runs.layout import CHECKPOINT
from lmray.store.runs.listing import RUNS_FOLDER, is_running
from lmray.store.runs.written import RunFiles, warn_of_kept
from lmray.store.storage import snapshots
from lmray.store.storage.cache_gc import (
    HUB_MODELS,
    CacheEntry,
    CacheSurvey,
    choose_unused,
    remove_entries,
    survey_cache,
)
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import sha256_file
from lmray.store.storage.store import Store
from lmray.teams.gc import list_ids_in_use, list_watched_submissions

if TYPE_CHECKING:
    from lmray.on_ray.gc import ClusterCleaner

NUM_LARGEST = 3
GC = "lmray gc"
STORE_KINDS = {
    "runs": ("runs", "lmray runs remove NAME"),
    "artifacts": ("artifacts", "lmray artifacts remove NAME"),
    "objects": ("artifacts", "lmray artifacts remove NAME"),
    "jobs": ("job records and logs", GC),
    "job-files": ("job records and logs", GC),
    "job-inputs": ("uploaded inputs", GC),
    "urls": ("uploaded inputs", GC),
    snapshots.FOLDER: ("data snapshots", GC),
    "endpoints": ("teams' files", "DELETE /v1/files/ID"),
    "chat-replies": ("replies of chat servers", None),
    "audit": ("audit log", None),
}
"""A folder of the store -> the kind of its content, and what removes that."""
FINISHED_CHECKPOINTS = ("checkpoints of finished runs", GC)
OTHER = ("other", None)
logger = get_logger(__name__)


class GarbageCollection:
    """One garbage collection of everything that ended, or was last used, before the time `before`.

    The constructor plans the removal. Without `cluster`, other nodes' caches and Ray's submissions are left out.
    """

    def __init__(self, store: Store, cluster: ClusterCleaner | None, *, before: float):
        self._store = store
        self._cluster = cluster
        self._before = before

        # The cluster is asked first: a job that starts meanwhile then has a record, but is not among the submissions.
        ended_at = {} if cluster is None else cluster.list_submissions()
        self._caches = {"": survey_cache()} if cluster is None else cluster.survey_caches()
        self._sizes = _measure_store(store)

        self._reader = StoreReader(store)
        references = References(self._reader)
        self._versions = list(references.versions.values())
        self._leftovers = find_leftovers(store, references, self._sizes)
        needed_jobs = references.list_needed_jobs()
        team_ids = list_ids_in_use(store, self._sizes)
        active_ids = {id for id, ended in ended_at.items() if ended is None}  # also if a record could not be written
        in_use = needed_jobs | team_ids | active_ids
        with explain_read_errors(store):
            self._jobs = plan_job_removal(
                store,
                self._sizes,
                before=before,
                in_use=in_use,
                stored=references.jobs,
                needed_uploads=references.list_needed_uploads(),
            )
        needed_ids = {job.id for job in self._jobs.kept} | list_watched_submissions(ended_at, self._sizes, team_ids)
        self._submissions = choose_submissions(ended_at, before=before, needed=needed_ids)
        self._snapshots = self._choose_snapshots(references)
        self._checkpoints = find_checkpoints(store, references, self._sizes, before=before)

        needed = team_ids | {job.name for job in list_needed(self._jobs.kept)}
        needed |= {ref.partition("@")[2] for ref in references.served}
        self._entries = {node: self._choose_entries(cache, needed, references) for node, cache in self._caches.items()}

    def describe(self) -> dict[str, Any]:
        """What the store and the caches hold, and the `garbage` in them, as JSON types."""
        entries = [entry for chosen in self._entries.values() for entry in chosen]
        return {
            "before": self._before,
            "store": {"location": self._store.location, "kinds": _describe_store(self._versions, self._sizes)},
            "caches": [_describe_cache(cache) for cache in self._caches.values()],
            "has_cluster": self._cluster is not None,
            "garbage": _describe_garbage(
                self._jobs, self._submissions, entries, self._snapshots, self._checkpoints, self._leftovers
            ),
        }

    def remove(self) -> dict[str, dict[str, int]]:
        """Removes the garbage that has not come into use since the plan, and describes what was removed."""
        leftovers = remove_leftovers(self._reader, self._leftovers)
        references = References(self._reader)
        needed_jobs = references.list_needed_jobs()
        unused = {key: size for key, size in self._choose_snapshots(references).items() if key in self._snapshots}
        if unused:
            self._store.remove(*unused)

        checkpoints = remove_checkpoints(self._store, references, self._checkpoints, before=self._before)
        jobs = remove_jobs(self._store, self._jobs, in_use=needed_jobs, needed_uploads=references.list_needed_uploads())
        if self._cluster is None:
            submissions = []
            entries = remove_entries(self._entries[""])
        else:
            # Records go first: without its submission, the record of a job that Ray has stopped may look resumable.
            spared = {job.id for job in self._jobs.records} - {job.id for job in jobs.records}
            ids = [id for id in self._submissions if id not in spared]
            submissions = self._cluster.remove_submissions(ids, before=self._before)
            entries = self._cluster.remove_cache_entries(self._entries)

        removed = _describe_garbage(jobs, submissions, entries, unused, checkpoints, leftovers)
        if jobs.files or jobs.inputs or submissions or unused or checkpoints:
            record(self._store, "store.gc", self._store.location, removed=removed)
        return removed

    def _choose_snapshots(self, references: References) -> dict[str, int]:
        """The size of each file of the unused snapshots, by its key."""
        if not any(map(snapshots.find_snapshots, self._sizes)):  # which spares reading every run
            return {}
        needed = references.list_needed_snapshots()
        stamps = self._reader.list(snapshots.FOLDER)
        keys = snapshots.choose_unused(stamps, before=self._before, needed=needed)
        return {key: int(stamps[key][-1]) for key in keys}

    def _choose_entries(self, cache: CacheSurvey, needed: set[str], references: References) -> list[CacheEntry]:
        mirror = None if isinstance(self._store, FileStore) else self._store.root.name
        chosen = []
        for entry in choose_unused(cache.entries, before=self._before, mirror=mirror, needed=needed):
            path = PurePosixPath(entry.name)
            if not (path.match(f"buckets/*/{RUNS_FOLDER}/*") and self._is_mirror_needed(path.name, references)):
                chosen.append(entry)
        return chosen

    def _is_mirror_needed(self, run: str, references: References) -> bool:
        # Only the driver's node has a run's lock, and not every run is named after a job: ask the bucket.
        if is_running(self._store, run):
            return True

        # A result names the folders of the mirror, so that is where its user edits a sheet,
        folder = f"{RUNS_FOLDER}/{run}"
        mirrored = RunFiles(FileStore(self._store.root), folder, is_mirror=True).kept
        if unsaved := [path for path in mirrored if not self._is_in_bucket(f"{folder}/{path}")]:
            warn_of_kept(str(self._store.root / folder), unsaved)
            return True

        # and where an adapter may have its base.
        return bool(references.list_for_folder(folder, self._store.list(folder)))

    def _is_in_bucket(self, key: str) -> bool:
        path = self._store.root / key
        return not path.is_file() or self._store.digest(key) == sha256_file(path)


def _measure_store(store: Store) -> dict[str, int]:
    """Returns the size of every key.

    An unreadable folder is left out with a warning, since the store may lie in a folder that others use too. The
    folders of jobs and endpoints must be readable, because they decide what is removed.
    """
    if not isinstance(store, FileStore):
        return store.sizes("")

    with explain_read_errors(store):
        entries = store.scan("")
        sizes = {name: int(stamp[-1]) for name, stamp in entries.stamps.items() if not name.startswith(".")}
        for folder in entries.folders:
            if folder not in STORE_KINDS and (store.root / folder).is_symlink():
                continue
            try:
                sizes |= store.sizes(folder)
            except PermissionError as error:
                if folder in ("jobs", "job-files", "job-inputs", "endpoints"):
                    raise
                logger.warning("the sizes leave out %s/%s: %s", store.location, folder, error)
    return sizes


def _describe_garbage(
    jobs: JobGarbage,
    submissions: Sequence[str],
    entries: Sequence[CacheEntry],
    snapshot_files: Mapping[str, int],
    checkpoints: Mapping[str, int],
    leftovers: Leftovers,
) -> dict[str, dict[str, int]]:
    garbage = {
        "jobs": {"count": len(jobs.records), "bytes": sum(jobs.files.values())},
        "inputs": {"count": len(jobs.inputs), "bytes": sum(jobs.inputs.values())},
        "submissions": {"count": len(submissions)},
        "cache_entries": {"count": len(entries), "bytes": sum(entry.num_bytes for entry in entries)},
    }
    if snapshot_files:
        folders = {PurePosixPath(key).parent for key in snapshot_files}
        garbage["snapshots"] = {"count": len(folders), "bytes": sum(snapshot_files.values())}
    if checkpoints:
        garbage["checkpoints"] = {"count": len(checkpoints), "bytes": sum(checkpoints.values())}
    if sizes := leftovers.list_sizes():
        garbage["leftovers"] = {"count": len(sizes), "bytes": sum(sizes)}
    return garbage


def _describe_store(versions: Iterable[Artifact], sizes: Mapping[str, int]) -> list[dict[str, Any]]:
    totals = Counter[tuple[str, str | None]]()
    items = defaultdict[tuple[str, str | None], Counter[str]](Counter)
    for key, size in sizes.items():
        parts = key.split("/")
        kind = STORE_KINDS.get(parts[0], OTHER)
        if parts[0] == "endpoints" and parts[2:3] != ["teams"]:  # an endpoint's own state
            kind = OTHER
        is_checkpoint = parts[0] == RUNS_FOLDER and len(parts) > 3 and re.fullmatch(CHECKPOINT, parts[2])
        if is_checkpoint and f"{RUNS_FOLDER}/{parts[1]}/{RunFolder.RESULT}" in sizes:
            kind = FINISHED_CHECKPOINTS
        totals[kind] += size
        if kind == OTHER:
            items[kind][parts[0]] += size
        elif parts[0] in (RUNS_FOLDER, "job-files") and len(parts) > 2:
            items[kind][parts[1]] += size
        elif parts[0] == "endpoints" and len(parts) > 4:
            items[kind][f"{parts[1]}/{parts[3]}"] += size

    items[STORE_KINDS["artifacts"]] = _measure_artifacts(versions)
    return [_describe_kind(*kind, total, items[kind]) for kind, total in totals.most_common()]


def _measure_artifacts(versions: Iterable[Artifact]) -> Counter[str]:
    """The bytes of each artifact. A file that several of its versions have counts once."""
    files = defaultdict[str, dict[str, int]](dict)
    for version in versions:
        files[version.name] |= {file["sha256"]: file["bytes"] for file in version.files.values()}
    return Counter({name: sum(own.values()) for name, own in files.items()})


def _describe_cache(cache: CacheSurvey) -> dict[str, Any]:
    sizes = defaultdict[str, dict[str, int]](dict)
    for entry in (*cache.entries, *cache.hub_models):
        sizes[entry.kind][entry.name] = entry.num_bytes

    kinds = []
    for kind, items in sizes.items():
        command = "hf cache rm model/NAME" if kind == HUB_MODELS else GC
        kinds.append(_describe_kind(kind, command, sum(items.values()), items))
    return {"host": cache.host, "location": cache.root, "kinds": sorted(kinds, key=lambda kind: -kind["bytes"])}


def _describe_kind(kind: str, command: str | None, num_bytes: int, items: Mapping[str, int]) -> dict[str, Any]:
    largest = heapq.nlargest(NUM_LARGEST, items, key=items.__getitem__)
    described = [{"name": name, "bytes": items[name]} for name in largest]
    return {"kind": kind, "bytes": num_bytes, "largest": described, "command": command}
