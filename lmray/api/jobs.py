"""`lmray.new_job`, `check`, `run` and `submit`: the commands of these names, for jobs and data in memory too."""

from __future__ import annotations

import glob
import json
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from lmray.api.data import Rows, dataset, is_table
from lmray.api.event_loop import suspend_event_loop
from lmray.api.location import Location, log_line, make_absolute
from lmray.api.results import JobResult, Plan
from lmray.api.runner.scaffold import scaffold_training
from lmray.config import Document
from lmray.config.installation import require_full_install
from lmray.config.paths import decoding_file_in, list_paths, resolve_beside_job
from lmray.config.reader import extend_document, parse_value
from lmray.errors import ConfigError, DataError
from lmray.job import Job, TrainJob, decode_job, load
from lmray.launcher.input_files import is_local_path
from lmray.launcher.job_files import JOB_FILE
from lmray.on_ray.jobs.data_upload import pack_job, pack_sources
from lmray.on_ray.jobs.queue import DEFAULT_RETRIES
from lmray.store.storage.snapshots import find_snapshots
from lmray.store.storage.target import find_target, is_in_job

if TYPE_CHECKING:
    from lmray.api.submitted import SubmittedJob
    from lmray.on_ray.runtime_env import RuntimeEnvSource

StrPath: TypeAlias = str | os.PathLike[str]
JobSource: TypeAlias = Job | Mapping[str, Any] | StrPath
USE_A_CLUSTER = 'use a cluster: pass `address="http://HOST:8265"`, or save it with `lmray connect http://HOST:8265`'


def new_job(
    data: Rows | StrPath | Sequence[StrPath],
    *,
    model: StrPath | None = None,
    name: str | None = None,
    mapping: Mapping[str, Any] | str | None = None,
    generate: bool = False,
    embed: bool = False,
    sheet: str | None = None,
    header_row: int | None = None,
    encoding: str | None = None,
    address: str | None = None,
    local: bool = False,
) -> TrainJob:
    """The job that `lmray new train` writes for `data`: rows in memory, or one or several paths, URLs or
    `hf:OWNER/NAME`. The other arguments are that command's options, and what it finds in the data is logged.

    `name` names the run and its artifact. Default: the file's name, or `data-` and the digest of rows in memory."""
    location = Location.choose(address=address, local=local)
    if location.address is None:
        require_full_install("lmray.new_job on this machine", instead=USE_A_CLUSTER)

    sources = _list_sources(data)
    if name is None and (digests := find_snapshots(sources[0])):
        name = f"data-{digests[0][:8]}"  # under one fixed name, unrelated models would become versions of each other
    model = None if model is None else os.fspath(model)
    columns = parse_value(mapping, "mapping") if isinstance(mapping, str) else mapping and dict(mapping)
    reading = {"sheet": sheet, "header_row": header_row, "encoding": encoding}

    if location.address is not None:
        if model is not None and os.path.isdir(model):
            model = make_absolute(model)
        values = {
            "model": model,
            "name": name,
            "mapping": columns and json.dumps(columns, ensure_ascii=False),
        } | reading
        options = [f"--{key.replace('_', '-')}={value}" for key, value in values.items() if value is not None]
        options += [flag for flag, is_set in (("--generate", generate), ("--embed", embed)) if is_set]
        return _generate_on_cluster(location, sources, options)

    with suspend_event_loop():
        scaffold = scaffold_training(
            sources,
            model=model,
            name=name,
            embed=embed,
            mapping=columns,
            generate=generate,
            reading=reading,
            on_cluster=is_in_job(os.environ),
        )
    for line in scaffold.findings:
        log_line(line)
    return _decode_generated(scaffold.text)


def check(
    job: JobSource, *, examples: int = 2, full: bool = False, address: str | None = None, local: bool = False
) -> Plan:
    """Validates a job, a dict or a job file, and returns its plan, as `lmray check` does with these options. Trains
    nothing. Raises the LmrayError that would stop the job; from a cluster, a RemoteError with its text."""
    if examples < 0:
        raise ConfigError("examples", f"is {examples}", allowed="0 or more")
    job = read_job(job)
    location = Location.choose(address=address, local=local)
    if location.address is not None:
        command = ["check", "--json", "--with-lines", f"--examples={examples}"]
        if full:
            command.append("--full")
        details = json.loads(location.run_command(command, [JOB_FILE], pack_job(job)))
        return Plan(tuple(details.pop("lines")), details)

    require_full_install("lmray.check on this machine", instead=USE_A_CLUSTER)
    from lmray.api.runner.checks import check_job
    from lmray.on_ray.environment import joins_existing_cluster

    with suspend_event_loop():
        report = check_job(job, cluster=joins_existing_cluster(), examples=examples, full=full)
    return Plan(tuple(report.lines), json.loads(json.dumps(report.value, default=str)))


def run(
    job: JobSource,
    *,
    progress: bool = True,
    reload_job: Callable[[], Job] | None = None,
    restart: bool = False,
    download: bool = True,
    again: Callable[[], Job] | None = None,
    anew: bool = False,
) -> JobResult:
    """Runs a job, a dict or a job file on the cluster at RAY_ADDRESS, else on this machine; never on the saved cluster.
    Raises the LmrayError that stopped it, even a worker's. A training that is interrupted saves a checkpoint and
    returns the status `stopped`, and the same call resumes it.

    `progress`: display it; messages go to the `lmray` logger. `reload_job` (formerly `again`): reloads an endpoint's
    job on SIGUSR1. `restart` (formerly `anew`): archive an earlier run of this name and start from scratch. `download`:
    with a bucket as the store, fetch the weights of a training, so that the folder that its result's `details` name is
    whole on this machine."""
    require_full_install("lmray.run", instead="`lmray.submit(job).result()` runs it on a cluster")
    from lmray.api.runner.run import run as run_job

    job = read_job(job)
    location = Location.here(job.storage)
    with suspend_event_loop():
        result = run_job(
            job, progress=progress, reload_job=reload_job or again, restart=restart or anew, download=download
        )
    return JobResult.from_result(result, location)


def submit(
    job: JobSource,
    *,
    address: str | None = None,
    restart: bool = False,
    retries: int = DEFAULT_RETRIES,
    upload: bool = False,
    runtime_env: RuntimeEnvSource | None = None,
    anew: bool = False,
) -> SubmittedJob:
    """Queues a job, a dict or a job file on a cluster, or returns its active submission. The cluster is the one at
    `address`, else that of Ray's variables, else the saved one. Snapshots of up to 90 MiB are always sent along, and
    other local data with `upload`. `lmray.on_ray.jobs.submit` describes the other arguments and the errors."""
    from lmray.api.submitted import SubmittedJob
    from lmray.on_ray.jobs.cluster_version import warn_of_other_version
    from lmray.on_ray.jobs.submission import submit as submit_job

    job = read_job(job)
    address = find_target("cluster", address=address).address
    with suspend_event_loop():
        queued = submit_job(
            job, address=address, restart=restart or anew, retries=retries, upload=upload, runtime_env=runtime_env
        )
        warn_of_other_version(queued.client)
    location = Location(queued.client.get_address(), make_absolute(job.storage) if job.storage else None)
    return SubmittedJob(queued.id, queued.client, location)


def read_job(job: JobSource) -> Job:
    """Raises ConfigError with every problem of the job, and DataError for unusable rows in memory."""
    if isinstance(job, Job):
        return job
    if isinstance(job, str | os.PathLike):
        return load(os.fspath(job))
    if not isinstance(job, Mapping):
        allowed = "a job, a dict, or the path of a job file"
        hint = "`lmray.new_job(data)` makes a job from data"
        raise ConfigError("job", f"is of type `{type(job).__name__}`", allowed=allowed, hint=hint)

    storage = job.get("storage")
    store = storage if isinstance(storage, str | os.PathLike) and os.path.isdir(storage) else None
    document = extend_document(Document("job", _to_tree(job, store)))
    with decoding_file_in(Path()):
        decoded = decode_job(document)
    resolved = resolve_beside_job(decoded, document)  # a parent's data may lie beside that file
    return decoded.changed(resolved) if resolved else decoded


def _to_tree(value: Any, store: StrPath | None, path: tuple[str, ...] = ()) -> Any:
    """A part of a job as a file would hold it: with texts for paths, and snapshots for rows in a `source` of `data`."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if "data" in path and path[-1] == "source" and not isinstance(value, str | None):
        return dataset(value, store=store)
    if isinstance(value, Mapping):
        return {key: _to_tree(inner, store, (*path, key)) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_to_tree(inner, store, path) for inner in value]
    if is_table(value):
        found = f"holds a {type(value).__name__}, and only a `source` below `data` takes one"
        hint = 'write `"data": {"train": [{"source": rows}]}`, or pass `lmray.dataset(rows)` in the place of a path'
        raise ConfigError(f"job: {'.'.join(map(str, path))}", found, hint=hint)
    return value


def _list_sources(data: Rows | StrPath | Sequence[StrPath]) -> list[str]:
    items = data if isinstance(data, list | tuple) else [data]
    paths = [os.fspath(item) for item in items if isinstance(item, str | os.PathLike)]
    if paths and len(paths) == len(items):
        if items is data and any(map(_is_prose, paths)):
            hint = 'to train on the texts themselves, pass `[{"text": text} for text in data]`'
            raise DataError("the data", "is a list of texts, and not all of them name files", hint=hint)
        return paths
    return [dataset(cast(Rows, data))]


def _is_prose(text: str) -> bool:
    """Whether `text` is several words that name no data source. A path may exist only on the cluster."""
    words = text.split()
    if len(words) < 2 or "/" in words[0] or not is_local_path(text):
        return False
    return not (os.path.exists(text) or glob.glob(text, recursive=True))


def _generate_on_cluster(location: Location, sources: Sequence[str], options: Sequence[str]) -> TrainJob:
    """The cluster reads copies of the data, and the job that it writes is changed to name the originals."""
    places, files = pack_sources(sources)
    job = _decode_generated(location.run_command(["new", "train", *options], places, files))
    originals = dict(zip(places, sources, strict=True))
    return job.changed({key: originals[text] for key, text, _ in list_paths(job) if text in originals})


def _decode_generated(text: str) -> TrainJob:
    return decode_job(Document("the generated job", parse_value(text, "the generated job")))
