"""`lmray report`: the HTML report of one run, or a comparison of several."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import CLIENT, AsJson, clean_stdout, emit, format_table, print_stderr
from lmray.errors import ArtifactError, ConfigError
from lmray.store.run_folder import RunFolder

if TYPE_CHECKING:
    from lmray.store.storage.store import Store
    from lmray.train.reporting.compare import RunComparison

Runs = Annotated[list[str], typer.Argument(metavar="RUN ...", help="A run, or several trainings, by name or folder.")]
Out = Annotated[
    Path | None, typer.Option(help="HTML file for the comparison of several runs, or for a copy of one run's report.")
]


def report(runs: Runs, out: Out = None, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Write the report of a run of any kind, or compare several trainings. Runs may be in progress or stopped."""
    from lmray.cli.run_report import read_kind

    if out is not None and out.is_dir():
        raise ConfigError("--out", f"`{out}` is a folder", allowed="the path of a file")

    places = [_locate(run, store) for run in runs]
    kinds = [read_kind(*place) for place in places]
    for run, kind in zip(runs, kinds, strict=True):
        if kind != "train" and len(runs) > 1:
            found = f"is of kind `{kind}`, which cannot be compared"
            raise ArtifactError(f"run `{run}`", found, allowed="trainings", hint="name it alone for its own report")

    with clean_stdout(as_json):
        if kinds[0] == "train":
            value, text, written = _report_trainings(runs, store, out)
        else:
            value, text, written = _report_other_kind(*places[0], out)
    if written is not None:
        print_stderr(f"report    {written}")
        if out is None and CLIENT.get() is not None:
            print_stderr("note: that file is on the cluster; `--out report.html` downloads it")
    emit(value | {"report": str(written) if written else None}, text, as_json=as_json)


def _report_trainings(runs: list[str], store: str | None, out: Path | None) -> tuple[dict[str, Any], str, Path | None]:
    """What the command prints as JSON and as text, and the page that was written."""
    from lmray.store.storage.files import write_atomic
    from lmray.train.record import read_record
    from lmray.train.reporting.compare import RunComparison, write_comparison

    folders = [_find_folder(run, store) for run in runs]
    comparison = RunComparison([read_record(folder) for folder in folders])
    written = out
    if len(runs) == 1:
        page = _write_training_report(folders[0])
        written = out or page
        if out is not None:
            write_atomic(out, page.read_bytes())
    elif out is not None:
        write_comparison(comparison, out)
    return comparison.to_json(), _format_comparison(comparison), written


def _write_training_report(folder: Path) -> Path:
    """Writes the report again, without losing an edit of the earlier page."""
    from lmray.store.runs.written import keep_edited_files
    from lmray.train.reporting.report import LOSS_PLOT, write_report

    into = _find_writable(folder)
    if into != folder:
        return write_report(folder, into=into)

    keep_edited_files(folder.resolve(), (RunFolder.REPORT, LOSS_PLOT))
    page = write_report(folder)
    RunFolder(folder).relist(RunFolder.REPORT, LOSS_PLOT)
    return page


def _find_writable(folder: Path) -> Path:
    """`folder`, or a new temporary folder if the user may only read the run."""
    if folder.is_dir() and not os.access(folder, os.W_OK):
        return Path(tempfile.mkdtemp(prefix="lmray-report-"))
    return folder


def _report_other_kind(store: Store, prefix: str, out: Path | None) -> tuple[dict[str, Any], str, Path]:
    """Like `_report_trainings`, for the run at `prefix`."""
    from lmray.cli.run_report import SUMMARY_PAGE, read_report
    from lmray.store.storage.file_store import FileStore
    from lmray.store.storage.files import write_atomic

    found = read_report(store, prefix)
    if out is None and found.page_key is not None and isinstance(store, FileStore):
        written = store.root / found.page_key
    else:
        written = out or _find_writable(store.root / prefix) / SUMMARY_PAGE
        own_page = store.get(found.page_key) if found.page_key else None
        write_atomic(written, own_page or found.render_summary())
    return found.to_json(), found.format_text(), written


def _locate(run: str, store: str | None) -> tuple[Store, str]:
    """The store that has `run`, a folder or a name, and the run's prefix in it. Raises ArtifactError for an unknown
    name."""
    from lmray.store.runs.listing import find_run, is_run_name
    from lmray.store.storage.store import open_store

    if Path(run).is_dir():
        folder = Path(run).resolve()
        return open_store(str(folder.parent)), folder.name

    opened = open_store(store, retry=None)
    if is_run_name(run) and opened.stamp(f"runs/{run}/{RunFolder.JOB}") is None:
        find_run(opened, run)
    return opened, f"runs/{run}"


def _find_folder(run: str, store: str | None) -> Path:
    """`run` if it is an existing folder, otherwise the folder of the run with that name."""
    from lmray.store.runs.storage import pull_named_run
    from lmray.store.storage.store import open_store

    if Path(run).is_dir():
        return Path(run)
    storage = pull_named_run(run, store)
    return storage.folder if storage else open_store(store).root / "runs" / run


def _format_comparison(comparison: RunComparison) -> str:
    """The verdict first, then the scores, what differs between the jobs, and the other metrics."""
    from lmray.train.reporting.compare import BEST_LEGEND

    labels = comparison.labels
    status = ("status", *(run.status for run in comparison.runs))
    if len(labels) == 1:
        return format_table(("", *labels), [status, *comparison.rows([*comparison.scores, *comparison.other_metrics])])

    scores = [format_table(("", *labels), [status, *comparison.rows(comparison.scores)])]
    if any(map(comparison.best, comparison.scores)):
        scores.append(f"* {BEST_LEGEND}")
    if incomparable := comparison.describe_incomparable():
        scores.append(incomparable)

    different = comparison.difference_rows()
    blocks = [
        "\n".join(comparison.describe_verdicts()),
        "\n".join(comparison.describe_row_changes()),
        "\n".join(scores),
        format_table(("differences", *labels), different) if different else "same job",
        format_table(("other metrics", *labels), comparison.rows(comparison.other_metrics)),
    ]
    return "\n\n".join(blocks)
