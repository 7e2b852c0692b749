"""Finds the labels that the data of a decision job has gained since its `choices` were written."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

from lmray.data.mappings.decision import Decision
from lmray.data.question import MAX_CHOICES, Choice
from lmray.data.readers.folder_splits import Split
from lmray.data.sources.source_rows import inherit_mappings, open_rows
from lmray.data.spec import DataSource, DataSpec
from lmray.errors import DataError


@dataclass(frozen=True)
class NewLabels:
    counts: Counter[str] = field(default_factory=Counter)
    """The number of rows with each new label."""
    choices: dict[str, list[Choice]] = field(default_factory=dict)
    """The choices that would read all rows, by their dotted key in the `data` section."""


def find_new_labels(data: DataSpec) -> NewLabels:
    """Empty if there are none, or more than a question can have. Raises DataError for a missing source."""
    parts: list[tuple[str, Split, tuple[DataSource, ...]]] = [("train", "train", data.train)]
    if data.eval is not None:
        parts.append(("eval.sources", "validation", data.eval.sources))

    counts = Counter[str]()
    known = {}
    for key, split, sources in parts:
        for index, source in enumerate(sources):
            if isinstance(source.mapping, Decision):
                counts += _count_unknown(source, source.mapping, split)
                known[f"{key}.{index}.mapping.choices"] = source.mapping.choices

    if (inherited := inherit_mappings(data).eval) is not None and data.eval is not None:
        for written, source in zip(data.eval.sources, inherited.sources, strict=True):
            if written.mapping is None and isinstance(source.mapping, Decision):  # it inherits the new choices too
                counts += _count_unknown(source, source.mapping, "validation")

    # All sources must ask one question.
    choices = {key: [*old, *sorted(counts)] for key, old in known.items()}
    if not counts or any(len(extended) > MAX_CHOICES for extended in choices.values()):
        return NewLabels()
    return NewLabels(counts, choices)


def _count_unknown(source: DataSource, mapping: Decision, split: Split) -> Counter[str]:
    """Rows with other faults are passed over, since reading the data reports them."""
    counts = Counter[str]()
    for row in open_rows(source, split).rows:
        with suppress(DataError):
            if label := mapping.find_unknown_label(row):
                counts[label] += 1
        if len(counts) > MAX_CHOICES:
            break
    return counts
