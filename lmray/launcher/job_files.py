"""What the store keeps beside a job's record, below `job-files/TIME-ID/`, so that the job outlives its cluster.

`job.yaml` is the resolved job, and `log.txt` its log. `files.json` names the plug-ins and the uploaded inputs by their
SHA-256; the content of each is stored once for all jobs, below `job-inputs/`.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.errors import ArtifactError
from lmray.launcher.records import get_record_name
from lmray.launcher.state import JobFiles, JobRecord
from lmray.store.storage.files import sha256_file, to_json, write_atomic
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.job_records import upgrade_job_manifest

if TYPE_CHECKING:
    from lmray.store.storage.store import Store

FOLDER = "job-files"
INPUTS_FOLDER = "job-inputs"
JOB_FILE = "job.yaml"
MANIFEST_FILE = "files.json"
LOG_FILE = "log.txt"
MAX_CONCURRENT_COPIES = 8


def get_files_prefix(record: JobRecord) -> str:
    """The folder of the job's files in its store, without a trailing slash."""
    return f"{FOLDER}/{get_record_name(record)}"


def read_log(store: Store, record: JobRecord) -> str | None:
    """Returns the job's stored log, or None if there is no log. A running job's log lags by some seconds."""
    content = store.get(f"{get_files_prefix(record)}/{LOG_FILE}")
    if content is None:
        return None
    return content.decode(errors="replace")


def save_log(store: Store, record: JobRecord, text: str) -> None:
    store.put(f"{get_files_prefix(record)}/{LOG_FILE}", text.encode(errors="replace"))


def save_job_files(store: Store, record: JobRecord, job_files: JobFiles) -> None:
    from lmray.store.storage.urls import store_urls  # a job's supervisor starts without pydantic

    prefix = get_files_prefix(record)
    digests = {place: _hash(content) for place, content in job_files.files.items()}
    manifest = {"files": digests, "folder": job_files.folder, "runtime_env": job_files.runtime_env}

    # The manifest comes first, so that `lmray gc` never meets content that nothing refers to. The job file comes last.
    store.put(f"{prefix}/{MANIFEST_FILE}", to_json(with_format(manifest)).encode())

    def save(digest: str, content: Path | bytes) -> None:
        if store.stamp(get_input_key(digest)) is None:
            store.put(get_input_key(digest), content)

    contents = {digests[place]: content for place, content in job_files.files.items()}
    with ThreadPoolExecutor(MAX_CONCURRENT_COPIES) as pool:
        list(pool.map(save, contents.keys(), contents.values()))
    store.put(f"{prefix}/{JOB_FILE}", _change_urls(job_files.text, partial(store_urls, store=store)).encode())


def _change_urls(text: str, change: Callable[[Any], Any]) -> str:
    if "://" not in text:
        return text
    import yaml

    from lmray.config.writer import to_yaml

    return to_yaml(change(yaml.safe_load(text)))


def restore_job_files(store: Store, record: JobRecord, target: Path) -> JobFiles:
    """Writes the job file, the plug-ins and the inputs of `record` into the empty folder `target`. Raises ArtifactError
    if a file is missing or damaged in the store."""
    from lmray.store.storage.urls import restore_urls

    prefix = get_files_prefix(record)
    hint = "submit the job's file again; it resumes from its last checkpoint"
    text = store.get(f"{prefix}/{JOB_FILE}")
    manifest = _read_manifest(store, record)
    if text is None or manifest is None:
        raise ArtifactError(f"job `{record.id}`", f"has no complete files in {store.location}/{prefix}", hint=hint)

    def restore(place: str, digest: str) -> Path:
        path = target / place
        is_inside = path.resolve().is_relative_to(target.resolve())
        if not (is_inside and store.fetch(get_input_key(digest), path) and sha256_file(path) == digest):
            raise ArtifactError(f"job `{record.id}`", f"its file `{place}` is missing or damaged", hint=hint)
        return path

    digests = manifest["files"]
    with ThreadPoolExecutor(MAX_CONCURRENT_COPIES) as pool:
        paths = list(pool.map(restore, digests.keys(), digests.values()))
    whole = _change_urls(text.decode(), partial(restore_urls, storage=store.location))
    write_atomic(target / JOB_FILE, whole)
    return JobFiles(whole, dict(zip(digests, paths, strict=True)), manifest["folder"], manifest["runtime_env"])


def list_input_keys(store: Store, record: JobRecord) -> list[str]:
    """The keys below INPUTS_FOLDER that `record` refers to. Other jobs may refer to them too."""
    manifest = _read_manifest(store, record)
    if manifest is None:
        return []
    return sorted({get_input_key(digest) for digest in manifest["files"].values()})


def find_inputs(store: Store, record: JobRecord) -> dict[str, str]:
    """The key of each plug-in file and uploaded input of `record`, by its path from the job's working directory."""
    manifest = _read_manifest(store, record)
    if manifest is None:
        return {}
    start = f"{manifest['folder']}/"
    return {place.removeprefix(start): get_input_key(digest) for place, digest in manifest["files"].items()}


def _read_manifest(store: Store, record: JobRecord) -> dict[str, Any] | None:
    """Returns the job's parsed `files.json`, or None if that file is missing or corrupt. Raises ArtifactError
    for an unknown format."""
    key = f"{get_files_prefix(record)}/{MANIFEST_FILE}"
    try:
        tree = upgrade_job_manifest(json.loads(store.get(key) or b""), f"{store.location}/{key}")
        return {"files": dict(tree["files"]), "folder": str(tree["folder"]), "runtime_env": dict(tree["runtime_env"])}
    except (ValueError, TypeError, KeyError, AttributeError):
        return None


def get_input_key(digest: str) -> str:
    return f"{INPUTS_FOLDER}/{digest[:2]}/{digest}"


def _hash(content: Path | bytes) -> str:
    if isinstance(content, bytes):
        return hashlib.sha256(content).hexdigest()
    return sha256_file(content)
