"""`lmray jobs`: the jobs of a store and of a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import Address, AsJson, emit, format_table, print_stderr
from lmray.cli.run import print_result_and_exit
from lmray.cli.submit import print_logs
from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.units import human_seconds

if TYPE_CHECKING:
    from lmray.launcher.state import JobRecord
    from lmray.on_ray.jobs.submission import Run

COLUMNS = ("id", "status", "kind", "name", "started", "seconds", "loss", "left", "doing")
MAX_RECORDS = 200
"""How many of the store's latest records a list reads."""
MAX_FINISHED = 20
"""How many records of the cluster's finished jobs it reads."""
app = typer.Typer(help="List jobs; follow or stop submitted ones.", no_args_is_help=True)
Id = Annotated[str, typer.Argument(metavar="ID", help="ID of a job, or a unique prefix of it.")]


@app.command("list")
def list_(
    address: Address = None,
    store: StoreOption = None,
    everything: Annotated[bool, typer.Option("--all", help=f"Not only the store's latest {MAX_RECORDS}.")] = False,
    as_json: AsJson = False,
) -> None:
    """List the jobs of the store and of the cluster, oldest first, with their progress or the reason they wait.

    With --address alone, only that cluster's for as long as it responds."""
    from lmray.launcher.listing import merge_jobs, read_stored_jobs
    from lmray.on_ray.jobs.submission import fetch_records, list_jobs
    from lmray.storage.store import open_store

    infos = []
    published = {}
    failure = None
    try:
        infos = list_jobs(address)
        finished = [info for info in infos if info.status.is_terminal()][-MAX_FINISHED:]
        published = fetch_records([info for info in infos if not info.status.is_terminal()] + finished, address)
    except RemoteError as error:
        failure = error
    stored = []
    if failure is not None or address is None or store is not None:
        with _noting_store_errors():
            stored, num_older = read_stored_jobs(
                open_store(store, retry=None), limit=None if everything else MAX_RECORDS
            )
            if num_older:
                print_stderr(f"note: --all also lists the store's {num_older:,} older job(s)")
    if failure is not None and not stored:
        raise failure
    if failure is not None:
        print_stderr(f"note: only the store's jobs are listed: {str(failure).splitlines()[0]}")
    rows = merge_jobs(infos, published, stored)
    emit({"jobs": rows}, format_table(COLUMNS, [_format_row(row) for row in rows]), as_json=as_json)


@app.command()
def status(id: Id, address: Address = None, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Show a job's progress, or why it is not running: its place in the queue, and its attempts with their causes."""
    from lmray.launcher.listing import merge_jobs
    from lmray.on_ray.jobs.submission import find

    row: dict[str, Any]
    try:
        run = find(id, address)
    except (ConfigError, RemoteError):
        if (record := _find_stored(store, id)) is None:
            raise
        row = merge_jobs([], {}, [record])[0] | {"message": ""}
    else:
        info = run.info()
        record = run.read_record() or _find_stored(store, run.id, since=(info.start_time or 0) / 1000)
        row = merge_jobs([info], {run.id: record} if record else {}, [])[0] | {"message": info.message or ""}
    lines = [f"{key:<8} {value}" for key, value in row.items() if value is not None and key != "attempts"]
    lines += [_format_attempt(number, attempt) for number, attempt in enumerate(row["attempts"], 1)]
    emit(row, "\n".join(lines), as_json=as_json)


@app.command()
def logs(
    id: Id,
    address: Address = None,
    follow: Annotated[bool, typer.Option("--follow", help="Stream new lines until the job ends.")] = False,
) -> None:
    """Print a job's logs."""
    run = _find_submitted(id, address)
    if follow:
        print_logs(run)
    else:
        typer.echo(run.logs(), nl=False)


@app.command()
def stop(id: Id, address: Address = None, as_json: AsJson = False) -> None:
    """Stop a job gracefully, with a checkpoint, and wait until it ends."""
    run = _find_submitted(id, address)
    if not run.stop():
        print_stderr(f"run {run.id} has already ended")
    final_status = run.wait()
    emit({"id": run.id, "status": final_status}, final_status, as_json=as_json)


@app.command()
def wait(id: Id, address: Address = None, as_json: AsJson = False) -> None:
    """Wait until a job ends, print its result and exit with its exit code."""
    print_result_and_exit(_find_submitted(id, address).result(), as_json=as_json)


@contextmanager
def _noting_store_errors() -> Iterator[None]:
    """A client outside the cluster may lack access to the store, and can do without it."""
    try:
        yield
    except (OSError, CapacityError, RemoteError) as error:
        print_stderr(f"note: the store's job records cannot be read: {error}")


def _find_stored(store: str | None, id: str, *, since: float | None = None) -> JobRecord | None:
    from lmray.launcher.listing import find_stored_job
    from lmray.storage.store import open_store

    with _noting_store_errors():
        return find_stored_job(open_store(store, retry=None), id, since=since)
    return None


def _find_submitted(id: str, address: str | None) -> Run:
    """Raises with the job's process if only the default store knows it."""
    from lmray.on_ray.jobs.submission import find

    try:
        return find(id, address)
    except ConfigError:
        if (record := _find_stored(None, id)) is None:
            raise
        hint = f"`lmray jobs status {record.id}` shows its state"
        hint += "" if record.has_ended else f"; `kill {record.pid}` on {record.host} stops it"
        raise ConfigError(f"run `{id}`", "was not submitted to this cluster", hint=hint) from None


def _format_row(row: dict[str, Any]) -> list[object]:
    left = "-" if row["left_s"] is None else human_seconds(row["left_s"])
    phase = f"{row['doing']} {row['step']}/{row['steps'] or '?'}" if row["doing"] else "-"
    cells = row | {"status": row["state"], "left": left, "doing": row["waits"] or phase}
    return ["-" if cells[key] is None else cells[key] for key in COLUMNS]


def _format_attempt(number: int, attempt: dict[str, Any]) -> str:
    start = "" if attempt["resumed_step"] is None else f", from step {attempt['resumed_step']}"
    end = attempt["cause"] or ("is running" if attempt["ended_at"] is None else "has ended")
    return f"attempt  {number}{start}: {end}"
