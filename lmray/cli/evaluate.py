"""`lmray evaluate`: models side by side on one data set, by tasks and by people."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.output import AsJson, clean_stdout, emit, say, yaml_text

if TYPE_CHECKING:
    from lmray.runs.storage import Home

Targets = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="TARGET...",
        help="`base` (the untouched model), NAME, NAME@STAGE, NAME@VERSION or a folder. With --votes: the run.",
    ),
]
Data = Annotated[list[str] | None, typer.Option(help="Data to measure on: a file, glob, folder or pypi:PACKAGE.")]
Tasks = Annotated[
    str, typer.Option(help="Tasks, separated by commas, with settings after a colon: `bleu:tokenize=char,loss`.")
]
Mapping = Annotated[
    str | None, typer.Option(help="How rows are read: a mapping, or columns like `prompt=question,completion=answer`.")
]
MaxExamples = Annotated[
    int | None, typer.Option(min=1, help="How many questions to ask, spread evenly over the data. Default: all.")
]


def evaluate(
    targets: Targets = None,
    tasks: Tasks = "",
    data: Data = None,
    model: Annotated[str | None, typer.Option(help="Base model. Default: that of the first artifact.")] = None,
    mapping: Mapping = None,
    split: Annotated[
        float | None, typer.Option(help="Measure on this fraction of the data alone. Default: all of it.")
    ] = None,
    by: Annotated[str | None, typer.Option(help="Column by which --split keeps rows together.")] = None,
    by_prompt: Annotated[
        bool, typer.Option("--by-prompt", help="--split keeps rows with one prompt together.")
    ] = False,
    max_examples: MaxExamples = None,
    max_new_tokens: Annotated[int | None, typer.Option(min=1, help="Longest answer in tokens.")] = None,
    name: Annotated[str | None, typer.Option(help="Name of the run. Default: made from the targets.")] = None,
    review: Annotated[
        str | None, typer.Option(metavar="RUN", help="Write a page on which people judge the answers of a run.")
    ] = None,
    out: Annotated[Path | None, typer.Option(help="With --review: its file. Default: sheet.html in the run.")] = None,
    seed: Annotated[int, typer.Option(help="With --review: draws which answer is on the left.")] = 0,
    votes: Annotated[
        Path | None, typer.Option(help="File with the votes from such a page; adds them to the run.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Measure models side by side, or let people judge their answers."""
    if review is not None:
        _review(review, out, seed=seed, max_examples=max_examples, as_json=as_json)
    elif votes is not None:
        _votes(votes, targets or [], as_json=as_json)
    else:
        from lmray.cli.run import in_own_process

        given = (
            targets or (),
            tasks,
            data or (),
            model,
            mapping,
            split,
            by,
            max_examples,
            max_new_tokens,
            name,
            by_prompt,
        )
        in_own_process(lambda _: _measure(given, as_json=as_json), {"kind": "evaluate"}, as_json=as_json)


def _measure(given: tuple[Any, ...], *, as_json: bool) -> None:
    from lmray.cli.run import ended, report
    from lmray.evaluate.command import Words, make_job

    with clean_stdout(as_json):
        result = ended(make_job(Words(*given)))
    if result.status == "succeeded":
        say(f"comparison: {result.run}/comparison.html")
    report(result, as_json=as_json)


def _review(run: str, out: Path | None, *, seed: int, max_examples: int | None, as_json: bool) -> None:
    from lmray.evaluate.review import write_sheet

    home = _run_home(run)
    sheet = out or home.folder / "sheet.html"
    count = write_sheet(home.folder, sheet, seed=seed, max_examples=max_examples)
    home.send()
    say(f"{count} questions; then: lmray evaluate --votes FILE {run}")
    emit({"sheet": str(sheet), "questions": count, "run": str(home.folder)}, str(sheet), as_json=as_json)


def _votes(votes: Path, runs: list[str], *, as_json: bool) -> None:
    from dataclasses import asdict

    from lmray.errors import ConfigError
    from lmray.evaluate.review import count_votes

    if len(runs) != 1:
        raise ConfigError("--votes", f"{len(runs)} runs given", allowed="one: lmray evaluate --votes FILE RUN")
    home = _run_home(runs[0])
    review = asdict(count_votes(home.folder, votes))
    home.send()
    emit({"run": runs[0], "human_review": review}, yaml_text(review), as_json=as_json)


def _run_home(run: str) -> Home:
    """Of a run given as a folder or by its name."""
    from lmray.errors import ArtifactError, did_you_mean
    from lmray.runs.storage import FolderHome, named_run
    from lmray.storage.store import open_store

    there = Path(run).expanduser()
    if (home := FolderHome(there) if there.is_dir() else named_run(run)) is not None:
        return home
    store = open_store()
    names = store.folders("runs")
    raise ArtifactError(
        f"run `{run}`",
        f"neither a folder nor a run in {store.place}/runs",
        allowed=", ".join(names) or None,
        hint=did_you_mean(run, names),
    )
