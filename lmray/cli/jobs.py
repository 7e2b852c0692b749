"""`lmray jobs`: the running and finished jobs of a cluster."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.output import Address, AsJson, emit, format_table, print_stderr
from lmray.cli.run import print_result_and_exit
from lmray.cli.submit import print_logs
from lmray.units import human_seconds

if TYPE_CHECKING:
    from lmray.on_ray.jobs.log_tail import SubmissionStatus

COLUMNS = ("id", "status", "kind", "name", "started", "seconds", "loss", "left", "doing")
FINAL_STATUSES = ("succeeded", "failed", "stopped")
app = typer.Typer(help="List, follow or stop submitted jobs.", no_args_is_help=True)
Id = Annotated[str, typer.Argument(metavar="ID", help="ID of a job, or a unique prefix of it.")]


@app.command("list")
def list_(address: Address = None, as_json: AsJson = False) -> None:
    """List the cluster's jobs, oldest first, with their progress or the reason they are queued."""
    from lmray.on_ray.jobs.log_tail import read_statuses
    from lmray.on_ray.jobs.submission import list_jobs

    infos = list_jobs(address)
    tails = read_statuses(infos, address)
    rows = [summarize_job(info) | get_progress(info, tails.get(str(info.submission_id))) for info in infos]
    emit({"jobs": rows}, format_table(COLUMNS, [_format_row(row) for row in rows]), as_json=as_json)


@app.command()
def status(id: Id, address: Address = None, as_json: AsJson = False) -> None:
    """Show a job's progress, or the reason it is queued."""
    from lmray.on_ray.jobs.log_tail import read_statuses
    from lmray.on_ray.jobs.submission import find

    info = find(id, address).info()
    tail = read_statuses([info], address).get(str(info.submission_id))
    row = summarize_job(info) | {"message": info.message or ""} | get_progress(info, tail)
    emit(row, "\n".join(f"{key:<8} {value}" for key, value in row.items() if value is not None), as_json=as_json)


@app.command()
def logs(
    id: Id,
    address: Address = None,
    follow: Annotated[bool, typer.Option("--follow", help="Stream new lines until the job ends.")] = False,
) -> None:
    """Print a job's logs."""
    from lmray.on_ray.jobs.submission import find

    run = find(id, address)
    if follow:
        print_logs(run)
    else:
        typer.echo(run.logs(), nl=False)


@app.command()
def stop(id: Id, address: Address = None, as_json: AsJson = False) -> None:
    """Stop a job gracefully, with a checkpoint, and wait until it ends."""
    from lmray.on_ray.jobs.submission import find

    run = find(id, address)
    if not run.stop():
        print_stderr(f"run {run.id} has already ended")
    final_status = run.wait()
    emit({"id": run.id, "status": final_status}, final_status, as_json=as_json)


@app.command()
def wait(id: Id, address: Address = None, as_json: AsJson = False) -> None:
    """Wait until a job ends, print its result and exit with its exit code."""
    from lmray.on_ray.jobs.submission import find

    print_result_and_exit(find(id, address).result(), as_json=as_json)


def get_progress(info: Any, tail: SubmissionStatus | None) -> dict[str, Any]:
    """Progress fields from a job's log, None where unknown. `state` is `waiting` while queued, otherwise its status."""
    status = info.status.value.lower()
    is_active = status not in FINAL_STATUSES
    state, wait_reason = tail and tail.progress, tail.wait_reason if tail and is_active else ""
    return {
        "state": "waiting" if wait_reason else status,
        "waits": wait_reason or None,
        "doing": state.what if state else None,
        "step": state.done if state else None,
        "steps": state.total if state else None,
        "loss": tail.loss if tail else None,
        "left_s": state.left_s if state and is_active else None,
    }


def _format_row(row: dict[str, Any]) -> list[object]:
    left = "-" if row["left_s"] is None else human_seconds(row["left_s"])
    phase = f"{row['doing']} {row['step']}/{row['steps'] or '?'}" if row["doing"] else "-"
    cells = row | {"status": row["state"], "left": left, "doing": row["waits"] or phase}
    return ["-" if cells[key] is None else cells[key] for key in COLUMNS]


def summarize_job(info: Any) -> dict[str, Any]:
    """Summary of Ray's job record, with `-` for unknown values. The start time is local."""
    metadata = info.metadata or {}
    started = (info.start_time or 0) / 1000
    ended = info.end_time / 1000 if info.end_time else time.time()
    return {
        "id": info.submission_id,
        "status": info.status.value.lower(),
        "kind": metadata.get("lmray.kind", "-"),
        "name": metadata.get("lmray.name", "-"),
        "started": time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(started)) if started else "-",
        "seconds": round(ended - started) if started else 0,
    }
