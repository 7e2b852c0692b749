"""Which rows a second model has fixed, and which it has broken. Rows are matched by content, never by position."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

from lmray.evaluate.error_table import ErrorRow, ErrorTable, is_right_or_wrong

TOLERANCE = 1e-4
"""Scores that are closer count as equal: the same model's losses differ that little from one batch size to another."""
RowPair = tuple[ErrorRow, ErrorRow]
"""One row, as the first and as the second model has it."""


@dataclass(frozen=True)
class RowChanges:
    """The rows of two models, by what has become of them."""

    metric: str
    is_right_or_wrong: bool
    """Whether every score is 0 or 1. Otherwise a row gets better or worse, and is not simply fixed or broken."""
    fixed: Sequence[RowPair]
    """The largest gain first."""
    broken: Sequence[RowPair]
    """The largest loss first."""
    num_unchanged: int
    num_unscored: int
    """Rows for which a model has no score, such as those without a judge's verdict."""
    num_relabeled: int
    """Rows with the same input and another expected answer."""
    num_only_before: int
    num_only_after: int
    is_partial: bool = False
    """Whether a table has only its model's worst rows."""

    def describe(self, before: str, after: str) -> str:
        """The counts as sentences. `before` and `after` are the labels of the two models."""
        gained, lost = ("fixed", "broke") if self.is_right_or_wrong else ("better", "worse")
        counts = f"{len(self.fixed):,} {gained}, {len(self.broken):,} {lost}, {self.num_unchanged:,} unchanged"
        text = f"From {before} to {after}, by {self.metric}: {counts}."
        if self.is_partial:
            return f"{text} Only rows among the worst of both are compared, so the largest changes may be missing."

        left_out = {
            "with another expected answer": self.num_relabeled,
            f"only in {before}": self.num_only_before,
            f"only in {after}": self.num_only_after,
            "without a score": self.num_unscored,
        }
        parts = [f"{count:,} {reason}" for reason, count in left_out.items() if count]
        return f"{text} Rows not compared: {', '.join(parts)}." if parts else text


def compare_rows(before: ErrorTable, after: ErrorTable) -> RowChanges | None:
    """What has changed from `before` to `after`. None if neither table has the score that orders the other."""
    if any(after.metric in row.scores for row in before.rows):
        ranked = after
    elif any(before.metric in row.scores for row in after.rows):
        ranked = before
    else:
        return None
    metric = ranked.metric
    sign = 1.0 if ranked.better == "max" else -1.0

    # A run without a stored table knows only the last turn of each prompt.
    has_digests = all(row.input_digest for row in (*before.rows, *after.rows))

    def get_input(row: ErrorRow) -> Hashable:
        return row.input_digest if has_digests else (row.prompt, *row.images)

    def get_content(row: ErrorRow) -> Hashable:
        return get_input(row), row.expected, row.rejected if has_digests else None

    def measure_gain(pair: RowPair) -> float:
        return sign * (pair[1].scores[metric] - pair[0].scores[metric])

    pairs, rest_before, rest_after = _match_rows(before.rows, after.rows, get_content)
    relabeled, only_before, only_after = _match_rows(rest_before, rest_after, get_input)
    scored = [pair for pair in pairs if metric in pair[0].scores and metric in pair[1].scores]
    changed = [pair for pair in scored if not math.isclose(measure_gain(pair), 0.0, abs_tol=TOLERANCE)]

    # The sorts are stable, so equal changes stay in the order of `after`, worst first.
    return RowChanges(
        metric=metric,
        is_right_or_wrong=is_right_or_wrong([row for pair in scored for row in pair], metric),
        fixed=sorted((pair for pair in changed if measure_gain(pair) > 0), key=measure_gain, reverse=True),
        broken=sorted((pair for pair in changed if measure_gain(pair) < 0), key=measure_gain),
        num_unchanged=len(scored) - len(changed),
        num_unscored=len(pairs) - len(scored),
        num_relabeled=len(relabeled),
        num_only_before=len(only_before),
        num_only_after=len(only_after),
        is_partial=bool(before.num_omitted or after.num_omitted),
    )


def _match_rows(
    before: Sequence[ErrorRow], after: Sequence[ErrorRow], get_key: Callable[[ErrorRow], Hashable]
) -> tuple[list[RowPair], list[ErrorRow], list[ErrorRow]]:
    """The pairs of rows with one key, and the rows left over on each side. A row is in at most one pair."""
    waiting = defaultdict[Hashable, deque[ErrorRow]](deque)
    for row in before:
        waiting[get_key(row)].append(row)

    pairs = []
    rest_after = []
    for row in after:
        candidates = waiting[get_key(row)]
        if candidates:
            pairs.append((candidates.popleft(), row))
        else:
            rest_after.append(row)
    return pairs, [row for rows in waiting.values() for row in rows], rest_after
