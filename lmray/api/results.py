"""Plans and results, and their tables in a notebook. Every text in them may be a user's, and is escaped."""

from __future__ import annotations

import importlib
import math
import re
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from html import escape
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote

from lmray.api.data import Indexes, SourceIndexes, find_index
from lmray.api.location import Location
from lmray.common.redaction import redact_urls
from lmray.config.reader import parse_value
from lmray.context import Result
from lmray.errors import ArtifactError, ConfigError, LmrayError
from lmray.evaluate.baseline_report import NextRun
from lmray.evaluate.error_table import name_table_file, parse_error_table
from lmray.evaluate.row_places import PlacedRow
from lmray.evaluate.suspect_labels import SUSPECTS_FILE, parse_suspect_labels, tabulate_suspects
from lmray.launcher.summary import Line, StoreAccess, Summary, summarize
from lmray.result_details import Details, EvaluationDetails, ModelDetails, SweepDetails, parse_details
from lmray.store.metrics.events import read_events
from lmray.store.run_folder import RunFolder
from lmray.store.runs.event_segments import read_event_log
from lmray.store.storage.store import open_store

if TYPE_CHECKING:
    import pandas

    from lmray.on_ray.tune.driver import SweepResult

SUMMARY_WIDTH = 100
CURVE_COLORS = {"train.loss": "#1f4e8c", "eval.loss": "#c8502d"}
MAX_POINTS = 300
"""A longer curve is averaged down to this many points, since the notebook's file holds every point."""
_LABELED_LINE = re.compile(r"(?=.{10} \S)([\w-]*) +(.*)")
"""Most lines of a plan have a label in their first ten columns."""


@dataclass(frozen=True, repr=False)
class Plan:
    """What a job will do. It prints as `lmray check` does, and a notebook shows it as a table."""

    lines: tuple[str, ...]
    """The lines that `lmray check` prints."""
    details: Mapping[str, Any]
    """What `lmray check --json` prints, such as the `steps` and `warnings` of a training."""

    def __repr__(self) -> str:
        return "\n".join(self.lines)

    def _repr_html_(self) -> str:
        rows = []
        for line in filter(None, self.lines):
            match = _LABELED_LINE.fullmatch(line)
            rows.append(match.groups() if match else ("", line))

        parts = [_render_table(rows)]
        for number, spans in enumerate(self.details.get("examples", ()), start=1):
            parts.append(f"<p>Example {number}. The loss is computed on the marked text.</p>")
            parts.append(f'<pre style="white-space:pre-wrap">{"".join(map(_render_span, spans))}</pre>')
        return "".join(parts)


class JobResult(Result):
    """A job's result, which also knows its store. It prints as the run's summary; a notebook adds the loss curve."""

    # These are neither fields nor in `__dict__`, so that `asdict` and `vars` give what they give for a `Result`.
    __slots__ = ("_history", "_indexes", "_original", "location")

    location: Location
    """The `store` that holds the run and its artifact, and the `address` of the cluster if the job was submitted."""

    def __init__(self, *args: Any, location: Location | None = None, **kwargs: Any):
        super().__init__(*args, **kwargs)
        self.location = location or Location.here()
        self._history: list[dict[str, Any]] | None = None
        self._indexes = SourceIndexes()
        self._original: Result | None = None

    @classmethod
    def from_result(cls, result: Result, location: Location, indexes: SourceIndexes | None = None) -> JobResult:
        """Returns a copy of `result` that knows its store, `location`, and the `indexes` of the job's DataFrames."""
        copy = cls(*_list_values(result), location=location)
        copy._indexes = indexes or SourceIndexes()
        copy._original = result
        return copy

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Result):
            return NotImplemented
        return _list_values(self) == _list_values(other)

    def __reduce__(self) -> tuple[Callable[..., JobResult], tuple[Result, Location, SourceIndexes]]:
        return self.from_result, (Result(*_list_values(self)), self.location, self._indexes)

    @property
    def history(self) -> list[dict[str, Any]]:
        """The metrics that a training or a sweep's best trial logged, as one dict for each report, with its `step`.
        They are read from the store on first use. Raises LmrayError if a cluster cannot send them."""
        if self._history is None:
            self._history = self._read_history()
        return self._history

    @property
    def result_grid(self) -> Any:
        """Tune's `ResultGrid` of all trials, if `lmray.run` has returned this result for a sweep."""
        # The sweep's own result is known by its attribute, since importing its class would import Ray.
        if not hasattr(type(self._original), "result_grid"):
            raise AttributeError("only the result that `lmray.run` returns for a sweep has a `result_grid`")
        return cast("SweepResult", self._original).result_grid

    def read_errors(self, target: str | None = None) -> pandas.DataFrame:
        """Reads the scored validation rows of a training or an evaluation from the store, the worst rows first.

        Args:
            target: The label of one of an evaluation's targets. The default is the last target, whose `metrics` the
                result has.

        Returns:
            The columns `file`, `row`, `prompt` and `expected`; those of `sheet_row`, `answer`, `rejected` and
            `confidence` that the run has; and a column for each score. Text is exactly as it was. Rows of a DataFrame
            have its index, so `frame.loc[errors.index]` selects them.

        Raises:
            ArtifactError: The run has no scores of single rows, or the store has lost them.
            ConfigError: The evaluation has no such target, or pandas is not installed.
        """
        _require_pandas("read_errors")
        details = EvaluationDetails.from_json(self.details)
        sheets = details.error_sheets
        if not sheets:
            allowed = "finished trainings and evaluations with stored row scores, so no embedders or rerankers"
            hint = f"`lmray evaluate {self.artifact or 'ARTIFACT'} --data FILE --tasks loss` lists its worst rows"
            raise ArtifactError(f"run `{Path(self.run).name}`", "has no table of errors", allowed=allowed, hint=hint)
        label = target or list(details.targets or sheets)[-1]
        if label not in sheets:
            raise ConfigError("target", f"the run has no table of errors for `{label}`", allowed=", ".join(sheets))

        name = name_table_file(label)
        table = parse_error_table(self._read_run_file(name), f"{self.run}/{name}")
        return _make_frame(table.to_columns(), table.rows, self._indexes.validation)

    def read_suspects(self) -> pandas.DataFrame:
        """Reads the training rows whose label may be wrong from the store, the most suspect rows first.

        Returns:
            The columns `file`, `row`, `label`, `likelier_label`, `suspicion` and `input`, and `sheet_row` if the run
            has it. Rows of a DataFrame have its index, so `frame.loc[suspects.index]` selects them.

        Raises:
            ArtifactError: The run has checked no labels, or the store has lost its suspects.
            ConfigError: pandas is not installed.
        """
        _require_pandas("read_suspects")
        if "suspects" not in Details.from_json(self.details).baselines:
            allowed = "finished trainings on labels that were compared with the linear classifier"
            raise ArtifactError(f"run `{Path(self.run).name}`", "has no suspect labels", allowed=allowed)

        where = f"{self.run}/{SUSPECTS_FILE}"
        content = self._read_run_file(SUSPECTS_FILE)
        if content is None:
            raise ArtifactError(where, "is missing")
        suspects = parse_suspect_labels(content, where)
        return _make_frame(tabulate_suspects(suspects), suspects, self._indexes.train)

    def _find_run(self) -> str:
        """The name of this result's run, which a later version may have archived. A cluster is not asked for that."""
        name = Path(self.run).name
        run_key = ModelDetails.from_json(self.details).run_key
        if self.location.address is not None or self.status == "stopped" or not run_key:
            return name

        store = open_store(self.location.store)
        archives = [other for other in store.folders("runs") if other.rpartition(".")[0] == name]
        for run in (name, *archives):
            if run_key.encode() in (store.get(f"runs/{run}/{RunFolder.RESULT}") or b""):
                return run
        return name

    def _read_run_file(self, name: str) -> bytes | None:
        run = self._find_run()
        if self.location.address is None:
            return open_store(self.location.store).get(f"runs/{run}/{name}")

        from lmray.api.runner.downloads import download_run_files

        with tempfile.TemporaryDirectory(prefix="lmray-") as scratch:
            download_run_files(run, [name], Path(scratch), address=self.location.address, store=self.location.store)
            return Path(scratch, name).read_bytes()

    def _read_history(self) -> list[dict[str, Any]]:
        if not self.run:
            return []

        run = self._find_run()
        best = SweepDetails.from_json(self.details).best
        trial = Path("trials", best) if best else Path()
        with tempfile.TemporaryDirectory(prefix="lmray-") as scratch:
            if self.location.address is None:
                log = read_event_log(open_store(self.location.store), Path("runs", run, trial).as_posix())
                Path(scratch, RunFolder.EVENTS).write_bytes(log)
                return read_events(Path(scratch, RunFolder.EVENTS))

            from lmray.api.runner.downloads import download_run_files

            name = (trial / RunFolder.EVENTS).as_posix()
            download_run_files(run, [name], Path(scratch), address=self.location.address, store=self.location.store)
            return read_events(Path(scratch, name))

    def _summarize(self) -> Summary:
        result: Result = self
        with suppress(LmrayError, OSError):  # a store that cannot be read must not hide the summary
            if (name := self._find_run()) != Path(self.run).name:  # the next version has taken the run's name
                result = Result(*_list_values(self)).with_run_folder(Path(self.run).with_name(name))
        return summarize(result, PythonAccess(self.location))

    def _repr_html_(self) -> str:
        return self._summarize().render_html() + self._render_curve()

    def __repr__(self) -> str:
        return "\n".join(self._summarize().format_text(SUMMARY_WIDTH))

    def _render_curve(self) -> str:
        match parse_details(self.details):
            case ModelDetails(run_key=trained) | SweepDetails(best=trained):
                has_trained = bool(trained or self.artifact) or self.status == "stopped"
            case _:  # also a pipeline, each of whose steps has its own run
                has_trained = False
        if not has_trained:
            return ""
        try:
            return draw_losses(self.history)
        except (LmrayError, OSError) as error:
            return f"<pre>The curve cannot be read: {escape(str(error))}</pre>"


@dataclass(frozen=True)
class PythonAccess:
    """Words a summary's steps as calls. They name the job `job` and its result `result`, as the manual does."""

    location: Location

    def suggest_run(self, result: Result, next_run: NextRun) -> Line:
        overrides = next_run["overrides"]
        if self.location.address is None:
            arguments = [f"{result.run}/{RunFolder.JOB}", *(f"{key}={value}" for key, value in overrides.items())]
            call = f"lmray.run(lmray.load({', '.join(map(repr, arguments))}))"
        else:  # the run's job file is on the cluster
            changes = {key: parse_value(value, key) for key, value in overrides.items()}
            call = f"lmray.submit(job.changed({changes!r}), address={self.location.address!r}).result()"
        return Line("try", f"to {next_run['purpose']}:", call)

    def suggest_files(self, result: Result) -> list[Line]:
        lines = []
        for line in self._make_shell_access().suggest_report(result):
            if line.label == "download":  # Python has no function for it, and `!` runs a command in a notebook
                line = replace(line, code=f"!{line.code}")
            lines.append(line)

        details = parse_details(result.details)
        for target in details.error_sheets:
            argument = repr(target) if isinstance(details, EvaluationDetails) else ""
            lines.append(Line("errors", code=f"result.read_errors({argument})"))
        if details.baselines.get("suspects", {}).get("num_contradicted"):
            lines.append(Line("suspects", code="result.read_suspects()"))
        return lines

    def suggest_comparison(self, arguments: Sequence[str]) -> str:
        return f"!{self._make_shell_access().suggest_comparison(arguments)}"  # `lmray.compare` takes no split

    def suggest_promotion(self, artifact: str) -> str:
        return f"{self.suggest_inspection(artifact)}.promote('production')"

    def suggest_inspection(self, artifact: str) -> str:
        arguments = [repr(artifact)]
        if self.location.address is not None:
            arguments.append(f"address={self.location.address!r}")
        if self.location.store is not None:
            arguments.append(f"store={self.location.store!r}")
        return f"lmray.open_model({', '.join(arguments)})"

    def _make_shell_access(self) -> StoreAccess:
        if self.location.address is None:
            return StoreAccess()
        options = ["--address", self.location.address]
        if self.location.store is not None:
            options += ["--store", self.location.store]
        return StoreAccess(options, is_remote=True)


def draw_losses(events: Sequence[Mapping[str, Any]]) -> str:
    """An SVG image of the losses by step; empty if there are none. The light client has no plotting library."""
    curves = {name: points for name in CURVE_COLORS if (points := _list_points(events, name))}
    if not curves:
        return ""

    last_step = max(1, *(event["step"] for event in events))
    losses = [loss for points in curves.values() for _, loss in points]
    low = min(losses)
    span = max(losses) - low or 1.0

    # The plot takes x from 60 to 580, and y from 30 to 210.
    shapes = ['<rect width="600" height="240" fill="white"/>', '<text x="60" y="230">0</text>']
    shapes.append(f'<text x="580" y="230" text-anchor="end">step {last_step:,}</text>')
    for share in (0.0, 0.5, 1.0):
        y = 210 - 180 * share
        shapes.append(f'<path d="M60 {y} H580" stroke="#dde3ea"/>')
        shapes.append(f'<text x="54" y="{y + 4}" text-anchor="end">{low + share * span:.4g}</text>')

    for index, (name, points) in enumerate(curves.items()):
        color = CURVE_COLORS[name]
        pixels = [(60 + 520 * step / last_step, 210 - 180 * (loss - low) / span) for step, loss in points]
        line = " ".join(f"{x:.1f},{y:.1f}" for x, y in pixels)
        shapes.append(f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="2"/>')
        shapes.append(f'<circle cx="{pixels[-1][0]:.1f}" cy="{pixels[-1][1]:.1f}" r="3" fill="{color}"/>')
        shapes.append(f'<text x="{60 + 90 * index}" y="18" fill="{color}">{name}</text>')

    head = '<svg xmlns="http://www.w3.org/2000/svg" width="600" height="240" font-family="sans-serif" font-size="12">'
    return f'<img alt="Loss by step" src="data:image/svg+xml,{quote(head + "".join(shapes) + "</svg>")}">'


def _list_points(events: Sequence[Mapping[str, Any]], name: str) -> list[tuple[float, float]]:
    logged = [event for event in events if event.get(name) is not None and math.isfinite(event[name])]
    size = max(1, math.ceil(len(logged) / MAX_POINTS))
    groups = [logged[start : start + size] for start in range(0, len(logged), size)]
    return [(group[-1]["step"], fmean(event[name] for event in group)) for group in groups]


def _list_values(result: Result) -> list[Any]:
    return [getattr(result, one.name) for one in fields(Result)]


def _require_pandas(function: str) -> None:
    """Raises ConfigError if pandas is not installed, as on a light client."""
    try:
        importlib.import_module("pandas")
    except ImportError:
        raise ConfigError(function, "needs the package `pandas`", hint="pip install pandas") from None


def _make_frame(columns: Mapping[str, Sequence[Any]], rows: Sequence[PlacedRow], indexes: Indexes) -> pandas.DataFrame:
    """A DataFrame of `columns`, which describe `rows`."""
    import pandas

    frame = pandas.DataFrame(columns, index=find_index(rows, indexes))
    return frame.astype({name: "Int64" for name in ("row", "sheet_row") if name in frame})


def _render_span(span: Mapping[str, Any]) -> str:
    return f"<mark>{escape(span['text'])}</mark>" if span["supervised"] else escape(span["text"])


def _render_table(rows: Iterable[Sequence[str]]) -> str:
    """Renders labeled rows as an HTML table. Without the style and the classes, Jupyter would align the cells to the
    right, and typeset the text between two dollar signs as a formula."""
    style = 'style="text-align:left;white-space:pre-wrap"'
    lines = []
    for label, text in rows:
        lines.append(f"<tr><th {style}>{escape(label)}</th><td {style}>{escape(redact_urls(text))}</td></tr>")
    return f'<table class="tex2jax_ignore mathjax_ignore">{"".join(lines)}</table>'
