"""`lmray runs`: lists, shows, downloads and removes the runs of a store."""

from __future__ import annotations

import os
import shlex
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import CLIENT, AsJson, Yes, confirm_removal, emit, format_table, print_stderr
from lmray.cli.owners import CONFIRM_RESTART, confirm_archiving
from lmray.cli.run import find_store_access, format_for_terminal
from lmray.cli.targets import print_store
from lmray.common.units import human_bytes
from lmray.errors import ArtifactError, CapacityError, ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from lmray.launcher.summary import StoreAccess, Summary
    from lmray.store.runs.listing import RunSummary
    from lmray.store.storage.store import Store

app = typer.Typer(help="List, show, download and remove the runs of a store.", no_args_is_help=True)
MAX_LISTED = 20
MAX_RUNS = 200
COLUMNS = ("name", "kind", "state", "step", "loss", "size", "when", "owner")


@app.command("list")
def list_(
    store: StoreOption = None,
    everything: Annotated[bool, typer.Option("--all", help=f"Not only the latest {MAX_RUNS}.")] = False,
    as_json: AsJson = False,
) -> None:
    """List the latest runs, most recently updated last."""
    from lmray.store.runs.listing import list_newest_runs
    from lmray.store.storage.store import open_store

    runs, num_older = list_newest_runs(open_store(store), limit=None if everything else MAX_RUNS)
    if num_older:
        print_stderr(f"note: --all also lists the store's {num_older:,} older run(s)")
    rows = [[cells[key] for key in COLUMNS] for cells in map(_format_cells, runs)]
    text = format_table(COLUMNS, rows) if runs else "no runs yet"
    if not runs:
        print_store(store)
    emit({"runs": [_to_json(run) for run in runs]}, text, as_json=as_json)


@app.command()
def show(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Name of a run.")],
    store: StoreOption = None,
    as_json: AsJson = False,
) -> None:
    """Show a finished run's summary, or how far an unfinished run has come."""
    from lmray.launcher.summary import Line, read_stored_result, summarize
    from lmray.store.audit.owners import format_owner
    from lmray.store.runs.listing import find_run
    from lmray.store.storage.store import open_store

    opened = open_store(store)
    info = find_run(opened, run)
    place = f"{opened.location}/runs/{info.name}"
    if as_json:
        emit(_to_json(info) | {"place": place}, "", as_json=True)
        return

    cells = _format_cells(info)
    owner = f" by {format_owner(info.owner)}" if info.owner else ""
    facts = f"{info.kind or 'none yet'}{owner}, last written {cells['when']}, {cells['size']}"
    lines = [Line("job", facts), Line("run", code=place)]

    result = read_stored_result(opened, f"runs/{info.name}")
    if result is None:
        summary = _summarize_progress(info)
    else:
        summary = summarize(result, _find_access(store, opened.location))

    # The step that comes next stays the last line.
    own = [line for line in summary.lines if line.label not in ("run", "next")]
    steps = [line for line in summary.lines if line.label == "next"]
    typer.echo(format_for_terminal(replace(summary, lines=[*own, *lines, *steps])))


def _summarize_progress(run: RunSummary) -> Summary:
    """The summary of a run that has no result."""
    from lmray.launcher.summary import Line, Summary, Table, format_value
    from lmray.store.metrics.names import get_metric

    status = run.state if run.step is None else f"{run.state} at step {run.step:,}"
    latest = []
    for name, value in run.metrics.items():
        is_score = name.startswith("eval.") and get_metric(name).better
        if (name == "train.loss" or is_score) and value is not None:  # the log has null for what is not finite
            latest.append(f"{name} {format_value(name, value)}")
    lines = [Line("latest", ", ".join(latest))] if latest else []

    if run.state == "unfinished":
        lines.append(Line("next", "running the same job again resumes the run"))
    elif run.state == "removing":
        lines.append(Line("next", f"`lmray runs remove {run.name}` finishes an interrupted removal"))
    elif run.state == "failed":
        status += ": the training has diverged"
        advice = "inspect the rows that diverged.json names, or lower `train.learning_rate` under another `name`"
        lines.append(Line("next", advice))
    return Summary(status, Table(), lines)


def _find_access(store: str | None, location: str) -> StoreAccess:
    """How the user's next command reaches the store at `location`, for which `--store` was `store`."""
    from lmray.launcher.summary import StoreAccess

    if CLIENT.get() is not None:  # the head does not know the address by which the client reaches it
        options = ["--store", store] if store else []
        return StoreAccess(options, is_remote=True, comment="with --address, if you gave one")
    return replace(find_store_access(store), is_remote="://" in location)


@app.command()
def download(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Name of a run.")],
    paths: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PATH ...]",
            help="Files, folders or patterns in the run folder; `.` is all. Default: the files outside subfolders.",
        ),
    ] = None,
    *,
    out: Annotated[Path, typer.Option(metavar="FOLDER", help="Folder of this machine to write to.")],
    force: Annotated[bool, typer.Option("--force", help="Replace files that have other content.")] = False,
    store: StoreOption = None,
    as_json: AsJson = False,
) -> None:
    """Copy files of a run to this machine; from a cluster, up to 8 GiB at once.

    best.yaml or job.yaml comes with its uploaded data and plug-ins, so that it runs again."""
    from lmray.api.runner.downloads import DOWNLOAD, suggest_direct_access
    from lmray.launcher import run_download
    from lmray.store.metrics.display import display_progress
    from lmray.store.storage.parcel import stage_files
    from lmray.store.storage.store import open_store

    opened = open_store(store)
    available = run_download.list_run_files(opened, run)
    files = run_download.select_files(run, available, paths or ())
    job_file = next((name for name in run_download.JOB_FILES if name in files), None)
    inputs = run_download.find_job_inputs(opened, run, available, job_file) if job_file else {}
    files = inputs | files
    num_bytes = sum(file.num_bytes for file in files.values())

    with display_progress() as progress:
        if (to_client := DOWNLOAD.get()) is not None:
            hint = f"name fewer files; {suggest_direct_access(opened.location)}"
            to_client.check_size(f"run `{run}`", num_bytes, hint=hint)
            run_download.copy_files(opened, files, to_client.folder, progress)
        else:
            with stage_files(out, overwrite=force) as staged:
                run_download.copy_files(opened, files, staged, progress)

    others = {path: file for path, file in available.items() if path not in files}
    if others and not paths:
        print_stderr(f"note: these come only if you name them: {' '.join(run_download.list_entries(others))}")
    if job_file and inputs:
        print_stderr(f"note: `{_format_submit_command(out / job_file)}` submits it with its data")
    value = {"run": run, "folder": str(out), "files": sorted(files), "bytes": num_bytes}
    emit(value, "\n".join(str(out / path) for path in sorted(files)), as_json=as_json)


def _format_submit_command(job_file: Path) -> str:
    """The command that submits `job_file` to the cluster that it came from."""
    from lmray.launcher.command_line import COMMAND_VARIABLE, CommandLine

    options = []
    if COMMAND_VARIABLE in os.environ:
        options = CommandLine.decode(os.environ[COMMAND_VARIABLE]).options
    return shlex.join(["lmray", "submit", str(job_file), "--upload", *options])


@app.command()
def remove(
    runs: Annotated[list[str], typer.Argument(metavar="RUN ...", help="Names of runs.")],
    yes: Yes = False,
    store: StoreOption = None,
    as_json: AsJson = False,
    force: Annotated[
        bool, typer.Option("--force", help="With --yes: also remove a run whose version holds a stage.")
    ] = False,
) -> None:
    """Remove runs and their checkpoints, but not their artifacts. Shows the space it frees and asks first."""
    from lmray.launcher.removal.reader import StoreReader, explain_read_errors
    from lmray.launcher.removal.references import References
    from lmray.launcher.removal.run_files import list_kept_files, remove_runs
    from lmray.launcher.removal.runs import check_runs_unneeded
    from lmray.store.audit.owners import is_colleague
    from lmray.store.storage.store import open_store

    opened = open_store(store)
    with explain_read_errors(opened):
        selected = _select_for_removal(opened, list(dict.fromkeys(runs)))
    if running := [run.name for run in selected if run.state == "running"]:
        hint = "stop it first: Ctrl-C where it runs, or `lmray jobs stop ID`"
        raise CapacityError(f"run `{running[0]}`", "is running", hint=hint)
    names = [run.name for run in selected]
    reader = StoreReader(opened)
    references = References(reader)
    known_jobs = {job.id for job in references.jobs}
    check_runs_unneeded(reader, names)
    stages = {run.name: references.list_stages_made_by(run.name) for run in selected if run.state != "removing"}
    warning = _warn_of_stages(stages, is_unasked=yes and not force)
    with explain_read_errors(opened):
        kept = {name: list_kept_files(opened, name) for name in names}

    total = sum(run.num_bytes for run in selected)
    for run in selected:
        cells = _format_cells(run)
        artifact_note = f"; artifact {run.artifact} is not removed" if run.artifact else ""
        resume_note = "; it cannot be resumed afterwards" if run.state in ("unfinished", "stopped") else ""
        owner_note = f" by {cells['owner']}" if is_colleague(run.owner) else ""
        print_stderr(
            f"{run.name}  {cells['kind']}{owner_note}, {run.state}, {cells['size']}{artifact_note}{resume_note}"
        )
        if paths := kept[run.name]:
            listed = ", ".join(paths[:MAX_LISTED]) + (", ..." if len(paths) > MAX_LISTED else "")
            print_stderr(
                f"  {len(paths)} file(s) stay, since lmray did not write them, or they may be edited: {listed}"
            )
            sizes = opened.sizes(f"runs/{run.name}")
            total -= sum(sizes.get(f"runs/{run.name}/{path}", 0) for path in paths)
    confirm_removal(f"{warning}Remove {', '.join(names)}? It frees {human_bytes(total)}.", yes=yes)

    remove_runs(reader, names, known_jobs=known_jobs)
    value = {"removed": names, "bytes": total, "kept": {name: paths for name, paths in kept.items() if paths}}
    emit(value, f"removed {', '.join(names)}, freed {human_bytes(total)}", as_json=as_json)


def _warn_of_stages(stages: Mapping[str, Sequence[str]], *, is_unasked: bool) -> str:
    """Returns the sentences that go before the question, for the runs whose versions hold `stages`.

    Raises ArtifactError for such a run if nobody would see the question.
    """
    warning = ""
    for run, held in stages.items():
        if not held:
            continue
        found = f"made {' and '.join(held)}, and has the report and the answers that `lmray endpoints check` needs"
        if is_unasked:
            hint = "`lmray gc --older-than 0` frees its checkpoints; to remove all of it, add `--force`"
            raise ArtifactError(f"run `{run}`", found, hint=hint)
        warning += f"Run `{run}` {found}. "
    return warning


def _select_for_removal(store: Store, names: list[str]) -> list[RunSummary]:
    """Raises ArtifactError for an unknown name, unless the command repeats an interrupted one that has removed it."""
    from lmray.store.runs.listing import RUNS_FOLDER, find_run
    from lmray.store.runs.written import RunFiles

    selected = []
    unknown = []
    for name in names:
        try:
            selected.append(find_run(store, name))
        except ArtifactError as error:
            unknown.append(error)

    # The mark is the last file to go, and leaves an empty folder.
    if any(run.state == "removing" or not store.list_stamps(f"{RUNS_FOLDER}/{run.name}") for run in selected):
        files = {run.name: RunFiles(store, f"{RUNS_FOLDER}/{run.name}") for run in selected}
        return [run for run in selected if files[run.name].list_own() or not files[run.name].kept]
    if unknown:
        raise unknown[0]
    return selected


@app.command(CONFIRM_RESTART, hidden=True)
def confirm_restart(runs: list[str], restart: bool = False, store: StoreOption = None) -> None:
    """Ask if one of the runs is a colleague's. It changes nothing."""
    confirm_archiving(runs, store, restart=restart)


@app.command("fetch-recipe", hidden=True)
def fetch_recipe(reference: str, store: StoreOption = None) -> None:
    """Send the recipe of a version, with its uploaded data, to `lmray submit artifact:NAME@VERSION`."""
    from lmray.api.runner.downloads import DOWNLOAD, FETCH_RECIPE
    from lmray.launcher import remake

    to_client = DOWNLOAD.get()
    if to_client is None:
        raise ConfigError(f"lmray runs {FETCH_RECIPE}", "is only for lmray itself", hint=f"lmray submit {reference}")
    remake.fetch_recipe(reference, store, to_client.folder)


def _to_json(run: RunSummary) -> dict[str, Any]:
    return {"bytes" if key == "num_bytes" else key: value for key, value in asdict(run).items()}


def _format_cells(run: RunSummary) -> dict[str, str]:
    from lmray.store.audit.owners import format_owner

    return {
        "name": run.name,
        "kind": run.kind or "-",
        "state": run.state,
        "step": "-" if run.step is None else str(run.step),
        "loss": "-" if run.loss is None else f"{run.loss:.4f}",
        "size": human_bytes(run.num_bytes),
        "when": time.strftime("%Y-%m-%d %H:%M", time.localtime(run.time)) if run.time else "-",
        "owner": format_owner(run.owner),
    }
