"""The report of a run that is no training. Most kinds write their own page at their end; until then, and for the
others, the page is a summary of the run's files."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from lmray.cli.output import format_table, format_yaml, print_stderr
from lmray.cli.run import format_result
from lmray.common.redaction import redact_urls
from lmray.context import Result
from lmray.errors import ConfigError
from lmray.launcher.summary import read_stored_result
from lmray.store.metrics import page
from lmray.store.run_folder import RunFolder
from lmray.store.runs.event_segments import read_event_log
from lmray.store.runs.listing import parse_file, parse_last_event
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import Store

PAGES = (RunFolder.REPORT, RunFolder.COMPARISON)
SUMMARY_PAGE = "summary.html"


@dataclass(frozen=True)
class RunReport:
    """What `lmray report` says of such a run."""

    name: str
    kind: str
    status: str
    job: Mapping[str, Any]
    metrics: Mapping[str, Any]
    result: Result | None
    sweep: Mapping[str, Any] | None
    """See `lmray.sweep.overview.describe_sweep`."""
    page_key: str | None
    """Where the store has the run's own page, if that is up to date."""

    def to_json(self) -> dict[str, Any]:
        run = {"label": self.name, "kind": self.kind, "status": self.status, "metrics": dict(self.metrics)}
        run["details"] = dict(self.result.details) if self.result else {}
        return {"runs": [run], "sweep": self.sweep}

    def format_text(self) -> str:
        if self.result is None:
            blocks = [format_table(("", self.name), self._tabulate_facts())]
        else:  # its metrics alone are those of an evaluation's last target, or of a pipeline's last step
            blocks = ["\n".join(format_result(self.result))]
        if self.sweep is not None:
            blocks = [*_format_summary(self.sweep["summary"]), format_table(*_tabulate_trials(self.sweep)), *blocks]
        return "\n\n".join(blocks).rstrip()

    def render_summary(self) -> bytes:
        return page.render_page(self.name, self._render_body()).encode(errors="replace")

    def _render_body(self) -> Iterator[str]:
        yield page.render_heading(self.name, 1)
        yield page.render_table(self._tabulate_facts())
        if self.sweep is not None:
            from lmray.sweep.report import render_summary
            from lmray.sweep.summary import Summary

            yield from render_summary(Summary(**self.sweep["summary"]))
            head, rows = _tabulate_trials(self.sweep)
            yield page.render_heading("Trials so far")
            yield page.render_table(rows, head)
        yield page.render_heading("Job")
        yield page.render_preformatted(format_yaml(self.job))

    def _tabulate_facts(self) -> list[tuple[str, str]]:
        metrics = [(name, _format_cell(value)) for name, value in self.metrics.items()]
        return [("kind", self.kind), ("status", self.status), *metrics]


def read_kind(store: Store, prefix: str) -> str:
    """The kind of the run at `prefix`. Without a job file it is `train`, whose reader says what is missing."""
    return str(_read_document(store, f"{prefix}/{RunFolder.JOB}").get("kind", "train"))


def read_report(store: Store, prefix: str) -> RunReport:
    """Reads only the few files that it needs: a run in a bucket may have gigabytes of rows."""
    job = _read_document(store, f"{prefix}/{RunFolder.JOB}")
    result = read_stored_result(store, prefix)
    if result is not None:
        metrics = result.metrics
    else:
        event = parse_last_event(read_event_log(store, prefix))
        metrics = {name: value for name, value in event.items() if "." in name}

    # Without a result, a page is that of an earlier attempt. Only a pipeline rewrites its page as it goes.
    page_key = None
    if result or job["kind"] == "pipeline":
        page_key = next((f"{prefix}/{name}" for name in PAGES if store.stamp(f"{prefix}/{name}")), None)

    is_search = job["kind"] == "sweep" and store.stamp(f"{prefix}/curve.json") is None
    return RunReport(
        name=prefix.rpartition("/")[2],
        kind=job["kind"],
        status=result.status if result else "not finished",
        job=job,
        metrics=metrics,
        result=result,
        sweep=_describe_sweep(store, prefix) if is_search else None,
        page_key=page_key,
    )


def _read_document(store: Store, key: str) -> dict[str, Any]:
    return redact_urls(parse_file(key, store.get(key) or b""))


def _describe_sweep(store: Store, prefix: str) -> dict[str, Any] | None:
    from lmray.sweep.overview import SweepFollower, describe_sweep

    try:
        if isinstance(store, FileStore):
            return redact_urls(describe_sweep(store.root / prefix))
        return redact_urls(SweepFollower(store, prefix.rpartition("/")[2]).describe())
    except ConfigError as error:  # a stored job's plug-ins are never imported
        print_stderr(f"note: the trials are not listed, because {error.where} {error.found}")
        return None


def _format_summary(summary: Mapping[str, Any]) -> Iterator[str]:
    if summary["rows"]:
        yield format_table(summary["head"], summary["rows"])
        yield summary["sentence"]
    if summary["notes"]:
        yield "\n".join(f"- {note}" for note in summary["notes"])


def _tabulate_trials(sweep: Mapping[str, Any]) -> tuple[list[str], list[list[str]]]:
    rows = []
    for trial in sweep["trials"]:
        cells = [trial["id"], trial["state"], trial["step"]]
        cells += [trial["metrics"].get(name) for name in sweep["metrics"]]
        cells += [trial["values"].get(key) for key in sweep["space"]]
        rows.append([_format_cell(cell) for cell in cells])
    return ["trial", "state", "step", *sweep["metrics"], *sweep["space"]], rows


def _format_cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.0f}" if value.is_integer() else f"{value:.4g}"
    return "-" if value is None else str(value)
