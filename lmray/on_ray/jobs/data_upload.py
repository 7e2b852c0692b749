"""`lmray submit --upload`: sends a job's local data along, in the submission's working directory."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.common.units import human_bytes
from lmray.config.annotations import HoldsPath
from lmray.config.paths import entry_file, is_relative, leave_partitions, list_paths
from lmray.data.readers.table_formats import check_before_upload
from lmray.errors import ConfigError
from lmray.job import Job, PipelineJob, SweepJob
from lmray.job.local_files import (
    is_local_path,
    is_secret_field,
    list_secret_files,
    list_source_files,
    select_inputs,
)
from lmray.job.space import with_values
from lmray.launcher.input_files import collect_job_files, format_job
from lmray.launcher.job_files import JOB_FILE
from lmray.on_ray.jobs.absolute_paths import make_paths_absolute
from lmray.store.storage.files import sha256_file, sha256_json
from lmray.store.storage.snapshots import find_snapshots

MAX_UPLOAD_BYTES = 90 * 2**20
"""Ray's dashboard takes 100 MiB in a request, and does not compress."""
ZIP_ENTRY_BYTES = 256
"""About how many bytes a file's name and headers add to the upload."""
FOLDER = "uploads"
MACHINE_FIELDS = ("programs", "ca_bundle")
"""Fields whose paths belong to the node that the job runs on, and are never uploaded."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class _Source:
    """A path from one field of a job, split into a `folder` and the `rest`, with the `files` that the path names."""

    folder: Path
    rest: str
    files: list[Path]


def plan_upload(job: Job) -> tuple[Job, dict[str, Path]]:
    """Plans the upload of a job's local data into the submission's working directory.

    The new paths hold a digest of the content, so the same job with other data gets another id. Models and files with
    secrets are not uploaded, and get absolute paths.

    Returns:
        The job with the new paths, and the local file for each path in the working directory.

    Raises:
        ConfigError: If the data exceeds `MAX_UPLOAD_BYTES`, a file is missing, or a sweep chooses among local paths.
        DataError: If the files belong to a table, such as a Delta Lake table.
    """
    _check_choices(job)
    secrets = list_secret_files(job)
    sources = {}
    for key, text, annotation in list_paths(job):
        if not is_local_path(text):
            continue
        if _is_data(key, annotation) and (source := _find_source(key, text, secrets)).files:
            sources[key] = source
        elif annotation.is_output or Path(text).expanduser().exists():
            logger.info(f"note: {key} is not uploaded; the cluster needs {Path(text).expanduser().absolute()}")
    _check_size(f"job `{job.name}`", sources)
    return _move_sources(job, sources)


def plan_snapshot_upload(job: Job, *, also: Path | None = None) -> tuple[Job, dict[str, Path]]:
    """Like `plan_upload`, but only for the job's dataset snapshots. They are sent without `--upload`, since the user
    has not chosen where they are stored. If the snapshots are too large together, a warning is logged and none is
    sent. The job's data in the folder `also` is sent in the same way."""
    paths = {}
    for key, text, _ in list_paths(job):
        if find_snapshots(text) or (also is not None and Path(os.path.normpath(text)).is_relative_to(also)):
            paths[key] = text
    return _move_sources(job, _find_sendable(paths))


def pack_job(job: Job) -> dict[str, Path | bytes]:
    """The files, by name, for the working directory of a command that reads `job` on a cluster: `JOB_FILE`, the job's
    plug-ins and its data. Data files are returned as paths, and all other files as bytes."""
    files: dict[str, Path | bytes] = {}
    for name, source in collect_job_files(job).files.items():
        files[name] = source.read_bytes() if isinstance(source, Path) else source

    try:
        job, uploads = plan_upload(job)
        files |= uploads
    except ConfigError as error:  # such a job is submitted without --upload, from a folder that the cluster shares
        logger.info(f"note: the cluster must see the job's data under this machine's paths: {error.found}")
        job, uploads = plan_snapshot_upload(job)
        files |= uploads
    files[JOB_FILE] = format_job(job).encode()
    return files


def pack_sources(texts: Sequence[str]) -> tuple[list[str], dict[str, Path]]:
    """Prepares the data sources `texts` for a command on a cluster.

    Returns:
        The path by which the command finds each source, and the local file for each path in its working directory.
    """
    places, uploads = _place_sources(_find_sendable({text: text for text in texts}))
    for text in texts:
        places.setdefault(text, str(Path(text).expanduser().absolute()) if is_local_path(text) else text)
    return [places[text] for text in texts], uploads


def _find_sendable(paths: Mapping[str, str]) -> dict[str, _Source]:
    """The `paths` that name files on this machine, by their keys. Empty if the files are too large together."""
    sources = {}
    for key, text in paths.items():
        if is_local_path(text) and (source := _find_source(key, text, set())).files:
            sources[key] = source
    try:
        _check_size("data", sources)
    except ConfigError:
        logger.warning(
            f"data above {human_bytes(MAX_UPLOAD_BYTES)} is not sent, so the cluster must see "
            f"{', '.join(paths[key] for key in sources)}; `lmray.dataset(rows, store=...)` writes a snapshot to a "
            "shared folder or a bucket"
        )
        return {}
    return sources


def _move_sources(job: Job, sources: Mapping[str, _Source]) -> tuple[Job, dict[str, Path]]:
    changes, uploads = _place_sources(sources)
    moved = job.changed(changes) if changes else job
    return make_paths_absolute(moved, folder=Path.cwd(), keep=changes), uploads


def _place_sources(sources: Mapping[str, _Source]) -> tuple[dict[str, str], dict[str, Path]]:
    """The path of each source in the working directory, by its key, and the file for each path there."""
    places = {}
    uploads = {}
    for key, source in sources.items():
        files = {file.relative_to(source.folder).as_posix(): file for file in source.files}
        digest = sha256_json({place: sha256_file(file) for place, file in files.items()})
        folder = f"{FOLDER}/{digest[:16]}"
        places[key] = f"{folder}/{source.rest}"
        uploads |= {f"{folder}/{place}": file for place, file in files.items()}
    return places, uploads


def _check_choices(job: Job) -> None:
    """Raises ConfigError if a sweep chooses among local data paths that are not absolute. The upload cannot rewrite
    choices: they are the trials' parameters, which reports show and `when` compares."""
    if isinstance(job, PipelineJob):
        for step in job.steps.values():
            if step.job is not None:
                _check_choices(step.job)
    if not isinstance(job, SweepJob):
        return

    for key, text in _list_chosen_data(job):
        if is_relative(text) or text.startswith("~"):
            found = f"chooses the local path `{text}`, and --upload sends no choices of a sweep"
            hint = "put them on a shared folder or in a bucket, and give their absolute paths or URLs"
            raise ConfigError(f"job `{job.name}`: space.{key}", found, hint=hint)
        if Path(text).exists():
            logger.info(f"note: a choice of space.{key} is not uploaded; the cluster needs {text}")


def _list_chosen_data(sweep: SweepJob) -> Iterator[tuple[str, str]]:
    """Yields a pair for each local data path that a `choice` sets: the key in the search space, and the path."""
    for key, space in sweep.space.items():
        conditions = {name: wanted[0] if isinstance(wanted, list) else wanted for name, wanted in space.when.items()}
        for value in space.choice or ():
            for place, text, annotation in list_paths(with_values(sweep.job, conditions | {key: value})):
                if f"{place}.".startswith(f"{key}.") and is_local_path(text) and _is_data(place, annotation):
                    yield key, text


def _is_data(key: str, annotation: HoldsPath) -> bool:
    is_of_node = key.rpartition(".")[2] in MACHINE_FIELDS
    return not (annotation.is_output or annotation.or_name or is_secret_field(key) or is_of_node)


def _find_source(key: str, text: str, secrets: set[Path]) -> _Source:
    path_text = entry_file(text) or text
    path = Path(os.path.abspath(Path(path_text).expanduser()))
    folder = path.parent
    while not folder.is_dir():  # a pattern starts in the folder before its wildcards
        folder = folder.parent

    entry_name = text.removeprefix(path_text)
    files = [Path(os.path.abspath(file)) for file in list_source_files(f"{path}{entry_name}", folder)]
    inside = [file for file in files if file.is_relative_to(folder)]
    selected = select_inputs(key, inside, secrets)
    check_before_upload(text, selected)

    folder = leave_partitions(folder)  # the names of partition folders hold columns, so the upload keeps them
    return _Source(folder, path.relative_to(folder).as_posix() + entry_name, selected)


def _check_size(where: str, sources: dict[str, _Source]) -> None:
    files = {file for source in sources.values() for file in source.files}
    num_bytes = sum(file.stat().st_size + ZIP_ENTRY_BYTES for file in files)
    if num_bytes > MAX_UPLOAD_BYTES:
        largest = max(sources, key=lambda key: sum(file.stat().st_size for file in sources[key].files))
        found = f"--upload would send {human_bytes(num_bytes)} in {len(files):,} file(s), most of it for {largest}"
        hint = "compress the data (`.gz`, `.zst`, `.parquet`), or put it on a shared folder or in a bucket"
        hint += " and submit without --upload"
        raise ConfigError(where, found, allowed=f"at most {human_bytes(MAX_UPLOAD_BYTES)}", hint=hint)


def copy_uploads(uploads: Mapping[str, Path | bytes], working_dir: Path) -> None:
    for place, file in uploads.items():
        (working_dir / place).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(file, bytes):
            (working_dir / place).write_bytes(file)
        else:
            shutil.copyfile(file, working_dir / place)
