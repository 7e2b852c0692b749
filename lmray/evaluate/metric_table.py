"""Tables, metrics and their differences as text. The client prints results with it, so it imports no heavy library."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from lmray.result_details import EvaluationDetails
from lmray.store.metrics.names import ANSWER_SHARES


def format_table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Aligned columns, never truncated, so that programs can parse them too."""
    from rich.cells import cell_len

    lines = [list(head), *([str(cell) for cell in row] for row in rows)]
    widths = [max(cell_len(line[column]) for line in lines) for column in range(len(head))]
    padded = ([cell + " " * (size - cell_len(cell)) for cell, size in zip(line, widths, strict=True)] for line in lines)
    return "\n".join("  ".join(line).rstrip() for line in padded)


def format_delta(delta: Mapping[str, float]) -> str:
    """Format as `+0.25 [+0.1, +0.4]`; `delta` holds the fields of `lmray.evaluate.confidence.MetricDelta`."""
    if delta["low"] == delta["high"]:  # an interval without width would claim a certainty
        return f"{delta['delta']:+.3g}"
    return f"{delta['delta']:+.3g} [{delta['low']:+.3g}, {delta['high']:+.3g}]"


def select_table_metrics(metrics: Mapping[str, float]) -> list[str]:
    """The metrics that get a table row; standard errors and chance appear next to their metric."""
    chances = {f"{name}_chance" for name in metrics}
    return [name for name in metrics if not name.endswith("_stderr") and name not in chances]


def format_name(name: str) -> str:
    """A metric's name, marked if a model gave the score."""
    return f"{name} (model-judged)" if name.endswith(("judge_score", "judge_win_rate")) else name


def format_metric(name: str, metrics: Mapping[str, float]) -> str:
    """Format as `0.75`, or `0.75 ± 0.02` or `0.75 (chance 0.25)` if the standard error or chance is known."""
    if name not in metrics:  # a judge's consistency, for a target without judged pairs
        return "-"
    text = f"{metrics[name]:.4g}"
    if (error := metrics.get(f"{name}_stderr")) is not None:
        text += f" ± {error:.2g}"
    if (chance := metrics.get(f"{name}_chance")) is not None:
        text += f" (chance {chance:.3g})"
    return text


def describe_answer_shares(metrics: Mapping[str, float], prefix: str = "eval.") -> str:
    """Format as `5 % cut off, 0 % no label`; empty if the model has written no answers."""
    parts = []
    for name, words in ANSWER_SHARES.items():
        share = metrics.get(name.replace("eval.", prefix, 1))
        if share is not None:
            parts.append(f"{100 * share:.3g} % {words}")
    return ", ".join(parts)


def list_compared_metrics(targets: Mapping[str, Mapping[str, float]]) -> list[str]:
    return select_table_metrics({name: value for metrics in targets.values() for name, value in metrics.items()})


def comparison_rows(details: EvaluationDetails) -> tuple[list[str], list[list[str]]]:
    """Header and rows of a comparison as plain text: one row per metric, with each other target's difference from the
    reference and its 95 % confidence interval."""
    targets = details.targets
    reference = details.reference
    header = ["", reference]
    names = list_compared_metrics(targets)
    rows = [[format_name(name), format_metric(name, targets[reference])] for name in names]
    for label, deltas in details.deltas.items():
        header += [label, "difference, 95 %"]
        for name, row in zip(names, rows, strict=True):
            delta = deltas.get(name)
            row += [format_metric(name, targets[label]), format_delta(delta) if delta else ""]
    return header, rows


def describe_seen(counts: Mapping[str, int], num_rows: int) -> list[str]:
    """A sentence for each target among `counts`, the rows that each was trained on."""
    lines = []
    for label, count in counts.items():
        if count:
            lines.append(f"`{label}` was trained on {count:,} of the {num_rows:,} rows, so its scores are too good")
        else:
            lines.append(f"`{label}` has seen none of the {num_rows:,} rows")
    return lines


def list_seen_warnings(counts: Mapping[str, int], num_rows: int) -> list[str]:
    lines = describe_seen({label: count for label, count in counts.items() if count}, num_rows)
    return [f"{line}, and they gate nothing" for line in lines]


def describe_left_out(num_left_out: int, num_scored: int, models: str = "a model") -> str:
    found = f"{models} was trained on {num_left_out:,} of the {num_left_out + num_scored:,} validation rows"
    return f"{found}, so only the other {num_scored:,} are scored"
