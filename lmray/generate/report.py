"""The HTML report of a synthesis job: yield, cost, drops by reason, and samples of kept and dropped rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from lmray.generate.filters import NewRow
from lmray.generate.plan import GeneratePlan
from lmray.metrics.page import (
    number_cell,
    render_cards,
    render_heading,
    render_page,
    render_paragraph,
    render_preformatted,
    render_table,
)
from lmray.recipes.base import find_user_text

REPORT = "report.html"
NUM_KEPT_SHOWN, NUM_DROPPED_SHOWN, MAX_SKIPPED_SHOWN, MAX_CELL_CHARS = 20, 5, 100, 600
STYLE = "td { white-space: pre-wrap }"


def render_report(
    plan: GeneratePlan, rows: Sequence[NewRow], metrics: Mapping[str, float], skipped: Mapping[str, Sequence[str]]
) -> str:
    """The page. `skipped` has the locations of the input that the teacher did not see, by reason."""
    by_reason = dict[str | None, list[NewRow]]()
    for row in rows:
        by_reason.setdefault(row.reason, []).append(row)
    kept = by_reason.pop(None, [])
    dropped = sorted(by_reason.items(), key=lambda item: -len(item[1]))
    counts = [
        (str(name), number_cell(f"{len(group):,}"), number_cell(f"{len(group) / len(rows):.1%}"))
        for name, group in [("kept", kept), *dropped]
    ]
    body = [
        render_heading(plan.name, 1),
        render_paragraph("These rows are model-generated and may be wrong. Read some before training.", "quiet"),
        render_cards(_list_figures(metrics)),
        render_table(counts, ("outcome", "rows", "share")),
        render_heading("Kept"),
        _render_rows(kept, NUM_KEPT_SHOWN, "passage" if kept and "passage" in kept[0].provenance else "source"),
    ]
    for reason, group in dropped:
        body += [render_heading(f"Dropped: {reason}"), _render_rows(group, NUM_DROPPED_SHOWN, "detail")]
    for reason, places in skipped.items():
        listed = "\n".join(places[:MAX_SKIPPED_SHOWN]) + ("\n..." if len(places) > MAX_SKIPPED_SHOWN else "")
        body += [render_heading(f"Not sent to the teacher: {len(places)}, {reason}"), render_preformatted(listed)]
    body += [render_heading("Plan"), render_preformatted("\n".join(plan.lines()))]
    return render_page(plan.name, body, style=STYLE)


def _list_figures(metrics: Mapping[str, float]) -> Iterator[tuple[str, str]]:
    yield "rows kept", f"{metrics['synthesize.rows']:,.0f}"
    yield "yield", f"{metrics['synthesize.yield']:.0%}"
    yield "samples", f"{metrics['synthesize.samples']:,.0f}"
    yield "prompt tokens, each prompt once", f"{metrics['generate.prompt_tokens']:,.0f}"
    yield "completion tokens", f"{metrics['generate.completion_tokens']:,.0f}"


def _render_rows(rows: Sequence[NewRow], count: int, last_column: str) -> str:
    """A table of up to `count` evenly spaced rows."""
    lines, count = [], min(count, len(rows))
    for row in (rows[index * len(rows) // count] for index in range(count)):
        example = row.example
        texts = (find_user_text(example.prompt), example.completion) if example.messages else ("", "")
        cells = (*texts, row.provenance.get(last_column, row.detail))
        lines.append([text if len(text) <= MAX_CELL_CHARS else text[:MAX_CELL_CHARS] + "..." for text in cells])
    return render_table(lines, ("prompt", "completion", last_column))
