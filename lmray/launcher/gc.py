"""Chooses the job records, job files and Ray submissions that `lmray gc` removes, and removes the stored files."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from lmray.job_kinds import is_endpoint
from lmray.launcher import job_files, records
from lmray.launcher.records import get_record_key, get_record_name, read_records
from lmray.launcher.resumption import SUBMITTED_ID, ResumeKey, find_successor, get_work
from lmray.launcher.state import JobRecord
from lmray.store.artifacts.version_recipe import RECIPE_PATTERN
from lmray.store.run_folder import RunFolder
from lmray.store.runs.listing import RUNS_FOLDER
from lmray.store.storage.files import TEMPORARY_NAME
from lmray.store.storage.store import Store, read_all
from lmray.store.storage.urls import list_unused_urls

KEYS_PER_REMOVAL = 500
_DIGEST = re.compile(r"[0-9a-f]{64}")
_INPUT_KEY = re.compile(rf"{job_files.INPUTS_FOLDER}/[0-9a-f]{{2}}/[0-9a-f]{{64}}")
_JOB_FOLDER = re.compile(rf"{job_files.FOLDER}/\d{{8}}T\d{{12}}-[^/]*")
_TEAM_JOBS = ("teams/*/fine-tuning/*.json", "teams/*/validations/*.json", "teams/*/batches/*.json")
_JOB_NAMES = (job_files.JOB_FILE, RunFolder.JOB, "best.yaml", RECIPE_PATTERN, *_TEAM_JOBS)
"""The patterns of the files that hold a stored job."""
_JOB_FILES = (job_files.JOB_FILE, job_files.MANIFEST_FILE, job_files.LOG_FILE)


@dataclass(frozen=True)
class JobGarbage:
    """The job records and files to remove from a store, and the records to keep."""

    records: Sequence[JobRecord]
    """The records to remove, oldest first."""
    files: Mapping[str, int]
    """The size in bytes, by key, of the records to remove, of their files, and of old files whose record is gone."""
    inputs: Mapping[str, int]
    """The size in bytes, by key, of the old uploaded inputs and URLs that no remaining job refers to."""
    kept: Sequence[JobRecord]


def list_needed(stored: Sequence[JobRecord]) -> list[JobRecord]:
    """Returns the jobs that run or wait, and the lost jobs that are yet to be resumed.

    `stored` must hold all records of the store.
    """
    by_name = defaultdict[str, list[JobRecord]](list)
    for record in stored:
        by_name[record.name].append(record)
    return [record for record in stored if not record.has_ended or _awaits_resumption(record, by_name[record.name])]


def _awaits_resumption(record: JobRecord, namesakes: Sequence[JobRecord]) -> bool:
    if record.state != "lost" or not record.has_job_file:
        return False

    # A step is resumed with its pipeline, and a team's job is resumed from the team's own record.
    if record.origin == "pipeline" or (record.origin == "managed" and not is_endpoint(record.kind)):
        return False

    successor = find_successor(record, namesakes)
    if successor is None:
        return True

    # A new job of the same name has not taken over the lost job's work if the new job has only failed.
    return not successor.resumes and find_successor(record, namesakes, skip_failed=True) is None


def choose_records(stored: Sequence[JobRecord], *, before: float, in_use: Collection[str]) -> list[JobRecord]:
    """Returns the records that may be removed, because their jobs ended long ago and are not needed.

    Args:
        stored: All records of the store, oldest first.
        before: Only jobs that ended before this time are chosen, in seconds since the epoch.
        in_use: Further jobs to keep, each given by its id, its name or its `TIME-ID`.
    """
    needed = list_needed(stored)
    spared = {*in_use, *map(get_record_name, needed)}
    # A job that resumes another job may not have saved its own files yet.
    spared |= {record.resumes for record in needed}

    chosen = []
    kept_work = set[ResumeKey]()
    for record in stored:
        is_old = max(record.updated_at, record.resumed_at) < before
        is_spared = get_record_name(record) in spared or record.id in in_use or record.name in in_use

        # Delete oldest first. Without its successor's record, a lost job would be resumed twice.
        work = get_work(record.kind, record.name)
        if is_old and not is_spared and work not in kept_work:
            chosen.append(record)
        elif record.name and not (is_old and record.state == "succeeded"):
            kept_work.add(work)

    # An endpoint may have outlived its lost copy. Without the endpoint's record, that copy would be resumed.
    chosen_names = set(map(get_record_name, chosen))
    kept = [record for record in stored if get_record_name(record) not in chosen_names]
    originals = {record.resumes for record in kept if is_endpoint(record.kind) and record.state == "lost"}
    if originals.isdisjoint(chosen_names):
        return chosen
    return choose_records(stored, before=before, in_use={*in_use, *originals})


def plan_job_removal(
    store: Store,
    sizes: Mapping[str, int],
    *,
    before: float,
    in_use: Collection[str],
    stored: Sequence[JobRecord] | None = None,
    needed_uploads: Collection[str] = (),
) -> JobGarbage:
    """Chooses the job records, job files and uploaded inputs to remove. Removes nothing yet.

    Args:
        store: The store that holds the jobs.
        sizes: The size in bytes of every key of the store.
        before: Only jobs and files older than this time are chosen, in seconds since the epoch.
        in_use: Further jobs to keep, each given by its id, its name or its `TIME-ID`.
        stored: All records of the store, if the caller has read them already.
        needed_uploads: The SHA-256 of further uploaded inputs to keep.
    """
    record_keys = sorted(key for key in sizes if key.startswith(f"{records.FOLDER}/"))
    if stored is None:
        stored = read_records(store, record_keys)
    chosen = choose_records(stored, before=before, in_use=in_use)
    chosen_names = set(map(get_record_name, chosen))
    files = {key: sizes[key] for key in map(get_record_key, chosen) if key in sizes}

    folders = defaultdict[str, list[str]](list)
    for key in sizes:
        folder, _, file = key.rpartition("/")
        if _JOB_FOLDER.fullmatch(folder) and file in _JOB_FILES:
            folders[key.split("/")[1]].append(key)
    recorded = {PurePosixPath(key).stem for key in record_keys}
    for name, keys in folders.items():
        if name in chosen_names or (name not in recorded and all(_is_older(store, key, before) for key in keys)):
            files |= {key: sizes[key] for key in keys}

    inputs = [key for key in sizes if _is_unneeded_upload(key, needed_uploads)]
    remaining = [key for key in sizes if key not in files]
    unreferenced = [*_drop_referenced(store, inputs, remaining), *list_unused_urls(store, remaining, _JOB_NAMES)]
    return JobGarbage(
        records=chosen,
        files=files,
        inputs={key: sizes[key] for key in unreferenced if _is_older(store, key, before)},
        kept=[record for record in stored if get_record_name(record) not in chosen_names],
    )


def remove_jobs(
    store: Store, garbage: JobGarbage, *, in_use: Collection[str] = (), needed_uploads: Collection[str] = ()
) -> JobGarbage:
    """Removes the planned records and files, except for the jobs and inputs that have come into use since the plan.

    If the process is killed midway, it leaves files without a record. The next `lmray gc` removes those files.

    Args:
        store: The store that holds the jobs.
        garbage: The plan from `plan_job_removal`.
        in_use: The `TIME-ID` of each job that is needed now.
        needed_uploads: The SHA-256 of each uploaded input that a version needs now.

    Returns:
        The part of `garbage` that was removed.
    """
    current = read_records(store, [get_record_key(record) for record in garbage.records])
    planned = {get_record_name(record): record for record in garbage.records}
    needed_names = {record.name for record in current if record != planned[get_record_name(record)]}
    needed_names |= {record.name for name, record in planned.items() if name in in_use}
    removed = [record for record in garbage.records if record.name not in needed_names]
    spared = {name for name, record in planned.items() if record.name in needed_names}
    files = {key: size for key, size in garbage.files.items() if _get_owner(key) not in spared}

    # A job's folder is removed as a whole, unless it has a file that lmray did not write.
    others = store.list_stamps(job_files.FOLDER).keys() - files.keys()
    foreign = {_get_owner(key) for key in others if not TEMPORARY_NAME.fullmatch(key.rpartition("/")[2])}
    own_files = [key for key in files if key.startswith(f"{job_files.FOLDER}/")]

    # Remove the records of lost jobs first, oldest first. A bucket removes a batch in any order, and without its
    # successor's record, a lost job would be resumed twice.
    for record in removed:
        if record.state == "lost":
            store.remove(get_record_key(record))
    _remove_keys(store, [get_record_key(record) for record in removed])
    _remove_keys(store, [key for key in own_files if _get_owner(key) in foreign])
    for name in sorted(set(map(_get_owner, own_files)) - foreign):
        store.remove(f"{job_files.FOLDER}/{name}/")

    # Read the manifests again: a job that has begun meanwhile relies on the inputs that it found in the store.
    uploads = [key for key in garbage.inputs if _is_unneeded_upload(key, needed_uploads)]
    inputs = _drop_referenced(store, uploads, store.list(job_files.FOLDER))
    if urls := [key for key in garbage.inputs if not _INPUT_KEY.fullmatch(key)]:
        folders = (job_files.FOLDER, RUNS_FOLDER, "artifacts", "endpoints")
        holders = [key for folder in folders for key in store.list(folder)]
        inputs += list_unused_urls(store, [*urls, *holders], _JOB_NAMES)
    _remove_keys(store, inputs)
    return JobGarbage(removed, files, {key: garbage.inputs[key] for key in inputs}, garbage.kept)


def choose_submissions(ended_at: Mapping[str, float | None], *, before: float, needed: Collection[str]) -> list[str]:
    """Returns the ids of the Ray submissions that may be deleted.

    Args:
        ended_at: The end time of every submission of the cluster, by id; None if the submission has not ended.
        before: Only submissions that ended before this time are chosen.
        needed: The ids to keep, including the ids of all remaining job records.
    """
    old = {id for id, ended in ended_at.items() if ended is not None and ended < before and id not in needed}

    # A job's next submission is numbered after its highest number on the cluster. Keep the submission with that number,
    # or the next submission could get the id of a remaining job.
    kept_stems = {_split_id(id)[0] for id in (*needed, *(ended_at.keys() - old))}
    highest = {_split_id(id)[0]: id for id in sorted(ended_at, key=_split_id)}
    return sorted(old - {id for stem, id in highest.items() if stem in kept_stems})


def _split_id(id: str) -> tuple[str, int]:
    match = SUBMITTED_ID.fullmatch(id)
    if match is None:
        return id, 1
    return match["stem"], int(match["number"] or 1)


def _get_owner(key: str) -> str:
    """Returns the `TIME-ID` of the job that owns `key`, which is the key of a job record or of a job's file."""
    folder, name = key.split("/")[:2]
    return name.removesuffix(".json") if folder == records.FOLDER else name


def _is_unneeded_upload(key: str, needed: Collection[str]) -> bool:
    return _INPUT_KEY.fullmatch(key) is not None and key.rpartition("/")[2] not in needed


def _drop_referenced(store: Store, inputs: Collection[str], keys: Iterable[str]) -> list[str]:
    """Returns the `inputs` that no manifest among `keys` names.

    A damaged manifest still protects the inputs whose digests can be read in it.
    """
    if not inputs:
        return []
    manifests = [key for key in keys if key.startswith(job_files.FOLDER) and key.endswith(job_files.MANIFEST_FILE)]
    digests = set[str]()
    for content in read_all(store, manifests).values():
        digests.update(_DIGEST.findall(content.decode(errors="replace")))
    return [key for key in inputs if key.rpartition("/")[2] not in digests]


def _is_older(store: Store, key: str, before: float) -> bool:
    stamp = store.stamp(key)
    return stamp is not None and int(stamp[0]) / 1e9 < before


def _remove_keys(store: Store, keys: Sequence[str]) -> None:
    for start in range(0, len(keys), KEYS_PER_REMOVAL):
        store.remove(*keys[start : start + KEYS_PER_REMOVAL])
