"""The summary that a run ends with: its answer on half a screen. The client prints it, so it imports no library.

Scripts read `--json` or the lines of `lmray.cli.run.format_result`, so this layout is free to change.
"""

from __future__ import annotations

import shlex
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from lmray.common.redaction import redact_urls
from lmray.common.units import human_bytes, human_count, human_seconds
from lmray.evaluate.baseline_report import format_next_run, list_baseline_facts, list_next_runs
from lmray.evaluate.error_table import ERROR_SHEETS
from lmray.evaluate.group_scores import describe_worst_groups
from lmray.evaluate.headline import choose_headline_metric
from lmray.evaluate.hosted.usage import describe_usage
from lmray.evaluate.metric_table import (
    describe_answer_shares,
    format_delta,
    format_name,
    format_table,
    list_compared_metrics,
)
from lmray.evaluate.suspect_labels import SUSPECTS_FILE
from lmray.store.metrics.names import ANSWER_SHARES, SEEN_ROWS, get_metric

if TYPE_CHECKING:
    from lmray.context import Result
    from lmray.launcher.command_line import CommandLine

LABEL_WIDTH = 10
MAX_SCORES = 5
MAX_WARNINGS = 3
MAX_WARNING_LINES = 3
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
Intervals = Mapping[str, Mapping[str, float]]
"""By metric, the fields of a `ScoreInterval` or a `MetricDelta` of `lmray.evaluate.confidence`."""


@dataclass(frozen=True)
class StoreAccess:
    """How the commands that a summary suggests reach the run's store from the user's shell."""

    options: Sequence[str] = ()
    is_remote: bool = False
    """Whether the run's paths are on a cluster, and not on the user's machine."""
    comment: str = ""
    """What the user may have to add to `options`."""
    command: CommandLine | None = None
    """The user's command that has started the run, if it is known."""

    def format_command(self, *words: str) -> str:
        command = redact_urls(shlex.join(["lmray", *words, *self.options]))
        return f"{command}  # {self.comment}" if self.comment else command


def format_status(result: Result) -> str:
    return f"{result.status} in {human_seconds(result.seconds)}"


def format_summary(result: Result, access: StoreAccess | None, *, width: int) -> list[str]:
    """The lines of the summary. Sentences are wrapped at `width`; paths and commands never are, so they can be copied.
    Without `access`, no command is suggested."""
    status = format_status(result) if result.seconds else result.status
    blocks = [[status], _tabulate_answer(result, width)]

    facts = _format_baselines(result, access, width)
    for label, text in [*_list_facts(result), *_list_problems(result)]:
        facts += _wrap(label, text, width)
    facts += _format_warnings(result, width)
    facts += [f"{label:<{LABEL_WIDTH}}{text}" for label, text in _list_outputs(result, access)]
    blocks.append(facts)
    return "\n\n".join("\n".join(block) for block in blocks if block).splitlines()


def _format_baselines(result: Result, access: StoreAccess | None, width: int) -> list[str]:
    """The comparison with the baselines, and the command to try if the model does not beat them."""
    lines = [line for label, text in list_baseline_facts(result) for line in _wrap(label, text, width)]
    baselines = result.details.get("baselines", {})
    if access is None or not baselines.get("scores"):
        return lines

    for next_run in list_next_runs(baselines):
        purpose = f"to {next_run['purpose']}"
        if access.command is not None:
            command = redact_urls(access.command.format(next_run["overrides"]))
        elif access.is_remote:
            purpose += ", submit the job again with"
            command = shlex.join(f"{key}={value}" for key, value in next_run["overrides"].items())
        else:
            command = format_next_run(result.run, next_run)
        lines += _wrap("try", f"{purpose}:\n{command}", width)
    return lines


def _wrap(label: str, text: str, width: int, max_lines: int | None = None) -> list[str]:
    if "\n" in text and max_lines is None:  # an error has its hint, which may be a command, on a line of its own
        first, _, rest = text.partition("\n")
        return [*_wrap(label, first, width), *(" " * LABEL_WIDTH + line.strip() for line in rest.splitlines())]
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


def _tabulate_answer(result: Result, width: int) -> list[str]:
    """The scores of a run of any kind. A result does not name its kind, so its details tell."""
    details = result.details
    intervals = details.get("intervals", {})
    if "steps" in details:
        return _tabulate_steps(details["steps"], intervals)
    if "curve" in details:
        return textwrap.wrap(details["curve"]["summary"], width)
    if "targets" in details:
        targets = {details["reference"]: details["targets"][details["reference"]], **details["targets"]}
        return _tabulate_scores(targets, intervals, details.get("deltas", {}))
    if "trials" in details:
        return _tabulate_sweep(result, width)

    tuned = _select_scores(result.metrics, "eval.")
    base = _select_scores(result.metrics, "base.")
    targets = {"base": base, "tuned": tuned} if base else {"tuned": tuned}
    return _tabulate_scores(targets, intervals, details.get("deltas", {}))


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
) -> list[str]:
    """A table of `targets`, whose first is the reference, and a line that explains it."""
    names = _order_scores(targets)
    if not names:
        return []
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
    notes = _explain_intervals(bounds)
    if len(names) > len(shown):
        notes.append(f"{len(names) - len(shown)} more in the report")
    lines = _append_notes(format_table(head, rows), notes)
    for label, metrics in targets.items():
        if shares := describe_answer_shares(metrics):
            lines.append(f"answers of {label}: {shares}")
    return lines


def _explain_intervals(intervals: Sequence[Mapping[str, float]]) -> list[str]:
    counts = {interval.get("num_examples") for interval in intervals if interval["low"] != interval["high"]}
    if not counts:
        return []
    count = counts.pop()
    if counts or count is None:  # tasks may score different rows
        return ["in brackets: 95 % confidence intervals"]
    return [f"in brackets: 95 % confidence intervals, from {count:,} held-out rows"]


def _append_notes(table: str, notes: Sequence[str]) -> list[str]:
    lines = table.splitlines()
    if notes:
        lines.append(f"({'; '.join(notes)})")
    return lines


def _tabulate_sweep(result: Result, width: int) -> list[str]:
    details = result.details
    if "best" not in details:
        return []

    role = "best so far" if result.status == "stopped" else "winner"
    intervals = details.get("intervals", {}).get("tuned", {})
    head = ["", f"{role} ({details['best']})"]
    headline = choose_headline_metric(result.metrics)
    names = sorted(result.metrics, key=lambda name: name != headline)
    rows = [[_label(name), _format_score(name, result.metrics, intervals)] for name in names]

    baseline = details.get("baseline")
    if baseline is not None and baseline["trial"] != details["best"]:
        head.insert(1, f"baseline ({baseline['trial']})")
        for name, row in zip(names, rows, strict=True):
            row.insert(1, _format_score(name, baseline["metrics"], {}))

    lines = _append_notes(format_table(head, rows), _explain_intervals([*intervals.values()]))
    if shares := describe_answer_shares(details.get("answer_shares", {})):
        lines.append(f"answers of the {role}: {shares}")
    return lines + textwrap.wrap(details.get("conclusion", ""), width)


def _tabulate_steps(steps: Mapping[str, Any], intervals: Mapping[str, Intervals]) -> list[str]:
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
    return _append_notes(format_table(("step", "state", "time", ""), rows), _explain_intervals(bounds))


def _label(metric: str) -> str:
    return format_name(metric.removeprefix("eval."))


def _format_score(name: str, metrics: Metrics, intervals: Intervals) -> str:
    """Such as `0.9 [0.699, 0.972]`, with the metric's chance level if it has one."""
    if name not in metrics:
        return "-"
    text = _format_value(name, metrics[name])
    if name in intervals:
        text += f" [{intervals[name]['low']:.3g}, {intervals[name]['high']:.3g}]"
    elif f"{name}_stderr" in metrics:
        text += f" ± {metrics[f'{name}_stderr']:.2g}"
    if f"{name}_chance" in metrics:
        text += f" (chance {metrics[f'{name}_chance']:.3g})"
    return text


def _format_value(name: str, value: float) -> str:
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
    details = result.details
    facts = []
    if "trials" in details:
        values = [f"{key}={_format_setting(value)}" for key, value in details.get("values", {}).items()]
        if values:
            facts.append(("best", f"of {details['trials']} trials: {' '.join(values)}"))
    elif "rounds" in details:
        facts.append(("rounds", f"{details['rounds']}; the result is that of round {details['round']}"))

    if "trials" not in details and "steps" not in details:  # their metrics are those of one trial or step
        for label, templates in FACTS.items():
            names = [name for name in templates if name in result.metrics]
            if "train.peak_gpu_memory_bytes" in names:  # on a GPU, the host's memory is of little interest
                names = [name for name in names if name != "train.peak_memory_bytes"]
            parts = [templates[name].format(_format_value(name, result.metrics[name])) for name in names]
            parts = ["1 step" if part == "1 steps" else part for part in parts]
            if parts:
                facts.append((label, ", ".join(parts)))
        if "early_stop" in details:
            facts.append(("stopped", details["early_stop"]))

    facts += [("groups", line) for line in describe_worst_groups(details)]
    if dropped := details.get("dropped"):
        facts.append(("dropped", ", ".join(f"{count:,} {reason}" for reason, count in dropped.items())))
    return facts + [("server", line) for line in describe_usage(details.get("servers", {}))]


def _format_setting(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def _list_problems(result: Result) -> list[tuple[str, str]]:
    """Regressions and failures, which are never left out."""
    details = result.details
    problems = [("regressed", text) for text in details.get("worse", ())]
    if (decline := _describe_decline(result)) is not None:
        problems.append(("worse", decline))
    problems += [("failed", text) for text in details.get("failed", ())]
    for group in details.get("failures", ()):  # of a sweep
        problems.append((group["cause"], f"{len(group['trials'])} trial(s): {group['reason']}"))
    for region in details.get("unknown", ()):
        problems.append(("unknown", f"{region['key']} {region['relation']} {region['value']}: every such trial failed"))
    return problems


def _find_compared_score(result: Result) -> str | None:
    """The trained model's main score, unless gates or tolerances judge the result."""
    if "steps" in result.details or "targets" in result.details:
        return None
    return choose_headline_metric(_select_scores(result.metrics, "eval."))


def _is_compressed(result: Result) -> bool:
    quantize = result.details.get("quantize") or {}
    return bool(result.details.get("is_pruned")) or quantize.get("quantize") not in (None, "merged")


def _describe_decline(result: Result) -> str | None:
    """A sentence if the trained model's main score is worse than its base model's, else None."""
    name = _find_compared_score(result)
    base = _select_scores(result.metrics, "base.")
    if name is None or name not in base:
        return None

    better = get_metric(name).better
    change = result.metrics[name] - base[name]
    tuned_text = _format_value(name, result.metrics[name])
    base_text = _format_value(name, base[name])
    if tuned_text == base_text or not ((better == "max" and change < 0) or (better == "min" and change > 0)):
        return None

    model = "smaller" if _is_compressed(result) else "tuned"
    text = f"the {model} model scores worse than its base model: {_label(name)} {tuned_text} against {base_text}"
    return f"{text}, which may be chance" if _may_be_chance(result, name) else text


def _may_be_chance(result: Result, name: str) -> bool:
    """Whether the intervals leave open that the base model and the trained model have the same score `name`."""
    delta = result.details.get("deltas", {}).get("tuned", {}).get(name)
    if delta is not None:
        return delta["low"] == delta["high"] or delta["low"] <= 0 <= delta["high"]

    # A federation has only each model's own interval.
    intervals = result.details.get("intervals", {})
    base = intervals.get("base", {}).get(name)
    tuned = intervals.get("tuned", {}).get(name)
    return base is None or tuned is None or (tuned["low"] <= base["high"] and base["low"] <= tuned["high"])


def _advise_against_promotion(result: Result) -> str | None:
    """What to do instead of promoting the result, if its main score speaks against it."""
    name = _find_compared_score(result)
    if name is None:
        return None
    is_useless = result.metrics[name] == 0 and get_metric(name).better == "max"
    if not is_useless and _describe_decline(result) is None:
        return None
    if not _is_compressed(result):
        return "read the report, then try more or cleaner data, more steps, or another learning rate"
    if not is_useless and _may_be_chance(result, name):  # a smaller model is worth a loss that is not even certain
        return None
    return "read the report, then try a higher `method.remaining` or a finer `output.quantize`"


def _format_warnings(result: Result, width: int) -> list[str]:
    details = result.details
    seen = details.get("seen_rows") or {"the model": result.metrics.get(SEEN_ROWS)}
    logged = [*details.get("warnings", ()), *details.get("plan_warnings", ())]
    warnings = []
    for label, count in seen.items():
        if count:  # it comes first, in the log's own words if the log has it
            own = (text for text in logged if f"`{label}` was trained on " in text)
            warnings.append(next(own, f"{label} was trained on {count:,.0f} of the held-out rows"))
    warnings = list(dict.fromkeys([*warnings, *logged]))

    lines = []
    for warning in warnings[:MAX_WARNINGS]:
        lines += _wrap("warning", warning, width, MAX_WARNING_LINES)
    if len(warnings) > MAX_WARNINGS:
        lines += _wrap("", f"and {len(warnings) - MAX_WARNINGS} more, in the log and in `--json`", width)
    return lines


def _list_outputs(result: Result, access: StoreAccess | None) -> list[tuple[str, str]]:
    """What the run has left, and the command that comes next."""
    details = result.details
    outputs = []
    if result.artifact:
        outputs.append(("artifact", result.artifact))
    elif details.get("kind") in details:  # the folder of an adapter or a model that is not registered
        outputs.append((details["kind"], details[details["kind"]]))
    if "answers" in details:
        outputs.append(("output", details["answers"]))
    if "data" in details:
        outputs.append(("data", details["data"]))
    if not result.run:
        return outputs

    if result.status == "stopped":
        return [*outputs, ("run", result.run), ("next", "the same command resumes the run")]
    if "answers" not in details:  # batch inference writes no report
        page = "comparison.html" if "targets" in details else "report.html"
        outputs.append(("report", f"{result.run}/{page}"))
        if access is not None and access.is_remote:
            name = result.run.rpartition("/")[2]
            outputs.append(("download", access.format_command("report", name, "--out", page)))
    sheets = list(details.get(ERROR_SHEETS, {}).values())
    outputs += [("errors", f"{result.run}/{sheet}") for sheet in sheets]
    if "suspects" in details.get("baselines", {}):
        sheets.append(SUSPECTS_FILE)
    if sheets and access is not None and access.is_remote:
        name = result.run.rpartition("/")[2]
        outputs.append(("download", access.format_command("runs", "download", name, *sheets, "--out", name)))

    if access is not None and result.artifact and result.status != "failed":
        if "steps" in details:  # a pipeline promotes by its own steps, behind its gates
            outputs.append(("next", access.format_command("artifacts", "show", result.artifact)))
        elif advice := _advise_against_promotion(result):
            outputs.append(("next", advice))
        else:
            outputs.append(("next", access.format_command("artifacts", "promote", result.artifact, "production")))
    return outputs
