"""`lmray jobs`: the jobs of a store and of a cluster.

A machine that has only the cluster's address cannot read the store. A command that needs it runs on the cluster then.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import CLIENT, Address, AsJson, emit, format_table, print_stderr
from lmray.cli.remote import run_on_cluster
from lmray.cli.run import print_result_and_exit
from lmray.cli.submit import find_cluster_access, print_logs, print_submitted
from lmray.cli.targets import print_store
from lmray.common.units import human_seconds
from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.store.storage.target import make_local_error, works_locally

if TYPE_CHECKING:
    from lmray.launcher.state import JobRecord
    from lmray.on_ray.jobs.submission import JobDetails, Run
    from lmray.store.storage.store import Store

COLUMNS = ("id", "state", "kind", "name", "started", "seconds", "loss", "left", "owner", "lmray", "doing")
GPU_COLUMNS = (*COLUMNS[:4], "gpus", "borrowed", *COLUMNS[4:])
"""The columns while a job runs on a cluster with GPUs."""
MAX_RECORDS = 200
"""How many of the store's latest records a list reads."""
MAX_FINISHED = 20
"""How many records of the cluster's finished jobs it reads."""
ID_HELP = "ID of a job, a unique prefix of it, or its name: the active job of that name, else the latest."
app = typer.Typer(help="List jobs; follow, stop or resume them.", no_args_is_help=True)
Id = Annotated[str, typer.Argument(metavar="ID", help=ID_HELP)]


@app.command("list")
def list_(
    address: Address = None,
    store: StoreOption = None,
    everything: Annotated[
        bool,
        typer.Option("--all", help=f"Not only the store's latest {MAX_RECORDS}; also the jobs that carry a command."),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """List the jobs of the store and of the cluster, oldest first, with their progress or the reason they wait.

    With --address alone, the store is that cluster's for as long as it responds."""
    from lmray.launcher.listing import merge_jobs, read_stored_jobs

    infos = []
    published = {}
    failure = None
    try:
        if _needs_cluster_store(address, store):
            run_on_cluster(_make_arguments("list", {"--all": everything, "--json": as_json}), address)
        if not works_locally():
            infos, published = _fetch_jobs(address)
    except RemoteError as error:
        failure = error

    stored = []
    with _noting_store_errors():
        stored, num_older = read_stored_jobs(_open_store(store), limit=None if everything else MAX_RECORDS)
        if num_older:
            print_stderr(f"note: --all also lists the store's {num_older:,} older job(s)")
    if failure is not None and not stored:
        raise failure
    if failure is not None:
        _note_outage(failure, store)

    rows = merge_jobs(infos, published, stored, shows_control_jobs=everything)
    if not rows:
        print_store(store)
    columns = GPU_COLUMNS if any(row["gpus"] is not None for row in rows) else COLUMNS
    emit({"jobs": rows}, format_table(columns, [_format_row(row, columns) for row in rows]), as_json=as_json)


def _fetch_jobs(address: str | None) -> tuple[list[JobDetails], dict[str, JobRecord]]:
    """The cluster's submissions, and by their ids the records of the active and the latest jobs."""
    from lmray.launcher.listing import is_control_job
    from lmray.on_ray.jobs.submission import fetch_records, list_jobs

    infos = list_jobs(address)
    active = [info for info in infos if not info.status.is_terminal() and not is_control_job(info)]
    finished = [info for info in infos if info.status.is_terminal() and not is_control_job(info)]
    return infos, fetch_records(active + finished[-MAX_FINISHED:], address)


@app.command()
def status(id: Id, address: Address = None, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Show a job's progress, or why it is not running: its place in the queue, and its attempts with their causes."""
    from lmray.launcher.listing import merge_jobs
    from lmray.launcher.state import JobRecord

    job = _find_job(id, address, store, _make_arguments("status", {"--json": as_json}, id))
    row: dict[str, Any]
    if isinstance(job, JobRecord):
        row = merge_jobs([], {}, [job])[0] | {"message": ""}
    else:
        info = job.info()
        record = job.read_record()
        published = {} if record is None else {job.id: record}
        stored = _find_stored(store, job.id, since=(info.start_time or 0) / 1000)
        (row,) = merge_jobs([info], published, [] if stored is None else [stored], shows_control_jobs=True)
        row["message"] = info.message or ""
    emit(row, _format_status(row), as_json=as_json)


@app.command()
def logs(
    id: Id,
    address: Address = None,
    store: StoreOption = None,
    follow: Annotated[bool, typer.Option("--follow", help="Stream new lines until the job ends.")] = False,
    workers: Annotated[
        bool, typer.Option("--workers", help="Print all output of the job's workers instead, from their nodes.")
    ] = False,
) -> None:
    """Print a job's logs: from the cluster, or else the beginning and the end that the store keeps."""
    from lmray.launcher.job_files import read_log
    from lmray.launcher.state import JobRecord

    if follow and workers:
        raise ConfigError("jobs logs", "cannot follow the workers' logs", allowed="--follow or --workers")
    arguments = _make_arguments("logs", {"--follow": follow, "--workers": workers}, id)
    job = _find_job(id, address, store, arguments)
    if workers:
        _print_worker_logs(job)
        return

    if not isinstance(job, JobRecord):
        info = job.info()
        text = _fetch_logs(job)
        if follow and (text or not info.status.is_terminal()):
            print_logs(job, find_cluster_access(address, store))
            return
        if text or not info.status.is_terminal():
            typer.echo(text, nl=False)
            return

        # With Redis, Ray's entry outlives the head that had the log.
        if _needs_cluster_store(address, store):
            run_on_cluster(arguments, address)
        stored = _find_stored(store, job.id, since=(info.start_time or 0) / 1000)
        if stored is None:
            raise ConfigError(f"job `{job.id}`", "has no log on the cluster, and no record in the store")
        job = stored

    text = read_log(_open_store(store), job)
    if text is None:
        found = "has no log in the store: it has printed nothing yet, or its log was not stored"
        raise ConfigError(f"job `{job.id}`", found, hint=f"`lmray jobs status {job.id}` shows its state")
    typer.echo(text, nl=False, err=follow)
    if not job.has_ended:
        print_stderr(f"note: the job is {job.state} on {job.host}; this is the store's copy of its log so far")


@app.command()
def stop(id: Id, address: Address = None, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Stop a job gracefully, with a checkpoint, and wait until it ends. A lost job is no longer resumed."""
    from lmray.launcher.state import JobRecord

    arguments = _make_arguments("stop", {"--json": as_json}, id)
    job = _find_job(id, address, store, arguments, must_be_sure=True)
    if isinstance(job, JobRecord):
        final_status = _stop_stored(job, address, store)
    elif job.stop():
        final_status = job.wait()
    else:
        # Ray lists a lost job as failed, and only the store can keep it from being resumed.
        final_status = job.wait()
        if final_status == "failed" and _needs_cluster_store(address, store):
            run_on_cluster(arguments, address)
        stored = _find_stored(store, job.id, since=(job.info().start_time or 0) / 1000)
        if final_status == "failed" and stored is not None:
            final_status = _stop_stored(stored, address, store, is_gone=True)
        else:
            print_stderr(f"job {job.id} has already ended")

    if not isinstance(job, JobRecord) and (resumed := _find_unrecorded_resume(job)):
        from lmray.launcher.resumption import give_up_resumed

        if _needs_cluster_store(address, store):
            run_on_cluster(_make_arguments("stop", {"--json": as_json}, job.id), address)
        give_up_resumed(_open_store(store), resumed)
        print_store(store)
    emit({"id": job.id, "status": final_status}, final_status, as_json=as_json)


@app.command()
def wait(id: Id, address: Address = None, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Wait until a job ends, print its result and exit with its exit code."""
    from lmray.context import Result
    from lmray.launcher.state import JobRecord, explain

    job = _find_job(id, address, store, _make_arguments("wait", {"--json": as_json}, id), must_be_sure=True)
    if not isinstance(job, JobRecord):
        print_result_and_exit(job.result(), as_json=as_json, access=find_cluster_access(address, store))
    if not job.has_ended:
        raise _make_elsewhere_error(job)
    if job.state in ("failed", "lost"):
        raise RemoteError(f"job `{job.id}`", explain(job), hint=f"`lmray jobs logs {job.id}` shows its output")
    print_result_and_exit(Result(**job.outcome) if job.outcome else Result(job.state, run=""), as_json=as_json)


@app.command()
def resume(
    id: Annotated[str | None, typer.Argument(metavar="ID", help=ID_HELP)] = None,
    lost: Annotated[bool, typer.Option("--lost", help="All lost jobs, in the order of their queue.")] = False,
    stopped: Annotated[bool, typer.Option("--stopped", help="Resume ID even if it was stopped on purpose.")] = False,
    address: Address = None,
    store: StoreOption = None,
    as_json: AsJson = False,
    alongside: Annotated[
        bool, typer.Option("--alongside", help="Start the endpoint ID although it still runs on another cluster.")
    ] = False,
) -> None:
    """Submit a lost or failed job again, from the store. It resumes from its last checkpoint, an endpoint as it was
    last updated.

    Without --alongside, no job is resumed twice, or while it runs elsewhere. Finding that out can take three
    minutes."""
    from lmray.on_ray.jobs.resume import resume_job

    if (id is None) != lost or (lost and (stopped or alongside)):
        allowed = "`lmray jobs resume ID [--stopped] [--alongside]` or `lmray jobs resume --lost`"
        raise ConfigError("jobs resume", "needs either one job or --lost", allowed=allowed)
    if works_locally():
        raise make_local_error()
    if _needs_cluster_store(address, store):
        flags = {"--lost": lost, "--stopped": stopped, "--alongside": alongside, "--json": as_json}
        run_on_cluster(_make_arguments("resume", flags, id), address)

    print_store(store)
    if id is None:
        _resume_lost(_open_store(store), address, as_json=as_json)
        return
    run = resume_job(id, _open_store(store), address, allows_stopped=stopped, alongside=alongside)
    print_submitted(run, address)
    emit({"id": run.id, "status": run.status()}, run.id, as_json=as_json)


def _resume_lost(store: Store, address: str | None, *, as_json: bool) -> None:
    from lmray.on_ray.jobs.resume import resume_lost_jobs

    resumed = []
    failed = []
    for outcome in resume_lost_jobs(store, address):
        record = outcome.record
        if outcome.run is not None:
            resumed.append({"id": outcome.run.id, "kind": record.kind, "name": record.name, "resumes": record.id})
        else:
            print_stderr(f"error: {record.id} is not resumed: {outcome.error}")
            failed.append({"id": record.id, "kind": record.kind, "name": record.name, "error": str(outcome.error)})

    table = format_table(("id", "kind", "name", "resumes"), [list(row.values()) for row in resumed])
    emit({"resumed": resumed, "failed": failed}, table if resumed else "no job was resumed", as_json=as_json)
    if failed:
        raise typer.Exit(1)


def _needs_cluster_store(address: str | None, store: str | None) -> bool:
    """Whether the user names a cluster and no store."""
    return address is not None and store is None and CLIENT.get() is None


def _make_arguments(command: str, flags: dict[str, bool], id: str | None = None) -> list[str]:
    """The command line that does the same on the cluster."""
    arguments = ["jobs", command, *(flag for flag, is_set in flags.items() if is_set)]
    if id is not None:
        arguments += ["--", id]
    return arguments


def _find_job(
    id: str, address: str | None, store: str | None, arguments: Sequence[str], *, must_be_sure: bool = False
) -> Run | JobRecord:
    """The cluster's submission that `id` means, or else the store's record. If that takes the cluster's store, runs
    `arguments` there and exits. While that cluster is down, this machine's store stands in for its own, with a note;
    `must_be_sure` raises RemoteError instead."""
    if works_locally():
        record = _find_stored(store, id)
        if record is None:
            print_store(store)
            raise ConfigError(f"job `{id}`", "is not in this store", hint="`lmray jobs list --local` lists its jobs")
        return record

    from lmray.on_ray.jobs.submission import find

    try:
        run = find(id, address)
    except (ConfigError, RemoteError) as error:
        if isinstance(error, ConfigError) and _needs_cluster_store(address, store):
            run_on_cluster(arguments, address)
        is_down = isinstance(error, RemoteError)
        if is_down and must_be_sure and _needs_cluster_store(address, store):
            raise
        if (record := _find_stored(store, id)) is None:
            if not is_down:
                print_store(store)
            raise
        if is_down and address is not None:
            _note_outage(error, store)
        return record

    if run.id == id or not run.id.startswith(id) or (run.info().metadata or {}).get("lmray.name") == id:
        return run

    # Only a prefix has matched. It may be the id or the name of a job that this cluster has never had.
    if _needs_cluster_store(address, store):
        run_on_cluster(arguments, address)
    try:
        record = _find_stored(store, id)
    except ConfigError:  # the store has more jobs with this prefix
        return run
    if record is not None and id in (record.id, record.name) and record.id != run.id:
        return record
    return run


def _note_outage(error: Exception, store: str | None) -> None:
    location = _open_store(store).location
    print_stderr(f"note: this is from the store {location}, not from the cluster: {str(error).splitlines()[0]}")


def _fetch_logs(run: Run) -> str:
    """Empty if the job has ended, and its node is gone."""
    try:
        return run.logs()
    except RemoteError:
        if not run.info().status.is_terminal():
            raise
        return ""


def _print_worker_logs(job: Run | JobRecord) -> None:
    """Prints each worker's log under a heading, one at a time, since a large job's logs may not fit into memory."""
    from lmray.launcher.state import JobRecord
    from lmray.on_ray.dashboard.worker_logs import fetch_worker_log, fetch_workers
    from lmray.on_ray.jobs.client import query_dashboard

    where = f"job `{job.id}`"
    hint = f"`lmray jobs logs {job.id}` has the workers' warnings and errors"
    if isinstance(job, JobRecord):
        raise ConfigError(where, "is not on a cluster that responds here, which alone has its workers' logs", hint=hint)

    fetch = partial(query_dashboard, job.client)
    node_id = job.info().driver_node_id
    places = [] if node_id is None else fetch_workers(job.id, node_id, fetch)
    if places is None:
        raise RemoteError(where, "its workers are unknown: its node is gone, or it has not listed them", hint=hint)
    if not places:
        print_stderr(f"note: job {job.id} has started no worker; `lmray endpoints logs` shows an endpoint's replicas")

    for place in places:
        typer.echo(f"==> {place.name} on {place.address} <==")
        for text in fetch_worker_log(place, fetch):
            typer.echo(text, nl=False)


def _find_unrecorded_resume(run: Run) -> str | None:
    """`TIME-ID` of the record that the ended `run` resumes, if the store may not know that `run` has taken over."""
    from lmray.launcher.records import RESUMES_KEY

    resumed = (run.info().metadata or {}).get(RESUMES_KEY)
    if resumed is None:
        return None
    record = run.read_record()
    if record is not None and record.has_job_file:
        return None
    return resumed


def _is_taken_over(record: JobRecord, address: str | None, store: str | None) -> bool:
    """Whether the submission that has claimed `record` exists, or may be about to."""
    from lmray.launcher.listing import read_stored_jobs
    from lmray.launcher.records import LOST_AFTER_S
    from lmray.launcher.resumption import find_successor
    from lmray.on_ray.jobs.submission import list_jobs

    stored, _ = read_stored_jobs(_open_store(store), limit=None)
    if find_successor(record, stored) is not None:
        return True
    if works_locally():  # only a cluster could say that the submission is gone
        return True
    with suppress(RemoteError):
        for info in list_jobs(address):
            if info.submission_id == record.resumed_as:
                return not info.status.is_terminal()
    return abs(time.time() - record.resumed_at) < LOST_AFTER_S


def _stop_stored(record: JobRecord, address: str | None, store: str | None, *, is_gone: bool = False) -> str:
    """Returns the final state of a job that the cluster does not run. `is_gone`: Ray has seen its process end."""
    from lmray.launcher.resumption import give_up, give_up_resumed

    if not (record.has_ended or is_gone):
        raise _make_elsewhere_error(record)
    if record.resumed_as and _is_taken_over(record, address, store):
        hint = f"`lmray jobs stop {record.resumed_as}` stops that; if it is unknown, try again in three minutes"
        raise ConfigError(f"job `{record.id}`", f"was resumed as {record.resumed_as}", hint=hint)
    if record.has_ended and record.state != "lost":
        if record.resumes and not record.has_job_file:  # `--lost` would bring back the job that it resumed
            give_up_resumed(_open_store(store), record.resumes)
            print_store(store)
        print_stderr(f"job {record.id} has already ended")
        return record.state
    if not give_up(_open_store(store), record):
        hint = f"`lmray jobs status {record.id}` shows its state"
        raise ConfigError(f"job `{record.id}`", "has changed meanwhile, and is not stopped", hint=hint)
    print_store(store)
    return "stopped"


def _make_elsewhere_error(record: JobRecord) -> ConfigError:
    found = f"is {record.state} on {record.host}, as far as the store knows, and not on a cluster that responds here"
    if record.origin in ("local", "pipeline", ""):
        hint = f"`kill {record.pid}` on {record.host} stops it"
    else:
        hint = "name its cluster with --address; if that is gone, the job counts as lost within three minutes"
    return ConfigError(f"job `{record.id}`", found, hint=hint)


def _open_store(location: str | None) -> Store:
    from lmray.store.storage.store import open_store

    return open_store(location, retry=None)


@contextmanager
def _noting_store_errors() -> Iterator[None]:
    """A client outside the cluster may lack access to the store, and can do without it."""
    try:
        yield
    except (OSError, CapacityError, RemoteError) as error:
        print_stderr(f"note: the store's job records cannot be read: {error}")


def _find_stored(store: str | None, id: str, *, since: float | None = None) -> JobRecord | None:
    from lmray.launcher.listing import find_stored_job

    with _noting_store_errors():
        return find_stored_job(_open_store(store), id, since=since)
    return None


def _format_row(row: dict[str, Any], columns: Sequence[str] = COLUMNS) -> list[object]:
    from lmray.store.audit.owners import format_owner

    left = "-" if row["left_s"] is None else human_seconds(row["left_s"])
    doing = "-"
    if row["resumed_as"]:
        doing = f"resumed as {row['resumed_as']}"
    elif row["waits"]:
        doing = row["waits"]
    elif row["doing"]:
        doing = f"{row['doing']} {row['step']}/{row['steps'] or '?'}"
    cells = row | {"left": left, "owner": format_owner(row["owner"]), "lmray": row["lmray_version"], "doing": doing}
    cells["gpus"] = _format_gpus(row["gpus"])
    cells["borrowed"] = _format_gpus(row["borrowed_gpus"])
    return ["-" if cells[key] is None else cells[key] for key in columns]


def _format_gpus(count: float | None) -> str | None:
    return None if count is None else f"{count:g}"


def _format_status(row: dict[str, Any]) -> str:
    """Has one word for the state. Ray's status and message would add others, so the message is shown only where
    nothing else explains a failure."""
    hidden = {"status", "attempts", "resumed_as", "lmray_version", "preempted_by", "borrowed_gpus"}
    has_error = row["why"] is not None and not row["why"].endswith("see its result")
    if row["state"] != "failed" or has_error:
        hidden.add("message")
    if row["waits"]:
        hidden.add("waits" if row["preempted_by"] else "why")

    facts = {"id": row["id"], "state": row["state"]} | row | {"lmray": row["lmray_version"]}
    facts["gpus"] = _format_gpus(row["gpus"])
    if row["borrowed_gpus"]:
        facts["gpus"] = f"{facts['gpus']}, of which {_format_gpus(row['borrowed_gpus'])} borrowed"
    lines = [f"{key:<8} {value}" for key, value in facts.items() if value not in (None, "") and key not in hidden]
    lines += [_format_attempt(number, attempt) for number, attempt in enumerate(row["attempts"], 1)]
    return "\n".join(lines)


def _format_attempt(number: int, attempt: dict[str, Any]) -> str:
    start = "" if attempt["resumed_step"] is None else f", from step {attempt['resumed_step']}"
    end = attempt["cause"] or ("is running" if attempt["ended_at"] is None else "has ended")
    if failure := attempt["worker_failure"]:
        end += f"; last failure of a worker: {failure}"
    return f"attempt  {number}{start}: {end}"
