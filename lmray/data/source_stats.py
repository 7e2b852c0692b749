"""The row counts of one data source, and its line in the plan."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from lmray.data.detect import DetectedFormat
from lmray.data.images.reader import ImageReader
from lmray.data.spec import DataSource
from lmray.errors import DataError


@dataclass
class SourceStats:
    """Row counts and findings of one source."""

    detected: DetectedFormat
    images: ImageReader
    accepted: int = 0
    skipped: int = 0
    """Rows that the mapping does not accept."""
    undesirable: int = 0
    """Rows labeled as undesirable."""
    unreadable: int = 0
    empty: int = 0
    """Accepted rows with an empty completion. They are dropped after the split, so that they do not shift it."""
    generated: int = 0
    """Accepted rows that are model-generated."""
    excluded: int = 0
    """Model-generated rows that are dropped, because they or their parents are in the validation set."""
    omitted: int = 0
    """Training rows outside `train_fraction`."""
    unused_columns: Sequence[str] = ()
    has_tools: bool = False
    unread: str | None = None
    """A note on content that the mapping ignores."""

    @property
    def usable(self) -> int:
        return self.accepted - self.empty - self.excluded - self.omitted

    @property
    def format(self) -> str:
        """For example `messages with tools, could also be read as text`."""
        tools = " with tools" if self.has_tools else ""
        also = f", could also be read as {', '.join(self.detected.alternatives)}" if self.detected.alternatives else ""
        return f"{self.detected.mapping.name}{tools}{self.images.describe()}{also}"


def make_no_examples_error(source: DataSource, stats: SourceStats) -> DataError:
    if stats.empty:
        found, hint = f"has an empty completion in all {stats.empty} rows", "name the completion column in `mapping`"
    elif stats.undesirable:
        found, hint = f"labels all {stats.undesirable} completions as undesirable", "add rows whose label is true"
    else:
        found = f"has no row that the mapping `{stats.detected.mapping.name}` accepts"
        hint = "check whether the rows are blank"
    return DataError(f"data source `{source.source}`", found, hint=hint)


def describe_source(stats: SourceStats, source: DataSource, *, num_held_out: int, num_seen: int) -> str:
    notes = (
        (stats.empty, "of them dropped for an empty completion"),
        (stats.generated, "of them model-generated"),
        (stats.excluded, "of those dropped, as they or their parents are in the validation set"),
        (stats.omitted, "omitted by `train_fraction`"),
        (stats.skipped, "more skipped by the mapping"),
        (stats.undesirable, "more dropped as labeled undesirable"),
        (stats.unreadable, "unreadable skipped"),
    )
    parts = [f"{stats.accepted} rows", *(f"{count} {note}" for count, note in notes if count)]
    if stats.unread:
        parts.append(stats.unread)
    if num_held_out:
        parts.append(f"{num_held_out} held out")
    if num_seen:
        parts.append(f"{num_seen} per epoch" + (f" (weight {source.weight})" if source.weight != 1.0 else ""))
    return f"{source.source}: {stats.format}; {', '.join(parts)}"
