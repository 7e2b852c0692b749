"""`lmray evaluate`: compares models on one dataset, by metrics or by human review."""

from __future__ import annotations

import re
import shlex
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import (
    CLIENT,
    AsJson,
    TrustRemoteCode,
    clean_stdout,
    emit,
    format_yaml,
    print_stderr,
)
from lmray.common.redaction import redact_urls
from lmray.errors import ArtifactError, ConfigError, did_you_mean
from lmray.store.run_folder import RunFolder

if TYPE_CHECKING:
    from lmray.store.runs.storage import RunStorage

Targets = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="TARGET...",
        help="`base` (the base model), NAME, NAME@STAGE, NAME@VERSION, a folder, or a chat server as "
        "`server:model=NAME:url=URL:api_key_file=FILE`. With --votes: the run.",
    ),
]
Data = Annotated[list[str] | None, typer.Option(help="Evaluation data: a file, glob, folder or pypi:PACKAGE.")]
Tasks = Annotated[
    str,
    typer.Option(
        help="Comma-separated tasks, with settings after a colon: `bleu:tokenize=char,loss`. Default: by the kind of "
        "the answers."
    ),
]
MappingOption = Annotated[
    str | None, typer.Option(help="Data format: a mapping's name, or columns like `prompt=question,completion=answer`.")
]
MaxExamples = Annotated[
    int | None, typer.Option(min=1, help="Maximum number of examples, spread evenly over the data. Default: all.")
]


def evaluate(
    targets: Targets = None,
    tasks: Tasks = "",
    data: Data = None,
    model: Annotated[
        str | None,
        typer.Option(help="Base model of `base` and of all adapters. Default: the targets' own base models."),
    ] = None,
    mapping: MappingOption = None,
    split: Annotated[
        float | None, typer.Option(help="Fraction of the data to evaluate on. Default: all of it.")
    ] = None,
    by: Annotated[
        str | None, typer.Option(help="With --split: keep rows with the same value in this column together.")
    ] = None,
    by_prompt: Annotated[
        bool, typer.Option("--by-prompt", help="With --split: keep rows with the same prompt together.")
    ] = False,
    stratify: Annotated[
        bool, typer.Option("--stratify", help="With --split: split by label. Default: if a target's training did.")
    ] = False,
    max_examples: MaxExamples = None,
    max_new_tokens: Annotated[
        int | None,
        typer.Option(min=1, help="Maximum completion tokens. Default: twice the longest reference, at least 128."),
    ] = None,
    name: Annotated[str | None, typer.Option(help="Name of the run. Default: derived from the targets.")] = None,
    engine: Annotated[
        str | None,
        typer.Option(help="Engine that runs the model, with settings like a task's: `vllm:max_length=4096`."),
    ] = None,
    gpus: Annotated[
        int | None, typer.Option(min=0, help="Number of GPUs. Default: none; with `--engine vllm`, this machine's.")
    ] = None,
    review: Annotated[
        str | None, typer.Option(metavar="RUN", help="Write an HTML page for human review of a run's completions.")
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="With --review: output file. Default: sheet.html in the run.")
    ] = None,
    seed: Annotated[int, typer.Option(help="With --review: seed for the left-right order.")] = 0,
    votes: Annotated[Path | None, typer.Option(help="Votes file from a review page, to add to the run.")] = None,
    accept: Annotated[
        str | None,
        typer.Option(metavar="VERSION", help="Make the scores of a version's failed regression checks their baseline."),
    ] = None,
    store: StoreOption = None,
    as_json: AsJson = False,
    trust_remote_code: TrustRemoteCode = False,
    submit_only: Annotated[bool, typer.Option("--submit-only", hidden=True)] = False,
) -> None:
    """Evaluate and compare models, or have people review their completions."""
    if review is not None:
        _write_review(review, out, store=store, seed=seed, max_examples=max_examples, as_json=as_json)
    elif votes is not None:
        _add_votes(votes, targets or [], store=store, as_json=as_json)
    elif accept is not None:
        _accept_regressions(accept, store=store, as_json=as_json)
    else:
        from lmray.cli.run import run_supervised

        arguments = (targets or (), tasks, data or (), model, mapping, split, by)
        arguments += (max_examples, max_new_tokens, name, by_prompt, engine, gpus, trust_remote_code, stratify, store)
        if CLIENT.get() is not None:
            _submit_evaluation(arguments, as_json=as_json, submit_only=submit_only)
        run_supervised(_run_evaluation, (arguments, as_json), {"kind": "evaluate"}, as_json=as_json)


def _submit_evaluation(arguments: tuple[Any, ...], *, as_json: bool, submit_only: bool) -> NoReturn:
    """With --address: the job is made here on the head, which sees the store, and then waits in the queue.

    With `submit_only`, only the job's id is printed: `lmray.compare` waits for the job itself.
    """
    from lmray.cli.submit import follow_and_exit, print_submitted
    from lmray.config.paths import is_relative
    from lmray.evaluate.command import EvaluateCommand, make_job
    from lmray.launcher.summary import StoreAccess
    from lmray.on_ray.jobs.submission import submit

    command = EvaluateCommand(*arguments)
    with clean_stdout(as_json):
        job = make_job(command)
    if command.gpus is None and job.engine is not None and job.engine.spans_gpus:
        raise ConfigError("--gpus", "is required for this engine on a cluster", hint="add `--gpus 1`")

    was_sent = any(map(is_relative, command.data))
    if was_sent and any(source.startswith(("/", "~")) for source in command.data):  # those would be uploaded too
        hint = "give relative paths for files of your machine, or absolute ones for the cluster's"
        raise ConfigError("--data", "names files of both your machine and the cluster", hint=hint)

    run = submit(job, upload=was_sent)
    if submit_only:
        emit({"id": run.id}, run.id, as_json=as_json)
        raise typer.Exit

    print_submitted(run, None)
    options = ["--store", command.store] if command.store else []
    # The head does not know the address by which the client reaches it.
    access = StoreAccess(options, is_remote=True, comment="with --address, if you gave one")
    follow_and_exit(run, access, as_json=as_json)


def _run_evaluation(arguments: tuple[Any, ...], as_json: bool) -> None:
    from lmray.cli.run import print_result_and_exit, run_to_completion
    from lmray.evaluate.command import EvaluateCommand, make_job

    with clean_stdout(as_json):
        result = run_to_completion(make_job(EvaluateCommand(*arguments)))
    if result.status == "succeeded" and as_json:  # otherwise the summary names it
        print_stderr(f"comparison: {result.run}/{RunFolder.COMPARISON}")
    print_result_and_exit(result, as_json=as_json)


def _accept_regressions(ref: str, *, store: str | None, as_json: bool) -> None:
    from lmray.evaluate.recheck import accept_regressions
    from lmray.store.artifacts.artifact import Artifacts
    from lmray.store.storage.store import open_store

    accepted = accept_regressions(Artifacts(open_store(store)), ref)
    version = accepted[0].version
    checks = [Path(evaluation.run).name for evaluation in accepted]
    text = f"{version}: its latest scores are now the baseline of {', '.join(checks)}"
    emit({"version": version, "checks": checks}, text, as_json=as_json)


def _write_review(
    run: str, out: Path | None, *, store: str | None, seed: int, max_examples: int | None, as_json: bool
) -> None:
    from lmray.evaluate.review import SHEET, write_sheet

    storage = _find_run(run, store)
    sheet = out or storage.folder / SHEET
    count = write_sheet(storage.folder, sheet, seed=seed, max_examples=max_examples)
    storage.push()
    option = f" --store {shlex.quote(redact_urls(store))}" if store else ""
    print_stderr(f"{count} prompts; next: lmray evaluate --votes FILE {run}{option}")
    emit({"sheet": str(sheet), "questions": count, "run": str(storage.folder)}, str(sheet), as_json=as_json)


def _add_votes(votes: Path, runs: list[str], *, store: str | None, as_json: bool) -> None:
    from lmray.evaluate.review import count_votes

    if len(runs) != 1:
        raise ConfigError("--votes", f"{len(runs)} runs given", allowed="one: lmray evaluate --votes FILE RUN")
    run = runs[0]
    storage = _find_run(run, store)
    if (archive := _find_archive_with_sheet(run, storage, votes, store)) is not None:
        storage = archive
        run = str(archive.folder) if Path(run).expanduser().is_dir() else archive.folder.name
        print_stderr(f"note: these votes are of an earlier evaluation, and are added to its run, `{run}`")

    try:
        review = asdict(count_votes(storage.folder, votes))
    finally:  # votes on completions that have changed since are kept too
        storage.push()
    emit({"run": run, "human_review": review}, format_yaml(review), as_json=as_json)


def _find_archive_with_sheet(run: str, storage: RunStorage, votes: Path, store: str | None) -> RunStorage | None:
    """The latest archive `NAME.N` of the run that has the sheet of `votes`, unless the run itself has that sheet."""
    from lmray.evaluate.review import has_sheet
    from lmray.store.storage.store import open_store

    if has_sheet(storage.folder, votes):
        return None
    if Path(run).expanduser().is_dir():
        names = [path.name for path in storage.folder.parent.iterdir()]
    else:
        names = open_store(store).folders("runs")

    matches = (re.fullmatch(rf"{re.escape(storage.folder.name)}\.([0-9]+)", name) for name in names)
    for match in sorted(filter(None, matches), key=lambda match: int(match[1]), reverse=True):
        archive = storage.sibling(match[0])
        archive.pull()
        if has_sheet(archive.folder, votes):
            return archive
    return None


def _find_run(run: str, location: str | None) -> RunStorage:
    """Storage of a run, given as a folder or by name."""
    from lmray.store.runs.storage import FolderRunStorage, pull_named_run
    from lmray.store.storage.store import open_store

    folder = Path(run).expanduser()
    if (storage := FolderRunStorage(folder) if folder.is_dir() else pull_named_run(run, location)) is not None:
        return storage
    store = open_store(location)
    names = store.folders("runs")
    problem = f"neither a folder nor a run in {store.location}/runs"
    raise ArtifactError(f"run `{run}`", problem, allowed=", ".join(names) or None, hint=did_you_mean(run, names))
