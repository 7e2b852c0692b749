"""`lmray report`: the HTML report of one run, or a comparison of several."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import AsJson, clean_stdout, emit, format_table, print_stderr

if TYPE_CHECKING:
    from lmray.train.reporting.compare import RunComparison

Runs = Annotated[list[str], typer.Argument(metavar="RUN ...", help="Training runs, by name or folder.")]
Out = Annotated[
    Path | None, typer.Option(help="HTML file for the comparison of several runs, or for a copy of one run's report.")
]


def report(runs: Runs, out: Out = None, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Write the report of a run, or compare several runs. Runs may be in progress or stopped."""
    with clean_stdout(as_json):
        from lmray.storage.files import write_atomic
        from lmray.train.record import read_record
        from lmray.train.reporting.compare import RunComparison, write_comparison
        from lmray.train.reporting.report import write_report

        folders = [_find_folder(run, store) for run in runs]
        comparison = RunComparison([read_record(folder) for folder in folders])
        written = out
        if len(runs) == 1:
            page = write_report(folders[0])
            written = out or page
            if out is not None:
                write_atomic(out, page.read_bytes())
        elif out is not None:
            write_comparison(comparison, out)
    if written is not None:
        print_stderr(f"report    {written}")
    value = comparison.to_json() | {"report": str(written) if written else None}
    emit(value, _format_comparison(comparison), as_json=as_json)


def _find_folder(run: str, store: str | None) -> Path:
    """`run` if it is an existing folder, otherwise the folder of the run with that name."""
    from lmray.runs.storage import pull_named_run
    from lmray.storage.store import open_store

    if Path(run).is_dir():
        return Path(run)
    storage = pull_named_run(run, store)
    return storage.folder if storage else open_store(store).root / "runs" / run


def _format_comparison(comparison: RunComparison) -> str:
    head = ("", *comparison.labels)
    rows = [("status", *(run.status for run in comparison.runs)), *comparison.rows()]
    text = format_table(head, rows)
    if len(comparison.runs) > 1:
        different = comparison.difference_rows()
        table = format_table(("differences", *comparison.labels), different) if different else "same job"
        text += f"\n\n* best\n\n{table}"
        if comparison.incomparable:
            text += f"\n\n{comparison.describe_incomparable()}"
    return text
