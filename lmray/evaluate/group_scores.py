"""`groups.json` of a run: the group and the scores of each validation row, from which reports and gates work.

A row is known by its index among the validation rows, so two runs whose scores have the same digest can be paired.
The names of groups are users' text, and stay in the run.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from lmray.errors import ArtifactError
from lmray.result_details import Details
from lmray.store.storage.files import write_atomic
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record

GROUPS_FILE = "groups.json"
SOURCE = "source"
LABEL = "label"
MISSING = "(missing)"
MAX_NAME_CHARS = 80


@dataclass(frozen=True)
class Grouping:
    """One way to divide the validation rows. The field names are stored."""

    by: str
    """`source`, `label`, or `column NAME`."""
    names: Sequence[str | None]
    """The name of each group. None is the group of the rows that have no value."""
    groups: Sequence[int]
    """For each validation row, the index of its group in `names`."""


@dataclass(frozen=True)
class RowScores:
    """One target's values of one metric. The metric of some rows is the total of their sums over the total of their
    counts. The field names are stored."""

    rows: Sequence[int]
    """The indices of the validation rows that have the score, ascending."""
    sums: Sequence[float]
    counts: Sequence[float]
    """The supervised tokens of each row for a loss, and otherwise 1."""
    is_exact: bool = True
    """False if the task's own metric is another number than that ratio, as corpus BLEU is."""


@dataclass(frozen=True)
class GroupScores:
    """The content of `groups.json`. The field names are stored."""

    groupings: Sequence[Grouping] = ()
    scores: Mapping[str, Mapping[str, RowScores]] = field(default_factory=dict)
    """By target and metric. The run's own target is the last."""
    shown: Sequence[str] = ()
    """The metrics that get tables: the main score first, and the loss."""
    problems: Sequence[str] = ()
    """Why scores by group are missing."""

    def save(self, folder: Path) -> None:
        write_atomic(folder / GROUPS_FILE, json.dumps(with_format(asdict(self)), separators=(",", ":")))


def decode_group_scores(content: bytes, where: str) -> GroupScores:
    """Raises ArtifactError if `content`, which was read from `where`, is corrupt."""
    try:
        stored = upgrade_record(json.loads(content), where)
        groupings = [Grouping(**grouping) for grouping in stored["groupings"]]
        scores = {}
        for target, by_metric in stored["scores"].items():
            scores[target] = {metric: RowScores(**values) for metric, values in by_metric.items()}
        return GroupScores(groupings, scores, stored["shown"], stored["problems"])
    except (ValueError, KeyError, TypeError, AttributeError):
        raise ArtifactError(where, "is corrupt: not the scores by group", hint="score the run again") from None


def read_group_scores(folder: Path) -> GroupScores | None:
    """The scores of the run in `folder`; None if it has no groups. Raises ArtifactError if they are corrupt."""
    path = folder / GROUPS_FILE
    if not path.is_file():
        return None
    return decode_group_scores(path.read_bytes(), str(path))


def format_group(name: str | None) -> str:
    """A group's name on one line of bounded length, without characters that a terminal would obey."""
    if name is None:
        return MISSING
    if len(name) > MAX_NAME_CHARS:  # both ends are kept, since paths differ at their end
        name = f"{name[: MAX_NAME_CHARS // 2]}…{name[-MAX_NAME_CHARS // 2 :]}"
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in name)


def describe_worst_groups(details: Details) -> list[str]:
    """For a summary: the worst group of each column that the job names."""
    tables = details.groups
    lines = []
    for table in tables:
        if table["by"] in (SOURCE, LABEL) or table["metric"] != tables[0]["metric"]:
            continue
        worst = table["groups"][0]
        score = [*worst["scores"].values()][-1]
        text = f"{table['metric'].removeprefix('eval.')} {score['value']:.3g}"
        if score["low"] is not None:
            text += f" [{score['low']:.3g}, {score['high']:.3g}]"
        rows = "1 row" if worst["rows"] == 1 else f"{worst['rows']:,} rows"
        lines.append(f"by {table['by']}, the worst is `{format_group(worst['name'])}`: {text} on {rows}")
    return lines
