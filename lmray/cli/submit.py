"""`lmray submit`: runs a job on a cluster through the Ray Jobs API."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from lmray.cli.output import Address, AsJson, Overrides, Yes, can_ask, emit, emit_error, print_stderr
from lmray.cli.owners import confirm_restart_on_cluster
from lmray.cli.retraining import make_submit_command
from lmray.cli.run import VERSION_PREFIX, JobArgument, RestartOption, print_result_and_exit, print_summary
from lmray.errors import ConfigError, RemoteError
from lmray.launcher.command_line import RAISES_VARIABLE, submit_as
from lmray.result_details import Details
from lmray.store.storage.target import Need, find_target, get_named_cluster

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from lmray.context import Result
    from lmray.job import Job
    from lmray.launcher.summary import StoreAccess
    from lmray.on_ray.jobs.submission import Run

RESULT_START = '{"status": "'
"""How the line begins on which a submitted job prints its result."""


def submit(
    config: JobArgument,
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
    from lmray.job import load

    overrides = overrides or []
    options: dict[str, Any] = {"restart": True} if restart else {}
    options |= {} if retries is None else {"retries": retries}
    if upload:
        options["upload"] = True

    flags = {"--upload": upload, "--restart": restart, "--wait": wait, "--follow": follow}
    typed = [flag for flag, is_set in flags.items() if is_set]
    if retries is not None:
        typed.append(f"--retries={retries}")
    command = make_submit_command(config, overrides, address, typed)

    with tempfile.TemporaryDirectory() as scratch, submit_as(command):
        if config.startswith(VERSION_PREFIX):
            job_file, options["expected"] = _fetch_job_of_version(config, overrides, address, Path(scratch))
            job = load(job_file, *overrides)
        else:
            job = load(config, *overrides)
        run = _confirm_and_submit(job, address, options, yes=yes)

    from lmray.on_ray.jobs.cluster_version import warn_of_other_version

    print_submitted(run, address)
    warn_of_other_version(run.client)
    if follow:
        follow_and_exit(run, replace(find_cluster_access(address, job.storage), command=command), as_json=as_json)
    if wait:
        access = replace(find_cluster_access(address, job.storage), command=command)
        print_result_and_exit(run.result(), as_json=as_json, access=access)
    emit({"id": run.id, "status": run.status()}, run.id, as_json=as_json)


def _fetch_job_of_version(
    reference: str, overrides: Sequence[str], address: str | None, scratch: Path
) -> tuple[Path, Path]:
    """Writes the job file of a version's recipe, and the file of its expected inputs, below `scratch`."""
    from lmray.api.runner.downloads import download_recipe
    from lmray.launcher import remake

    folder = scratch / "recipe"
    storage = remake.find_storage(overrides)
    if address is None:  # this machine's Ray has this machine's store
        remake.fetch_recipe(reference, storage, folder)
    else:
        download_recipe(reference, folder, address=address, store=storage)
    return remake.write_job_file(folder, overrides, folder), folder / remake.EXPECTED_FILE


def _confirm_and_submit(job: Job, address: str | None, options: Mapping[str, Any], *, yes: bool) -> Run:
    from lmray.config import dump
    from lmray.on_ray.jobs.submission import submit as submit_job

    if "://" in (job.storage or ""):
        needs = f"the cluster needs credentials for {job.storage} in its own environment"
        print_stderr(f"note: {needs}; none are sent from here")
    if can_ask() and not yes:
        confirm_restart_on_cluster(dump(job), address, restart="restart" in options)
    return submit_job(job, address=address, **options)


def print_submitted(run: Run, address: str | None) -> None:
    option = ""
    if address is not None and not _is_default_cluster(address, "jobs"):
        option = f" --address {address}"
    print_stderr(f"job {run.id}: submitted")
    print_stderr(f"  to follow it: lmray jobs logs {run.id} --follow{option}")
    print_stderr(f"  to stop it:   lmray jobs stop {run.id}{option}")


def _is_default_cluster(address: str, need: Need, store: str | None = None) -> bool:
    """Whether a command without `--address` goes to `address` too."""
    try:
        return find_target(need, store=store).address == address
    except ConfigError:  # the saved cluster's file is damaged
        return False


def find_cluster_access(address: str | None, storage: str | None) -> StoreAccess:
    """How the user's next command reaches the store of a job that was submitted to `address`."""
    from lmray.launcher.summary import StoreAccess

    options = ["--store", storage] if storage else []
    address = address or get_named_cluster(os.environ)
    if address is None:  # this machine's Ray
        return StoreAccess(options)
    if not _is_default_cluster(address, "store", storage):
        options += ["--address", address]
    return StoreAccess(options, is_remote=True)


def follow_and_exit(run: Run, access: StoreAccess | None, *, as_json: bool) -> NoReturn:
    """Streams a submitted job's log to stderr, and prints its result. Raises RemoteError if the job has failed for a
    reason that its log does not end with."""
    printed = _stream_log(run)
    try:
        result = run.result()
    except RemoteError as error:
        if printed is None or printed.status != "failed":
            raise
        if printed.run:  # it has failed by a gate or a regression, and has scores
            print_summary(printed, access, to_stderr=True)
        elif Details.from_json(printed.details).error not in str(error):
            raise  # the log has shown an earlier attempt's error
        _exit_without_repeating(run, error, as_json=as_json)
    print_result_and_exit(result, as_json=as_json, access=access, is_followed=True)


def _exit_without_repeating(run: Run, error: RemoteError, *, as_json: bool) -> NoReturn:
    """Ends a command whose job has failed with `error`, which the lines above have explained."""
    from lmray.on_ray.jobs.submission import MISSING_PACKAGE_HINT

    if RAISES_VARIABLE in os.environ:  # a program catches the error
        raise error

    print_stderr(f"error: job `{run.id}` has failed; the cause is above")
    if MISSING_PACKAGE_HINT in str(error):  # only the client adds it
        print_stderr(f"  hint: {MISSING_PACKAGE_HINT}")
    if as_json:
        emit_error(str(error))
    raise typer.Exit(error.exit_code)


def print_logs(run: Run, access: StoreAccess | None = None) -> None:
    """Streams a submitted job's logs to stderr until it ends. A terminal gets the summary in place of the JSON."""
    if not sys.stderr.isatty():
        for chunk in run.follow():
            _write_log(chunk)
        return

    printed = _stream_log(run)
    if printed is not None and (printed.run or printed.status != "failed"):  # the log has shown an error already
        print_summary(printed, access, to_stderr=True)


def _stream_log(run: Run) -> Result | None:
    """Streams the job's log to stderr without the line of its result. Returns that result, if the job printed one."""
    result = None
    pending = ""
    for chunk in run.follow():
        *lines, pending = (pending + chunk).split("\n")  # a chunk may end in the middle of a line
        for line in lines:
            parsed = _parse_result(line)
            if parsed is None:
                _write_log(f"{line}\n")
            else:
                result = parsed
    _write_log(pending)
    return result


def _write_log(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


def _parse_result(line: str) -> Result | None:
    """The result that `lmray run --json` has printed on `line`; None for any other line."""
    from lmray.context import Result

    if not line.startswith(RESULT_START):
        return None
    try:
        fields = json.loads(line)
        if "error" in fields:  # it is on the lines before, as text
            fields["details"] = {"error": fields.pop("error")}
        return Result(**fields)
    except (ValueError, TypeError):  # the job's own code may print JSON too
        return None
