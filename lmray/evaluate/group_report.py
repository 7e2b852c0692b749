"""Tables of the scores by group, for a result's details and for the pages of trainings and evaluations."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from lmray.errors import ArtifactError
from lmray.evaluate.confidence import reference_label
from lmray.evaluate.group_scores import GROUPS_FILE, Grouping, GroupScores, format_group, read_group_scores
from lmray.evaluate.group_statistics import Estimate, Sample, estimate_change, estimate_score, pair_samples
from lmray.evaluate.headline import label_metric
from lmray.evaluate.page import get_change_style
from lmray.store.metrics.names import get_metric
from lmray.store.metrics.page import Cell, number_cell, render_heading, render_paragraph, render_table

MAX_GROUPS = 100
"""The most groups in a table. Of more groups, the largest are taken."""
NUM_WORST = 10
"""The groups of a table that are in a result's details, and that a page shows unfolded."""
CAPTION = (
    "Worst groups first. In brackets: 95 % confidence intervals, paired for a change, which is colored if its interval "
    "excludes zero. They are not corrected for the number of groups, so about one change in 20 is colored by chance."
)


@dataclass(frozen=True)
class GroupRow:
    """One group's scores. The field names are keys in a result's details."""

    name: str | None
    """None for the rows that have no value."""
    rows: int
    scores: Mapping[str, Estimate]
    """By target."""
    deltas: Mapping[str, Estimate]
    """By target, the difference from the reference."""


@dataclass(frozen=True)
class GroupTable:
    """One metric in the groups of one grouping. The field names are keys in a result's details."""

    by: str
    metric: str
    is_exact: bool
    """False if a group's score is the mean of its rows' scores, and the task's own metric is not."""
    num_groups: int
    num_rows: int
    """The scored rows of all groups."""
    groups: Sequence[GroupRow]
    """Worst first. They may be fewer than `num_groups`."""


def tabulate_groups(stored: GroupScores, *, max_groups: int = MAX_GROUPS) -> list[GroupTable]:
    """A table for each grouping and each shown metric, with the `max_groups` largest groups."""
    return [_tabulate(stored, grouping, metric, max_groups) for metric in stored.shown for grouping in stored.groupings]


def _tabulate(stored: GroupScores, grouping: Grouping, metric: str, max_groups: int) -> GroupTable:
    samples = {target: Sample.from_scores(own[metric]) for target, own in stored.scores.items() if metric in own}
    indices = {target: sample.split(grouping) for target, sample in samples.items()}
    reference = reference_label([*samples])
    last = [*samples][-1]
    largest = sorted(indices[last], key=lambda group: -len(indices[last][group]))[:max_groups]

    rows = []
    for group in largest:
        parts = {target: samples[target].take(own[group]) for target, own in indices.items() if group in own}
        scores = {target: _round(estimate_score(part)) for target, part in parts.items()}
        deltas = {}
        for target, part in parts.items():
            if target == reference or reference not in parts:
                continue
            new, old = pair_samples(part, parts[reference])
            if len(new):
                deltas[target] = _round(estimate_change(new, old))
        rows.append(GroupRow(grouping.names[group], len(parts[last]), scores, deltas))

    sign = -1 if get_metric(metric).better == "min" else 1
    rows.sort(key=lambda row: sign * row.scores[last].value)  # of equal scores, the larger group stays first
    is_exact = stored.scores[last][metric].is_exact
    return GroupTable(grouping.by, metric, is_exact, len(indices[last]), len(samples[last]), rows)


def _round(estimate: Estimate) -> Estimate:
    if estimate.low is None or estimate.high is None:
        return Estimate(round(estimate.value, 6))
    return Estimate(round(estimate.value, 6), round(estimate.low, 6), round(estimate.high, 6))


def summarize_groups(stored: GroupScores) -> list[dict[str, object]]:
    """The tables with their worst groups, for a result's details."""
    tables = []
    for table in tabulate_groups(stored):
        worst = [replace(row, name=row.name and format_group(row.name)) for row in table.groups[:NUM_WORST]]
        tables.append(asdict(replace(table, groups=worst)))
    return tables


def render_groups_section(folder: Path) -> Iterator[str]:
    """The section on the groups of the run in `folder`; empty if it has none."""
    try:
        stored = read_group_scores(folder)
    except ArtifactError as error:
        stored = GroupScores(problems=[f"{GROUPS_FILE} {error.found}"])
    if stored is None:
        return

    yield render_heading("Scores by group")
    for problem in stored.problems:
        yield render_paragraph(f"Not shown: {problem}.", "bad")
    tables = tabulate_groups(stored)
    if tables:
        yield render_paragraph(CAPTION, "quiet")
    for table in tables:
        yield from _render_table(table, [target for target, own in stored.scores.items() if table.metric in own])


def _render_table(table: GroupTable, targets: Sequence[str]) -> Iterator[str]:
    reference = reference_label(targets)
    others = [target for target in targets if target != reference]
    changes = ["change"] if len(others) == 1 else [f"{target} − {reference}" for target in others]
    head = (table.by.removeprefix("column "), *map(number_cell, ("rows", reference, *others, *changes)))

    rows = []
    for group in table.groups:
        name = Cell(format_group(group.name), "quiet" if group.name is None else "")
        cells = [name, number_cell(f"{group.rows:,}")]
        cells += [number_cell(_format(group.scores.get(target), ".3g")) for target in (reference, *others)]
        cells += [_make_change_cell(table.metric, group.deltas.get(target)) for target in others]
        rows.append(cells)

    yield render_heading(f"{label_metric(table.metric)} by {table.by}", 3)
    yield render_table(rows[:NUM_WORST], head)
    if rest := rows[NUM_WORST:]:
        yield f"<details><summary>{len(rest)} more</summary>{render_table(rest, head)}</details>"
    if not table.is_exact:
        text = "A group's score is the mean of its rows' own scores, unlike the score of all rows above."
        yield render_paragraph(text, "quiet")
    if num_left_out := table.num_groups - len(table.groups):
        num_rows = table.num_rows - sum(group.rows for group in table.groups)
        left_out = f"the other {num_left_out:,}, with {num_rows:,} of the {table.num_rows:,} rows, are left out"
        yield render_paragraph(f"These are the {len(table.groups)} largest groups; {left_out}.")


def _make_change_cell(metric: str, change: Estimate | None) -> Cell:
    style = "quiet"
    if change is not None and change.low is not None and change.high is not None:
        style = get_change_style(metric, low=change.low, high=change.high)
    return number_cell(_format(change, "+.3g"), style)


def _format(estimate: Estimate | None, spec: str) -> str:
    if estimate is None:
        return "-"
    if estimate.low is None:
        return f"{estimate.value:{spec}}"
    return f"{estimate.value:{spec}} [{estimate.low:{spec}}, {estimate.high:{spec}}]"
