"""`lmray jobs`: what runs and ran on a cluster."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.output import Address, AsJson, emit, say, table
from lmray.cli.run import report
from lmray.cli.submit import print_logs
from lmray.units import human_seconds

if TYPE_CHECKING:
    from lmray.on_ray.jobs.log_tail import Said

HEAD = ("id", "status", "kind", "name", "started", "seconds", "loss", "left", "doing")
ENDED = ("succeeded", "failed", "stopped")
app = typer.Typer(help="Look at submitted jobs, follow them or stop them.", no_args_is_help=True)
Id = Annotated[str, typer.Argument(metavar="ID", help="Id of a run, or its first letters.")]


@app.command("list")
def list_(address: Address = None, as_json: AsJson = False) -> None:
    """List the runs of the cluster, oldest first: how far each is, or what it waits for."""
    from lmray.on_ray.jobs.log_tail import said
    from lmray.on_ray.jobs.submission import list_jobs

    found = list_jobs(address)
    told = said(found, address)
    rows = [facts(info) | progress(info, told.get(str(info.submission_id))) for info in found]
    emit({"jobs": rows}, table(HEAD, [_cells(row) for row in rows]), as_json=as_json)


@app.command()
def status(id: Id, address: Address = None, as_json: AsJson = False) -> None:
    """Show what a run is doing, or what it waits for."""
    from lmray.on_ray.jobs.log_tail import said
    from lmray.on_ray.jobs.submission import find

    info = find(id, address).info()
    told = said([info], address).get(str(info.submission_id))
    row = facts(info) | {"message": info.message or ""} | progress(info, told)
    shown = {key: value for key, value in row.items() if value is not None}
    emit(row, "\n".join(f"{key:<8} {value}" for key, value in shown.items()), as_json=as_json)


@app.command()
def logs(
    id: Id,
    address: Address = None,
    follow: Annotated[bool, typer.Option("--follow", help="Show new lines until the run ends.")] = False,
) -> None:
    """Show what a run printed."""
    from lmray.on_ray.jobs.submission import find

    run = find(id, address)
    if follow:
        print_logs(run)
    else:
        typer.echo(run.logs(), nl=False)


@app.command()
def stop(id: Id, address: Address = None, as_json: AsJson = False) -> None:
    """Stop a run after it has saved. Waits for its end."""
    from lmray.on_ray.jobs.submission import find

    run = find(id, address)
    if not run.stop():
        say(f"run {run.id} had ended already")
    ended = run.wait()
    emit({"id": run.id, "status": ended}, ended, as_json=as_json)


@app.command()
def wait(id: Id, address: Address = None, as_json: AsJson = False) -> None:
    """Wait until a run ends. Prints its result and exits with its code."""
    from lmray.on_ray.jobs.submission import find

    report(find(id, address).result(), as_json=as_json)


def progress(info: Any, said: Said | None) -> dict[str, Any]:
    """What a job says of itself; None where it says nothing of that. `state` is `waiting` before its turn, else as
    `status`."""
    status = info.status.value.lower()
    goes_on = status not in ENDED
    standing, waits = said and said.standing, said.waits if said and goes_on else ""
    return {
        "state": "waiting" if waits else status,
        "waits": waits or None,
        "doing": standing.what if standing else None,
        "step": standing.done if standing else None,
        "steps": standing.total if standing else None,
        "loss": said.loss if said else None,
        "left_s": standing.left_s if standing and goes_on else None,
    }


def _cells(row: dict[str, Any]) -> list[object]:
    """What people read of a job: the words of `HEAD`."""
    left = "-" if row["left_s"] is None else human_seconds(row["left_s"])
    doing = f"{row['doing']} {row['step']}/{row['steps'] or '?'}" if row["doing"] else "-"
    shown = row | {"status": row["state"], "left": left, "doing": row["waits"] or doing}
    return ["-" if shown[key] is None else shown[key] for key in HEAD]


def facts(info: Any) -> dict[str, Any]:
    """The fields of Ray's job record that people ask for; what is not known is `-`. Times: local, seconds."""
    metadata = info.metadata or {}
    began = (info.start_time or 0) / 1000
    ended = info.end_time / 1000 if info.end_time else time.time()
    return {
        "id": info.submission_id,
        "status": info.status.value.lower(),
        "kind": metadata.get("lmray.kind", "-"),
        "name": metadata.get("lmray.name", "-"),
        "started": time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(began)) if began else "-",
        "seconds": round(ended - began) if began else 0,
    }
