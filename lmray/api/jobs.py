"""`lmray.new_job`, `check`, `run` and `submit`: the commands of these names, for jobs and data in memory too."""

from __future__ import annotations

import glob
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from lmray.api.data import Rows, SourceIndexes, dataset, has_splits, is_table, name_row, name_table
from lmray.api.event_loop import suspend_event_loop
from lmray.api.location import Location, log_line, make_absolute
from lmray.api.results import JobResult, Plan
from lmray.config import Document, dump_written
from lmray.config.installation import require_full_install
from lmray.config.paths import decoding_file_in, list_paths, resolve_beside_job
from lmray.config.reader import extend_document, parse_value
from lmray.data.readers.folder_splits import find_split
from lmray.errors import ConfigError, DataError
from lmray.job import JOB_READING, Job, TrainJob, decode_job, load, open_stored_job
from lmray.job.local_files import is_local_path
from lmray.launcher.job_files import JOB_FILE
from lmray.new.command import scaffold_training
from lmray.new.hints import is_override, reword_errors, to_python
from lmray.on_ray.jobs.data_upload import pack_job, pack_sources
from lmray.on_ray.jobs.queue import DEFAULT_RETRIES
from lmray.store.storage.snapshots import find_snapshots
from lmray.store.storage.target import find_target, is_in_job, work_locally

if TYPE_CHECKING:
    import datasets

    from lmray.api.submitted import SubmittedJob
    from lmray.on_ray.runtime_env import RuntimeEnvSource

StrPath: TypeAlias = str | os.PathLike[str]
JobSource: TypeAlias = Job | Mapping[str, Any] | StrPath
Tables: TypeAlias = dict[str, tuple[str, object]]
"""For each snapshot of a call: the argument or the job's field that held its rows, and the rows."""
USE_A_CLUSTER = 'use a cluster: pass `address="http://HOST:8265"`, or save it with `lmray connect http://HOST:8265`'


def new_job(
    data: Rows | datasets.DatasetDict | StrPath | Sequence[StrPath],
    *,
    model: StrPath | None = None,
    name: str | None = None,
    mapping: Mapping[str, Any] | str | None = None,
    generate: bool = False,
    embed: bool = False,
    sheet: str | None = None,
    header_row: int | None = None,
    encoding: str | None = None,
    quoting: str | None = None,
    address: str | None = None,
    local: bool = False,
    eval: Rows | StrPath | Sequence[StrPath] | None = None,
    overrides: Sequence[str] = (),
) -> TrainJob:
    """Makes a training job for `data`, as `lmray new train` does, and logs what it finds in the data. On this machine,
    the job also gets the values that its plan chooses.

    Args:
        data: Rows in memory, or one or several paths, URLs or `hf:OWNER/NAME`. Of a `DatasetDict`, the split `train` is
            trained on, and `validation`, else `test`, is validated on.
        model: The base model, as a Hub id or a folder. The default is the base model of the artifact `name`, if that
            exists; else a model that suits the GPUs. On CPUs it is an embedder for short labeled texts. For other
            data it is a small model for trying lmray. An embedder gets a linear head.
        name: The name of the run and its artifact. The default is the file's name or, for rows in memory, `data-`
            followed by their digest.
        mapping: The columns to train on, such as `{"prompt": "question", "completion": "answer"}`. By default they are
            guessed.
        generate: For a column of labels, train the model to write the labels in a chat, instead of for `/v1/decisions`.
        embed: Train an embedder for search, or the reranker that `model` names.
        sheet: The sheet of a spreadsheet. The default is the first visible sheet.
        header_row: The row with the column names. By default it is detected.
        encoding: The encoding of the files, if it is not UTF-8.
        quoting: `csv` if quotes enclose a table's cells, `none` if they are text. By default it is detected.
        address: The dashboard URL of the cluster that reads the data. The default is the cluster that Ray's environment
            variables name, else the saved cluster. Without one, inside a job, or with `$LMRAY_STORE`, this machine.
        local: Work on this machine, and contact no cluster.
        eval: Rows to validate on, in any form that `data` takes but a `DatasetDict`. They are read like `data`. The
            default is the rows that `data` marks, by a file's name or in a column, else a fraction of `data`.
        overrides: Changes to the job, like `["data.bad_rows=skip"]`. Unlike `job.changed`, they already apply when the
            data is read and the settings are chosen.
    """
    overrides = _list_overrides(overrides)
    location = Location.choose(address=address, local=local)
    if location.address is None:
        require_full_install("lmray.new_job on this machine", instead=USE_A_CLUSTER)

    if has_splits(data):
        data, eval = _select_splits(cast("Mapping[str, Rows]", data), eval)
    sources = list_sources(cast(Rows, data))
    held_out = [] if eval is None else list_sources(eval)
    tables: Tables = {source: ("eval", eval) for source in held_out if not to_paths(eval)}
    tables |= {source: ("data", data) for source in sources if not to_paths(data)}
    if name is None and (digests := find_snapshots(sources[0])):
        name = f"data-{digests[0][:8]}"  # under one fixed name, unrelated models would become versions of each other
    model = None if model is None else os.fspath(model)
    columns = parse_value(mapping, "mapping") if isinstance(mapping, str) else mapping and dict(mapping)
    reading = {"sheet": sheet, "header_row": header_row, "encoding": encoding, "quoting": quoting}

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
        return _generate_on_cluster(location, sources, held_out, options, overrides, tables)

    reword = partial(_reword, tables=tables)
    with suspend_event_loop(), reword_errors(reword):
        scaffold = scaffold_training(
            sources,
            model=model,
            name=name,
            embed=embed,
            mapping=columns,
            generate=generate,
            reading=reading,
            on_cluster=is_in_job(os.environ),
            eval=held_out,
            overrides=overrides,
        )
        return _complete_generated(scaffold.text, scaffold.findings, reword)


def _list_overrides(overrides: Sequence[str]) -> list[str]:
    """The argument `overrides` as a list. Raises ConfigError for a text that is no override."""
    overrides = [overrides] if isinstance(overrides, str) else list(overrides)
    for override in overrides:
        if not is_override(override):
            hint = 'write it like `["train.learning_rate=2e-4"]`, or call `changed` on the job'
            raise ConfigError("overrides", f"`{override}` is not `SECTION.FIELD=VALUE`", hint=hint)
    return overrides


def _complete_generated(text: str, findings: Sequence[str], reword: Callable[[str], str]) -> TrainJob:
    """The generated job file `text` with the values that its plan chooses. Logs the findings and the choices."""
    from lmray.train.choices import choose_values

    for line in findings:
        log_line(reword(line))

    chosen = choose_values(_decode_generated(text))
    for line in chosen.choices.lines:
        if line not in findings:
            log_line(reword(line))
    return _write_chosen_values(chosen)


def _write_chosen_values(chosen: TrainJob) -> TrainJob:
    """`chosen` with the values of its plan as written ones, so that a program can read them and change them."""
    tree = dump_written(chosen)
    if chosen.data.over_long == "error" and "data.over_long" in chosen.choices.keys:
        del tree["data"]["over_long"]  # a `max_length` that the program sets later is to drop rows
    return decode_job(Document("the generated job", tree))


def check(
    job: JobSource, *, examples: int = 2, full: bool = False, address: str | None = None, local: bool = False
) -> Plan:
    """Validates a job and returns its plan, as `lmray check` does. Trains nothing.

    Args:
        job: A job, a dict, or the path of a job file.
        examples: How many training examples the plan shows, with their loss masks.
        full: Prepare all of large training data, as a run does, instead of a sample.
        address: The dashboard URL of the cluster that checks the job. The default is the cluster that Ray's environment
            variables name, else the saved cluster. Without one, inside a job, or with `$LMRAY_STORE`, this machine.
        local: Work on this machine, and contact no cluster.

    Raises:
        LmrayError: The error that would stop the job.
        RemoteError: The cluster is unreachable. An error that the check raises there is a RemoteError too.
    """
    if examples < 0:
        raise ConfigError("examples", f"is {examples}", allowed="0 or more")
    job, tables = _read_job_with_tables(job)
    location = Location.choose(address=address, local=local)
    if location.address is not None:
        command = ["check", "--json", "--with-lines", f"--examples={examples}"]
        if full:
            command.append("--full")
        details = json.loads(location.run_command(command, [JOB_FILE], pack_job(job)))
        return Plan(tuple(details.pop("lines")), details)

    require_full_install("lmray.check on this machine", instead=USE_A_CLUSTER)
    from lmray.api.runner.checks import check_job
    from lmray.on_ray.connection.environment import joins_existing_cluster

    with work_locally(local), suspend_event_loop(), reword_errors(partial(name_rows, tables=tables)):
        report = check_job(job, cluster=joins_existing_cluster(), examples=examples, full=full)
    return Plan(tuple(report.lines), json.loads(json.dumps(report.value, default=str)))


def run(
    job: JobSource,
    *,
    progress: bool = True,
    reload_job: Callable[[], Job] | None = None,
    restart: bool = False,
    download: bool = True,
) -> JobResult:
    """Runs a job to its end, on the cluster at `RAY_ADDRESS` or else on this machine.

    It never uses the cluster that `lmray connect` saved. To run a job there, call `lmray.submit`.

    If your finished run of this name had other data or settings, it is archived, and the job trains the next version.

    Args:
        job: A job, a dict, or the path of a job file.
        progress: Display the job's progress. Messages go to the `lmray` logger.
        reload_job: For an endpoint, a function that returns the updated job. It is called on SIGUSR1.
        restart: Archive an earlier run of this name, and start from scratch.
        download: If the store is a bucket, fetch the trained weights, so that the folder named in the result's
            `details` is complete on this machine.

    Returns:
        The job's result. An interrupted training saves a checkpoint and returns the status `stopped`. The same call
        then resumes the training.

    Raises:
        LmrayError: The error that stopped the job, even if a worker raised it.
    """
    require_full_install("lmray.run", instead="`lmray.submit(job).result()` runs it on a cluster")
    from lmray.api.runner.run import run as run_job
    from lmray.launcher.run_warnings import add_warnings, collect_warnings

    job, tables = _read_job_with_tables(job)
    location = Location.here(job.storage)
    with suspend_event_loop(), reword_errors(partial(name_rows, tables=tables)), collect_warnings() as warnings:
        result = run_job(job, progress=progress, reload_job=reload_job, restart=restart, download=download)
    return JobResult.from_result(add_warnings(job, result, warnings), location, SourceIndexes.from_job(job))


def submit(
    job: JobSource,
    *,
    address: str | None = None,
    restart: bool = False,
    retries: int = DEFAULT_RETRIES,
    upload: bool = False,
    runtime_env: RuntimeEnvSource | None = None,
) -> SubmittedJob:
    """Queues a job on a cluster, without waiting for the job to run.

    Args:
        job: A job, a dict, or the path of a job file.
        address: The cluster's dashboard URL. The default comes from Ray's environment variables, else from
            `lmray connect`.
        restart: Archive an earlier run of this name, and start from scratch.
        retries: How often the job's driver is restarted if it dies.
        upload: Send the job's local data files along, up to 90 MiB. Snapshots from `lmray.dataset` of up to that size
            are sent even without `upload`.
        runtime_env: A Ray runtime environment with the packages or the image to run in, or the path of its YAML file.
            The default is `$LMRAY_RUNTIME_ENV`, else the environment that `lmray connect` saved.

    Returns:
        The new submission or, if the same job is already waiting or running, its active submission.

    Raises:
        ConfigError: The job is invalid, or a relative path does not exist.
        CapacityError: The job can never fit on the cluster.
        RemoteError: The cluster is unreachable or outdated, or runs another release.
    """
    from lmray.api.submitted import SubmittedJob
    from lmray.on_ray.jobs.cluster_version import warn_of_other_version
    from lmray.on_ray.jobs.submission import submit as submit_job

    job = read_job(job)
    address = find_target("cluster", address=address).address
    with suspend_event_loop():
        queued = submit_job(
            job, address=address, restart=restart, retries=retries, upload=upload, runtime_env=runtime_env
        )
        warn_of_other_version(queued.client)
    location = Location(queued.client.get_address(), make_absolute(job.storage) if job.storage else None)
    return SubmittedJob(queued.id, queued.client, location, SourceIndexes.from_job(job))


def read_job(job: JobSource) -> Job:
    """Returns the job that a `Job`, a dict or a job file describes.

    Raises:
        ConfigError: The job is invalid. The error lists every problem.
        DataError: Rows in memory cannot be used.
    """
    return _read_job_with_tables(job)[0]


def _read_job_with_tables(job: JobSource) -> tuple[Job, Tables]:
    if isinstance(job, Job):
        return job, {}
    if isinstance(job, str | os.PathLike):
        return load(os.fspath(job)), {}
    if not isinstance(job, Mapping):
        allowed = "a job, a dict, or the path of a job file"
        hint = "`lmray.new_job(data)` makes a job from data"
        raise ConfigError("job", f"is of type `{type(job).__name__}`", allowed=allowed, hint=hint)

    storage = job.get("storage")
    store = storage if isinstance(storage, str | os.PathLike) and os.path.isdir(storage) else None
    tables: Tables = {}
    document = open_stored_job(Document("job", _to_tree(job, store, tables)))
    document = extend_document(document, JOB_READING)
    with decoding_file_in(Path()):
        decoded = decode_job(document)
    resolved = resolve_beside_job(decoded, document)  # a parent's data may lie beside that file
    return decoded.changed(resolved) if resolved else decoded, tables


def _to_tree(value: Any, store: StrPath | None, tables: Tables, path: tuple[str, ...] = ()) -> Any:
    """Returns a part of a job as a job file would hold it.

    Paths become strings, and rows in the place of a source of `data` become snapshots, which are added to `tables`.
    """
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if _is_source_of_rows(value, path):
        source = dataset(value, store=store)
        tables[source] = ".".join(map(str, path)), value
        return source
    if isinstance(value, Mapping):
        return {key: _to_tree(inner, store, tables, (*path, key)) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_to_tree(inner, store, tables, (*path, str(index))) for index, inner in enumerate(value)]
    if is_table(value):
        found = f"holds a {type(value).__name__}, and only a source of `data` takes one"
        hint = 'write `"data": rows`, or pass `lmray.dataset(rows)` in the place of a path'
        raise ConfigError(f"job: {'.'.join(map(str, path))}", found, hint=hint)
    return value


def _is_source_of_rows(value: object, path: tuple[str, ...]) -> bool:
    """Whether `value` is rows as the `source` of data, or a table in the short form of a source."""
    if "data" not in path:
        return False
    key = next(key for key in reversed(path) if not str(key).isdigit())
    if key == "source":
        return not isinstance(value, str | None)
    return key in ("data", "train", "eval", "sources", "replay") and is_table(value)


def _select_splits(
    splits: Mapping[str, Rows], eval: Rows | StrPath | Sequence[StrPath] | None
) -> tuple[Rows, Rows | StrPath | Sequence[StrPath] | None]:
    """Returns the training and the validation rows of a `DatasetDict`, and logs which of its splits are not used.

    Raises:
        DataError: Not exactly one split is for training.
    """
    by_split: dict[str | None, list[str]] = {}
    for name in sorted(splits, key=lambda name: len(str(name))):  # `train` before `train_extra`
        by_split.setdefault(find_split(Path(str(name))), []).append(name)
    train = by_split.get("train", [])
    if not train or (len(train) > 1 and train[0] != "train"):
        found = f"has the splits {', '.join(map(str, splits)) or 'none'}, and no single one is called `train`"
        raise DataError("the data", found, hint='choose them: `lmray.new_job(data["NAME"], eval=data["OTHER"])`')

    used = [train[0]]
    held_out = by_split.get("validation") or by_split.get("test")
    if eval is None and held_out:
        used.append(held_out[0])
        eval = splits[held_out[0]]
    for name in splits:
        if name not in used:
            label = "split" if name in by_split.get("test", ()) else "warning"
            log_line(f"{label:<10} `{name}` of the data is neither trained nor validated on")
    return splits[train[0]], eval


def _reword(message: str, tables: Tables) -> str:
    """`message` in the terms of `new_job`."""
    return to_python(name_rows(message, tables))


def name_rows(message: str, tables: Tables) -> str:
    """`message` with the caller's rows in place of the lines of their snapshots."""
    for source, (argument, rows) in tables.items():
        first, *rest = message.replace(f"data source `{source}`", source).split(source)
        message = first
        for text in rest:
            if row := re.match(r":(\d+)", text):
                message += name_row(rows, int(row[1]) - 1, argument) + text[row.end() :]
            else:
                message += name_table(rows, argument) + text
    return message


def to_paths(data: object) -> list[str]:
    """The paths that `data` consists of; none if it is rows."""
    items = data if isinstance(data, list | tuple) else [data]
    paths = [os.fspath(item) for item in items if isinstance(item, str | os.PathLike)]
    return paths if len(paths) == len(items) else []


def list_sources(data: Rows | StrPath | Sequence[StrPath]) -> list[str]:
    if paths := to_paths(data):
        if isinstance(data, list | tuple) and any(map(_is_prose, paths)):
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


def _generate_on_cluster(
    location: Location,
    sources: Sequence[str],
    held_out: Sequence[str],
    options: Sequence[str],
    overrides: Sequence[str],
    tables: Tables,
) -> TrainJob:
    """Runs `lmray new train` on the cluster with copies of the data. The returned job names the original files."""
    places, files = pack_sources([*sources, *held_out])
    options = [*options, *(f"--eval={place}" for place in places[len(sources) :])]
    originals = dict(zip(places, [*sources, *held_out], strict=True))
    reword = partial(_reword, tables={place: tables[source] for place, source in originals.items() if source in tables})
    with reword_errors(reword):
        text = location.run_command(["new", "train", *options], [*places[: len(sources)], *overrides], files, reword)
    job = _decode_generated(text)

    folders = {os.path.dirname(place): file.parent for place, file in files.items()}
    changes = {}
    for key, text, _ in list_paths(job):
        folder, file = os.path.split(text)
        if text in originals:
            changes[key] = originals[text]
        elif folder in folders:  # a glob was divided into its training and its test files
            changes[key] = str(folders[folder] / file)
    return job.changed(changes)


def _decode_generated(text: str) -> TrainJob:
    return decode_job(Document("the generated job", parse_value(text, "the generated job")))
