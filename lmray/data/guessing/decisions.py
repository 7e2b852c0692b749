"""Recognizes that the answers of guessed sources are labels, and writes what follows into their mappings."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from lmray.common.redaction import shorten_url
from lmray.config.writer import to_inline_yaml
from lmray.data.cells.spellings import find_alike, fold_label, quote_labels
from lmray.data.cells.text import find_turns
from lmray.data.fields import get_field
from lmray.data.guessing.guess import GuessedSource, UnsureGuessError, find_example, format_option
from lmray.data.guessing.labels import PLACEHOLDERS, LabelColumn, read_labels
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.question import MAX_CHOICES
from lmray.data.spec import DataSource
from lmray.errors import DataError


def apply_labels(sources: Sequence[GuessedSource], *, decides: bool) -> tuple[list[GuessedSource], LabelColumn]:
    """`sources` with the names and spellings of their labels, and those labels. If the job `decides`, tables of texts
    with a few labels get the mapping `decision`. What the user's own mapping sets is kept.

    Raises:
        DataError: The job decides, and there are more labels than a decision takes, or they have two readings.
    """
    columns = [column for column in map(_find_answer_column, sources) if column is not None]
    if len(columns) < len(sources):
        return list(sources), LabelColumn()
    labels = read_labels([one.source for one in sources], columns)

    decides = decides and all(map(_may_decide, sources))
    if decides and labels.num_too_many:
        raise _refuse_many_labels(sources[0], columns[0], labels.num_too_many)

    labeled = []
    for source, column in zip(sources, columns, strict=True):
        mapping = source.mapping
        if isinstance(mapping, Decision) and labels.choices:
            own = {name: getattr(mapping, name) for name in mapping.model_fields_set}
            mapping = labels.to_decision(mapping.input, column).model_copy(update=own)
        elif isinstance(mapping, Columns) and decides and labels.choices:  # all sources ask the first one's question
            mapping = labels.to_decision(mapping.prompt, columns[0]).model_copy(update={"label": column})
        elif isinstance(mapping, Columns):
            mapping = mapping.model_copy(update={"rename": labels.rename})
        labeled.append(source.with_mapping(mapping))
    if labels.choices and not labels.are_declared:
        check_choices(labeled[0])
    return labeled, labels


def apply_split_labels(
    train: Sequence[GuessedSource], held_out: Sequence[GuessedSource], *, decides: bool
) -> tuple[list[GuessedSource], list[DataSource], LabelColumn]:
    """`apply_labels` for training and validation sources together, since they must ask one question. Of the validation
    sources, only those with answers are returned."""
    answered = [one for one in held_out if find_example(one.mapping, one.rows)]
    alike = [one for one in answered if any(one.mapping == trained.mapping for trained in train)]
    others = [one for one in answered if one not in alike]
    labeled, labels = apply_labels([*train, *alike], decides=decides and not others)

    # Only now is it known whether -1 hides the labels of a test file.
    kept = [one.source for one in (*labeled[len(train) :], *others) if find_example(one.mapping, one.rows)]
    return labeled[: len(train)], kept, labels


def _refuse_many_labels(source: GuessedSource, column: str, count: int) -> DataError:
    mapping = source.mapping
    assert isinstance(mapping, Columns)
    as_text = to_inline_yaml(mapping.model_dump(mode="json", include={"prompt", "completion"}))
    override = shlex.quote(f"data.train.0.mapping={as_text}")
    hint = (
        f"to have the model write the label, generate the job with `--generate`, or change it with `{override}`; "
        "to decide, merge rare labels or leave them out"
    )
    found = f"column `{column}` has {count} labels"
    return DataError(shorten_url(source.source.source), found, allowed=f"up to {MAX_CHOICES} for a decision", hint=hint)


def check_choices(source: GuessedSource) -> None:
    """Raises UnsureGuessError if a choice that was found in the rows of `source` may mean no label, or another one."""
    kept = source.mapping
    if not isinstance(kept, Decision):
        return

    rename = kept.rename or {}
    labels = [choice for choice in kept.choices if isinstance(choice, str) and choice not in rename]
    if placeholders := [label for label in labels if fold_label(label) in PLACEHOLDERS]:
        changes = dict.fromkeys(placeholders)
        found = f"{quote_labels(placeholders)} in column `{kept.label}` may be a label, or mean that a row has none"
        remedy = "to drop those rows"
    elif groups := find_alike(labels):
        changes = {label: group[0] for group in groups for label in group[1:]}
        found = f"{'; '.join(map(quote_labels, groups))} in column `{kept.label}` may be one label, or several"
        remedy = "to merge them"
    else:
        return

    # The cells that are spellings of a label follow it.
    rename = {cell: label and changes.get(label, label) for cell, label in rename.items()}
    choices = tuple(choice for choice in kept.choices if choice not in changes)
    changed = kept.model_copy(update={"choices": choices, "rename": rename | changes})
    hint = f"{remedy}, add `{format_option(changed)}`; to keep the labels as they are, add `{format_option(kept)}`"
    raise UnsureGuessError(source.source.source, found, hint=hint)


def _find_answer_column(source: GuessedSource) -> str | None:
    """The column that may hold labels, unless the mapping already says what they are."""
    mapping = source.mapping
    if isinstance(mapping, Decision) and mapping.model_fields_set.isdisjoint(("choices", "rename")):
        return mapping.label
    if isinstance(mapping, Columns) and mapping.choices is None and mapping.rename is None:
        return mapping.completion
    return None


def _may_decide(source: GuessedSource) -> bool:
    """A decision has no system message, no earlier turns and no image."""
    mapping = source.mapping
    if not isinstance(mapping, Columns) or mapping.system is not None or mapping.image:
        return False
    return not any(find_turns(get_field(source.rows[0].value, column)) for column in mapping.input_columns)
