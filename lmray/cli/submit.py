"""`lmray submit`: runs a job on a cluster through the Ray Jobs API."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.output import Address, AsJson, Overrides, Yes, can_ask, emit, print_stderr
from lmray.cli.owners import confirm_restart_on_cluster
from lmray.cli.retraining import make_submit_command
from lmray.cli.run import ConfigArgument, RestartOption, print_result_and_exit
from lmray.launcher.command_line import submit_as

if TYPE_CHECKING:
    from lmray.on_ray.jobs.submission import Run


def submit(
    config: ConfigArgument,
    overrides: Overrides = None,
    address: Address = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until it ends and print the result.")] = False,
    follow: Annotated[bool, typer.Option("--follow", help="Stream its logs, then print the result.")] = False,
    restart: RestartOption = False,
    retries: Annotated[
        int | None, typer.Option(min=0, help="Maximum restarts after the job's driver dies unexpectedly. Default: 3.")
    ] = None,
    upload: Annotated[
        bool, typer.Option("--upload", help="Send the job's local data files and folders along, up to 90 MiB.")
    ] = False,
    as_json: AsJson = False,
    yes: Yes = False,
) -> None:
    """Submit a job to a cluster through the Ray Jobs API. A job that is already running is not started twice."""
    from lmray.config import dump
    from lmray.job import load

    job = load(config, *(overrides or ()))
    from lmray.on_ray.jobs.cluster_version import warn_of_other_version
    from lmray.on_ray.jobs.submission import submit as submit_job

    options: dict[str, Any] = {"restart": True} if restart else {}
    options |= {} if retries is None else {"retries": retries}
    if upload:
        options["upload"] = True
    if "://" in (job.storage or ""):
        needs = f"the cluster needs credentials for {job.storage} in its own environment"
        print_stderr(f"note: {needs}; none are sent from here")
    if can_ask() and not yes:
        confirm_restart_on_cluster(dump(job), address, restart=restart)

    flags = {"--upload": upload, "--restart": restart, "--wait": wait, "--follow": follow}
    typed = [flag for flag, is_set in flags.items() if is_set]
    if retries is not None:
        typed.append(f"--retries={retries}")
    with submit_as(make_submit_command(config, overrides or (), address, typed)):
        run = submit_job(job, address=address, **options)
    print_submitted(run, address)
    warn_of_other_version(run.client)
    if follow:
        print_logs(run)
    if wait or follow:
        print_result_and_exit(run.result(), as_json=as_json)
    else:
        emit({"id": run.id, "status": run.status()}, run.id, as_json=as_json)


def print_submitted(run: Run, address: str | None) -> None:
    option = "" if address is None else f" --address {address}"
    shows = f"`lmray jobs logs {run.id} --follow{option}` shows it"
    print_stderr(f"job {run.id}: {shows}, `lmray jobs stop {run.id}{option}` stops it")


def print_logs(run: Run) -> None:
    """Streams a submitted job's logs to stderr until it ends."""
    for chunk in run.follow():
        sys.stderr.write(chunk)
        sys.stderr.flush()
