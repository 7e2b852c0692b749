"""The summary of a run: its answer on half a screen, for a terminal, a notebook and the console.

The client prints it, so it imports no heavy library. Scripts read `--json` or the lines of
`lmray.cli.run.format_result`, so this layout is free to change.
"""

from __future__ import annotations

import shlex
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from html import escape
from typing import TYPE_CHECKING, Any, Literal, Protocol

from lmray.common.redaction import redact_urls
from lmray.common.units import human_bytes, human_count, human_seconds
from lmray.context import Result
from lmray.errors import ArtifactError
from lmray.evaluate.baseline_report import NextRun, format_next_run, get_baselines, list_baseline_facts, list_next_runs
from lmray.evaluate.group_scores import describe_worst_groups
from lmray.evaluate.headline import choose_headline_metric
from lmray.evaluate.hosted.usage import describe_usage
from lmray.evaluate.metric_table import (
    describe_answer_shares,
    describe_left_out,
    format_delta,
    format_name,
    format_table,
    list_compared_metrics,
    list_seen_warnings,
)
from lmray.evaluate.production_report import describe_production, get_production_comparison, to_score_change
from lmray.evaluate.suspect_labels import SUSPECTS_FILE
from lmray.evaluate.verdict import Evidence, find_objections
from lmray.result_details import (
    BatchDetails,
    Details,
    EvaluationDetails,
    FederationDetails,
    Intervals,
    ModelDetails,
    PipelineDetails,
    SweepDetails,
    TrainingDetails,
    parse_details,
)
from lmray.store.artifacts.overview import ScoreChange, get_plugin_score
from lmray.store.metrics.names import ANSWER_SHARES, SEEN_ROWS, get_metric
from lmray.store.run_folder import RunFolder
from lmray.store.runs.listing import parse_file
from lmray.store.upgrade.run_files import upgrade_record

if TYPE_CHECKING:
    from lmray.launcher.command_line import CommandLine
    from lmray.store.storage.store import Store

Tone = Literal["good", "warn", "bad"]
LABEL_WIDTH = 10
MAX_SCORES = 5
MAX_WARNINGS = 3
MAX_WARNING_LINES = 3
TONES: dict[str, Tone] = {
    "succeeded": "good",
    "already-done": "good",
    "failed": "bad",
    "regressed": "bad",
    "worse": "bad",
    "warning": "warn",
}
"""By a status or by the label of a line."""
HTML_COLORS = {"good": "#2e9150", "warn": "#b9770e", "bad": "#d9453d"}
"""They can be read on a light page and on a dark page."""
FACTS = {
    "trained": {
        "train.steps": "{} steps",
        "train.loss": "last loss {}",
        "train.tokens_per_s": "{}",
        "train.peak_memory_bytes": "peak memory {}",
        "train.peak_gpu_memory_bytes": "peak GPU memory {}",
        "model.bytes": "{} saved",
        "run.cost": "cost {}",
    },
    "sent": {"federate.bytes": "{} to and from the sites"},
    "generated": {
        "generate.rows": "{} rows",
        "generate.errors": "{} failed",
        "generate.completion_tokens": "{} tokens",
        "generate.tokens_per_s": "{}",
    },
    "kept": {"synthesize.rows": "{} rows"},
}
"""By the label of a line, the text for each of its metrics. A metric that a result lacks is left out."""
Metrics = Mapping[str, float]


@dataclass(frozen=True)
class Table:
    """A run's scores."""

    head: Sequence[str] = ()
    rows: Sequence[Sequence[str]] = ()
    notes: Sequence[str] = ()
    """The sentences below the rows. A learning curve has only these."""


@dataclass(frozen=True)
class Line:
    """A fact. Without a label, it continues the line before it."""

    label: str
    text: str = ""
    code: str = ""
    """A path, a command or a call, which follows `text`. It is never wrapped, so that it can be copied."""


@dataclass(frozen=True)
class Summary:
    """What a person reads of a run. Every text in it may be a user's."""

    status: str
    table: Table
    lines: Sequence[Line]

    def format_text(self, width: int) -> list[str]:
        """The lines for a terminal, with sentences wrapped at `width`, and only the first warnings."""
        table = []
        if self.table.rows:
            table = format_table(self.table.head, self.table.rows).splitlines()
        for note in self.table.notes:
            table += textwrap.wrap(note, width)

        facts = []
        num_warnings = sum(line.label == "warning" for line in self.lines)
        num_passed = 0
        for line in self.lines:
            if line.label != "warning":
                facts += _format_line(line, width)
                continue
            num_passed += 1
            if num_passed <= MAX_WARNINGS:
                facts += _wrap(line.label, line.text, width, MAX_WARNING_LINES)
            elif num_passed == num_warnings:
                facts += _wrap("", f"and {num_warnings - MAX_WARNINGS} more, in the log and in `--json`", width)

        blocks = [[self.status], table, facts]
        return "\n\n".join("\n".join(block) for block in blocks if block).splitlines()

    def render_html(self) -> str:
        """The HTML for a notebook. It has no style sheet, which would apply to the whole page."""
        parts = [f"<p>{_render_label(self.status)}</p>"]
        if self.table.rows:
            rows = [_render_row(list(map(_render_label, self.table.head)))]
            rows += [_render_row(list(map(escape, row))) for row in self.table.rows]
            parts.append(_render_table(rows))
        parts += [f"<p>{escape(note)}</p>" for note in self.table.notes]

        rows = []
        for line in self.lines:
            contents = [escape(line.text)]
            if line.code:
                contents.append(f"<code>{escape(line.code)}</code>")
            rows.append(_render_row([_render_label(line.label), "<br>".join(filter(None, contents))]))
        parts.append(_render_table(rows))

        # Without these classes, Jupyter would typeset the text between two dollar signs as a formula.
        return f'<div class="tex2jax_ignore mathjax_ignore">{"".join(parts)}</div>'

    def to_json(self) -> dict[str, Any]:
        """The summary for the console, whose policy forbids HTML from text. A browser has no use for the server's paths
        and commands, so their lines are left out."""
        lines = []
        for line in self.lines:
            if not line.code:
                lines.append({"label": line.label, "text": line.text, "tone": TONES.get(line.label)})
        return {"status": self.status, "table": asdict(self.table), "lines": lines}


def _format_line(line: Line, width: int) -> list[str]:
    if not line.text:
        return [f"{line.label:<{LABEL_WIDTH - 1}} {line.code}"]

    # An error has its hint, which may be a command, on a line of its own.
    sentence, *unwrapped = line.text.splitlines() + line.code.splitlines()
    return _wrap(line.label, sentence, width) + [" " * LABEL_WIDTH + text.strip() for text in unwrapped]


def _wrap(label: str, text: str, width: int, max_lines: int | None = None) -> list[str]:
    return textwrap.wrap(
        " ".join(text.split()),
        width,
        initial_indent=f"{label:<{LABEL_WIDTH - 1}} ",
        subsequent_indent=" " * LABEL_WIDTH,
        break_long_words=False,
        break_on_hyphens=False,
        max_lines=max_lines,
        placeholder=" ...",
    )


def _render_label(text: str) -> str:
    tone = TONES.get(text.partition(" ")[0])
    color = HTML_COLORS[tone] if tone else "inherit"
    return f'<b style="color:{color};white-space:nowrap">{escape(text)}</b>'


def _render_row(cells: Sequence[str]) -> str:
    """`cells` are HTML. Without the style, Jupyter would align them to the right."""
    style = "text-align:left;vertical-align:top;white-space:pre-wrap;overflow-wrap:anywhere"
    return "<tr>" + "".join(f'<td style="{style}">{cell}</td>' for cell in cells) + "</tr>"


def _render_table(rows: Sequence[str]) -> str:
    return f'<table style="margin:0 0 1em">{"".join(rows)}</table>'


class Access(Protocol):
    """Words the steps that a summary suggests, so that they work where the summary is read."""

    def suggest_run(self, result: Result, next_run: NextRun) -> Line:
        """How to train again with the changes of `next_run`."""
        ...

    def suggest_files(self, result: Result) -> list[Line]:
        """How to read the run's report, its errors and its suspect labels."""
        ...

    def suggest_comparison(self, arguments: Sequence[str]) -> str:
        """How to run `lmray evaluate` with `arguments`."""
        ...

    def suggest_promotion(self, artifact: str) -> str: ...

    def suggest_inspection(self, artifact: str) -> str: ...


@dataclass(frozen=True)
class StoreAccess:
    """The `Access` of a shell: how its commands reach the run's store."""

    options: Sequence[str] = ()
    is_remote: bool = False
    """Whether the run's paths are on a cluster or in a bucket, and not on the user's machine."""
    comment: str = ""
    """What the user may have to add to `options`."""
    command: CommandLine | None = None
    """The user's command that has started the run, if it is known."""

    def suggest_run(self, result: Result, next_run: NextRun) -> Line:
        purpose = f"to {next_run['purpose']}"
        if self.command is not None:
            return Line("try", f"{purpose}:", self.command.format(next_run["overrides"]))
        if self.is_remote:
            overrides = shlex.join(f"{key}={value}" for key, value in next_run["overrides"].items())
            return Line("try", f"{purpose}, submit the job again with:", overrides)
        return Line("try", f"{purpose}:", format_next_run(result.run, next_run))

    def suggest_files(self, result: Result) -> list[Line]:
        lines = self.suggest_report(result)
        details = Details.from_json(result.details)
        sheets = list(details.error_sheets.values())
        lines += [Line("errors", code=f"{result.run}/{sheet}") for sheet in sheets]

        if "suspects" in details.baselines:
            sheets.append(SUSPECTS_FILE)
        if sheets and self.is_remote:
            name = result.run.rpartition("/")[2]
            lines.append(Line("download", code=self._format_command("runs", "download", name, *sheets, "--out", name)))
        return lines

    def suggest_report(self, result: Result) -> list[Line]:
        details = parse_details(result.details)
        if isinstance(details, BatchDetails) and details.answers:  # batch inference writes no report
            return []
        page = RunFolder.COMPARISON if isinstance(details, EvaluationDetails) else RunFolder.REPORT
        lines = [Line("report", code=f"{result.run}/{page}")]
        if self.is_remote:
            name = result.run.rpartition("/")[2]
            lines.append(Line("download", code=self._format_command("report", name, "--out", page)))
        return lines

    def suggest_comparison(self, arguments: Sequence[str]) -> str:
        return self._format_command("evaluate", *arguments)

    def suggest_promotion(self, artifact: str) -> str:
        return self._format_command("artifacts", "promote", artifact, "production")

    def suggest_inspection(self, artifact: str) -> str:
        return self._format_command("artifacts", "show", artifact)

    def _format_command(self, *words: str) -> str:
        command = shlex.join(["lmray", *words, *self.options])
        return f"{command}  # {self.comment}" if self.comment else command


def read_stored_result(store: Store, prefix: str) -> Result | None:
    """The result of the run at `prefix`, or None if it has not ended. Raises ArtifactError if the file is damaged."""
    key = f"{prefix}/{RunFolder.RESULT}"
    content = store.get(key)
    if content is None:
        return None

    where = f"{store.location}/{key}"
    fields = redact_urls(upgrade_record(parse_file(key, content), where))
    if "status" not in fields:
        raise ArtifactError(where, "is damaged", hint="remove it, and run the job again")
    result = Result(
        status=fields["status"],
        run=fields.get("run", ""),
        artifact=fields.get("artifact"),
        metrics=fields.get("metrics", {}),
        seconds=fields.get("seconds", 0.0),
        details=fields.get("details", {}),
    )
    folder = f"{store.location}/{prefix}"
    if not result.run:
        return replace(result, run=folder)
    return result.with_run_folder(folder)  # the run may have been archived, or written on another machine


def summarize(result: Result, access: Access | None) -> Summary:
    """Returns the summary of `result`, without the credentials of URLs. Without `access`, it suggests no step."""
    status = result.status
    if result.seconds:
        status += f" in {human_seconds(result.seconds)}"

    lines = list_production_lines(parse_details(result.details), access) + _compare_with_baselines(result, access)
    lines += [Line(label, text) for label, text in [*_list_facts(result), *_list_problems(result)]]
    lines += [Line("warning", text) for text in _list_warnings(result)]
    lines += _list_outputs(result, access)
    redacted = [Line(line.label, redact_urls(line.text), redact_urls(line.code)) for line in lines]

    table = _tabulate_answer(result)
    table = Table(redact_urls(table.head), redact_urls(table.rows), redact_urls(table.notes))
    return Summary(status, table, redacted)


def list_production_lines(details: Details, access: Access | None) -> list[Line]:
    """The comparison with production, or why there is none and the command that makes it."""
    comparison = get_production_comparison(details)
    if comparison is None:
        return []
    lines = [Line("production", describe_production(comparison))]
    if access is not None and "arguments" in comparison:
        lines.append(Line("compare", code=access.suggest_comparison(comparison["arguments"])))
    return lines


def _compare_with_baselines(result: Result, access: Access | None) -> list[Line]:
    """The comparison with the baselines, and the runs to try if the model does not beat them."""
    lines = [Line(label, text) for label, text in list_baseline_facts(result)]
    baselines = get_baselines(Details.from_json(result.details))
    if access is not None and baselines is not None and baselines.get("scores"):
        lines += [access.suggest_run(result, next_run) for next_run in list_next_runs(baselines)]
    return lines


def _tabulate_answer(result: Result) -> Table:
    """The scores of a run of any kind."""
    details = parse_details(result.details)
    match details:
        case PipelineDetails(steps=steps):
            return _tabulate_steps(steps, details.intervals)
        case SweepDetails(curve=curve):
            return Table(notes=[curve["summary"]]) if curve else _tabulate_sweep(result, details)
        case EvaluationDetails(targets=targets, reference=reference):
            targets = {reference: targets[reference], **targets}
        case _:
            tuned = _select_scores(result.metrics, "eval.")
            base = _select_scores(result.metrics, "base.")
            targets = {"base": base, "tuned": tuned} if base else {"tuned": tuned}
    return _tabulate_scores(targets, details.intervals, details.deltas)


def _select_scores(metrics: Metrics, prefix: str) -> dict[str, float]:
    """The metrics that begin with `prefix`, under the names that begin with `eval.`."""
    return {f"eval.{name.removeprefix(prefix)}": value for name, value in metrics.items() if name.startswith(prefix)}


def _order_scores(targets: Mapping[str, Metrics]) -> list[str]:
    """The scores of `targets`: the task's score first, and the loss last."""
    names = [name for name in list_compared_metrics(targets) if name.startswith("eval.")]
    names = [name for name in names if name not in ANSWER_SHARES]  # they have lines of their own
    if "eval.loss" in names and "eval.perplexity" in names:  # the two say the same
        names.remove("eval.perplexity")
    if "eval.eos_probability" in names:  # a check of the training, which has a warning if it is low
        names.remove("eval.eos_probability")
    headline = choose_headline_metric(list(targets.values())[-1])
    return sorted(names, key=lambda name: (name != headline, not get_metric(name).better, name == "eval.loss"))


def _tabulate_scores(
    targets: Mapping[str, Metrics], intervals: Mapping[str, Intervals], deltas: Mapping[str, Intervals]
) -> Table:
    """A table of `targets`, whose first is the reference, and a line that explains it."""
    names = _order_scores(targets)
    if not names:
        return Table()
    reference, *others = targets

    def format_cell(label: str, name: str) -> str:
        return _format_score(name, targets[label], intervals.get(label, {}))

    def format_difference(label: str, name: str) -> str:
        delta = deltas.get(label, {}).get(name)
        return format_delta(delta) if delta else ""

    if len(others) > 1:  # a column for each target would not fit, so the main score gets a row for each
        shown = names[:1]
        head = ["", _label(shown[0]), f"difference from {reference}"]
        rows = [[label, format_cell(label, shown[0]), format_difference(label, shown[0])] for label in targets]
    else:
        shown = names[:MAX_SCORES]
        head = ["", *targets]
        rows = [[_label(name), *(format_cell(label, name) for label in targets)] for name in shown]
        if others and any(format_difference(others[0], name) for name in shown):
            head.append("difference")
            for name, row in zip(shown, rows, strict=True):
                row.append(format_difference(others[0], name))

    bounds = [row[name] for row in (*intervals.values(), *deltas.values()) for name in shown if name in row]
    remarks = _explain_intervals(bounds)
    if len(names) > len(shown):
        remarks.append(f"{len(names) - len(shown)} more in the report")
    notes = _join_remarks(remarks)
    for label, metrics in targets.items():
        if shares := describe_answer_shares(metrics):
            notes.append(f"answers of {label}: {shares}")
    return Table(head, rows, notes)


def _explain_intervals(intervals: Sequence[Mapping[str, float]]) -> list[str]:
    counts = {interval.get("num_examples") for interval in intervals if interval["low"] != interval["high"]}
    if not counts:
        return []
    count = counts.pop()
    if counts or count is None:  # tasks may score different rows
        return ["in brackets: 95 % confidence intervals"]
    return [f"in brackets: 95 % confidence intervals, from {count:,} held-out rows"]


def _join_remarks(remarks: Sequence[str]) -> list[str]:
    """The note that has all `remarks` on a table, if there are any."""
    return [f"({'; '.join(remarks)})"] if remarks else []


def _tabulate_sweep(result: Result, details: SweepDetails) -> Table:
    if not details.best:
        return Table()

    role = "best so far" if result.status == "stopped" else "winner"
    intervals = details.intervals.get("tuned", {})
    head = ["", f"{role} ({details.best})"]
    headline = choose_headline_metric(result.metrics)
    names = sorted(result.metrics, key=lambda name: name != headline)
    rows = [[_label(name), _format_score(name, result.metrics, intervals)] for name in names]

    baseline = details.baseline
    if baseline is not None and baseline["trial"] != details.best:
        head.insert(1, f"baseline ({baseline['trial']})")
        for name, row in zip(names, rows, strict=True):
            row.insert(1, _format_score(name, baseline["metrics"], {}))

    notes = _join_remarks(_explain_intervals([*intervals.values()]))
    if shares := describe_answer_shares(details.answer_shares):
        notes.append(f"answers of the {role}: {shares}")
    if details.conclusion:
        notes.append(details.conclusion)
    return Table(head, rows, notes)


def _tabulate_steps(steps: Mapping[str, Any], intervals: Mapping[str, Intervals]) -> Table:
    """A pipeline's steps, each with its main score."""
    rows = []
    bounds = []
    for name, step in steps.items():
        outcome = ""
        headline = choose_headline_metric(step["metrics"])
        if headline is not None:
            own = intervals.get(name, {})
            outcome = f"{_label(headline)} {_format_score(headline, step['metrics'], own)}"
            if headline in own:
                bounds.append(own[headline])
            # A step has only one line, which has no room for shares of 0.
            if shares := describe_answer_shares({key: value for key, value in step["metrics"].items() if value}):
                outcome += f" ({shares})"
        if step.get("gate") and all(verdict["passed"] for verdict in step["gate"]):
            outcome = f"{outcome}, passes its gate" if outcome else "passes its gate"
        rows.append((name, step["state"], human_seconds(step["seconds"]) if step["seconds"] else "-", outcome))
    return Table(("step", "state", "time", ""), rows, _join_remarks(_explain_intervals(bounds)))


def _label(metric: str) -> str:
    return format_name(metric.removeprefix("eval."))


def _format_score(name: str, metrics: Metrics, intervals: Intervals) -> str:
    """Such as `0.9 [0.699, 0.972]`, with the metric's chance level if it has one."""
    if name not in metrics:
        return "-"
    text = format_value(name, metrics[name])
    if name in intervals:
        text += f" [{intervals[name]['low']:.3g}, {intervals[name]['high']:.3g}]"
    elif f"{name}_stderr" in metrics:
        text += f" ± {metrics[f'{name}_stderr']:.2g}"
    if f"{name}_chance" in metrics:
        text += f" (chance {metrics[f'{name}_chance']:.3g})"
    return text


def format_value(name: str, value: float) -> str:
    unit = get_metric(name).unit
    if unit == "bytes":
        return human_bytes(value)
    if unit == "s":
        return human_seconds(value)
    if unit == "parameters":
        return human_count(value)
    if unit in ("tokens/s", "ms"):
        return f"{value:,.0f} {unit}" if value >= 10 else f"{value:.2g} {unit}"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def _list_facts(result: Result) -> list[tuple[str, str]]:
    """What the run has done, as labels with their texts."""
    details = parse_details(result.details)
    facts = []
    match details:
        case SweepDetails(values=values) if values:
            settings = " ".join(f"{key}={_format_setting(value)}" for key, value in values.items())
            facts.append(("best", f"of {details.trials} trials: {settings}"))
        case FederationDetails():
            facts.append(("rounds", f"{details.rounds}; the result is that of round {details.round}"))

    if not isinstance(details, SweepDetails | PipelineDetails):  # their metrics are those of one trial or step
        for label, templates in FACTS.items():
            names = [name for name in templates if name in result.metrics]
            if "train.peak_gpu_memory_bytes" in names:  # on a GPU, the host's memory is of little interest
                names = [name for name in names if name != "train.peak_memory_bytes"]
            parts = [templates[name].format(format_value(name, result.metrics[name])) for name in names]
            parts = ["1 step" if part == "1 steps" else part for part in parts]
            if parts:
                facts.append((label, ", ".join(parts)))
    if isinstance(details, TrainingDetails) and details.early_stop:
        facts.append(("stopped", details.early_stop))

    facts += [("groups", line) for line in describe_worst_groups(details)]
    if isinstance(details, BatchDetails) and details.dropped:
        facts.append(("dropped", ", ".join(f"{count:,} {reason}" for reason, count in details.dropped.items())))
    return facts + [("server", line) for line in describe_usage(details.servers)]


def _format_setting(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def _list_problems(result: Result) -> list[tuple[str, str]]:
    """Regressions and failures, which are never left out."""
    details = parse_details(result.details)
    problems = []
    if isinstance(details, EvaluationDetails):
        problems += [("regressed", text) for text in details.worse]
    if (decline := _describe_decline(result)) is not None:
        problems.append(("worse", decline))
    problems += [("failed", text) for text in details.failed]

    if isinstance(details, SweepDetails):
        for group in details.failures:
            problems.append((group["cause"], f"{len(group['trials'])} trial(s): {group['reason']}"))
        for region in details.unknown:
            bound = f"{region['key']} {region['relation']} {region['value']}"
            problems.append(("unknown", f"{bound}: every such trial failed"))
    return problems


def _find_compared_score(result: Result) -> str | None:
    """The trained model's main score, unless gates or tolerances judge the result."""
    if isinstance(parse_details(result.details), PipelineDetails | EvaluationDetails):
        return None
    return choose_headline_metric(_select_scores(result.metrics, "eval."))


def _is_compressed(result: Result) -> bool:
    details = ModelDetails.from_json(result.details)
    quantize = details.quantize or {}
    return details.is_pruned or quantize.get("quantize") not in (None, "merged")


def _describe_decline(result: Result) -> str | None:
    """A sentence if the trained model's main score is worse than its base model's, else None."""
    name = _find_compared_score(result)
    base = _select_scores(result.metrics, "base.")
    if name is None or name not in base:
        return None

    better = get_metric(name).better
    change = result.metrics[name] - base[name]
    tuned_text = format_value(name, result.metrics[name])
    base_text = format_value(name, base[name])
    if tuned_text == base_text or not ((better == "max" and change < 0) or (better == "min" and change > 0)):
        return None

    model = "smaller" if _is_compressed(result) else "tuned"
    text = f"the {model} model scores worse than its base model: {_label(name)} {tuned_text} against {base_text}"
    return f"{text}, which may be chance" if _may_be_chance(result, name) else text


def _may_be_chance(result: Result, name: str) -> bool:
    """Whether the intervals leave open that the base model and the trained model have the same score `name`."""
    details = Details.from_json(result.details)
    delta = details.deltas.get("tuned", {}).get(name)
    if delta is not None:
        return delta["low"] == delta["high"] or delta["low"] <= 0 <= delta["high"]

    # A federation has only each model's own interval.
    base = details.intervals.get("base", {}).get(name)
    tuned = details.intervals.get("tuned", {}).get(name)
    return base is None or tuned is None or (tuned["low"] <= base["high"] and base["low"] <= tuned["high"])


def _advise_against_promotion(result: Result) -> str | None:
    """What to do instead of promoting the result, if its main score speaks against it."""
    name = _find_compared_score(result)
    if name is None:
        return None
    change = _get_production_change(result)
    if change is not None and change.is_worse and not _is_compressed(result):
        return "keep the version in production, which scores better; the report has this model's errors"

    is_useless = bool(_list_objections(result))
    if not is_useless and _describe_decline(result) is None:
        return None
    if not _is_compressed(result):
        return "read the report, then try more or cleaner data, more steps, or another learning rate"
    if not is_useless and _may_be_chance(result, name):  # a smaller model is worth a loss that is not even certain
        return None
    return "read the report, then try a higher `method.remaining` or a finer `output.quantize`"


def _get_production_change(result: Result) -> ScoreChange | None:
    comparison = get_production_comparison(parse_details(result.details))
    if comparison is None or result.artifact is None:
        return None
    return to_score_change(comparison, result.artifact, get_plugin_score(ModelDetails.from_json(result.details).origin))


def _list_objections(result: Result) -> Sequence[str]:
    """Why production would refuse the result. A sweep's result has too few of its winner's scores to be judged here."""
    details = parse_details(result.details)
    if isinstance(details, SweepDetails) and details.objections:
        return details.objections
    change = None if isinstance(details, SweepDetails) else _get_production_change(result)
    return find_objections(Evidence(result.metrics, ModelDetails.from_json(result.details).origin, change=change))


def _list_warnings(result: Result) -> list[str]:
    """Each warning once. Those about held-out rows that a model was trained on come first."""
    details = EvaluationDetails.from_json(result.details)  # a training has no `seen_rows`
    leaks = list_seen_warnings(details.seen_rows, details.rows)
    if details.left_out_rows:
        leaks.append(describe_left_out(details.left_out_rows, details.rows))
    if not details.seen_rows and (count := result.metrics.get(SEEN_ROWS)):
        leaks = details.leak_warnings or [f"the model was trained on {count:,.0f} of the held-out rows"]
    return list(dict.fromkeys([*leaks, *details.leak_warnings, *details.warnings, *details.plan_warnings]))


def _list_outputs(result: Result, access: Access | None) -> list[Line]:
    """What the run has left, and the step that comes next."""
    details = parse_details(result.details)
    lines = []
    if result.artifact:
        lines.append(Line("artifact", code=result.artifact))
    elif isinstance(details, ModelDetails) and details.kind:  # an adapter or a model that is not registered
        lines.append(Line(details.kind, code=details.folder))
    if isinstance(details, BatchDetails) and details.answers:
        lines.append(Line("output", code=details.answers))
    if isinstance(details, BatchDetails) and details.data:
        lines.append(Line("data", code=details.data))
    if not result.run:
        return lines

    if result.status == "stopped":
        return [*lines, Line("run", code=result.run), Line("next", "running the same job again resumes the run")]
    lines += (access or StoreAccess()).suggest_files(result)

    if access is not None and result.artifact and result.status != "failed":
        if isinstance(details, PipelineDetails):  # a pipeline promotes by its own steps, behind its gates
            lines.append(Line("next", code=access.suggest_inspection(result.artifact)))
        elif advice := _advise_against_promotion(result):
            lines += [Line("refused", f"for production: {objection}") for objection in _list_objections(result)]
            lines.append(Line("next", advice))
        else:
            lines.append(Line("next", code=access.suggest_promotion(result.artifact)))
    return lines
