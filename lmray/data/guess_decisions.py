"""Recognizes a table of texts with a few labels, and guesses the question that it answers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain

from pydantic import ValidationError

from lmray.data.base import Example
from lmray.data.guess import find_by_name, read_head, split_words, try_detect
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.text import Text
from lmray.data.question import MAX_CHOICES, Choice
from lmray.data.spec import READER_FIELDS, DataSource
from lmray.data.values import parse_bool

LABEL_WORDS = "label category class intent sentiment target"
MIN_ROWS_PER_LABEL = 3
"""On average. With fewer, the column holds answers that happen to repeat."""
MAX_LABEL_WORDS = 8
MAX_LABEL_CHARS = 64
MAX_LISTED_CHOICES = 20
"""A longer list would be most of every prompt."""


def guess_decisions(
    sources: Sequence[DataSource], train: Sequence[Example], held_out: Sequence[Example] = ()
) -> tuple[DataSource, ...]:
    """`sources` with the mapping `decision`; none unless all have a column of texts and one of labels. `train` are
    their examples as they are read now, and `held_out` those of their validation files."""
    mappings = [mapping for mapping in map(_find_columns, sources) if mapping is not None]
    if len(mappings) < len(sources):
        return ()
    choices = _find_choices(chain(train, held_out), mappings)
    if not choices:
        return ()

    name = mappings[0].completion
    is_predicate = choices == (True, False)
    question = {
        "instructions": f"Is `{name}` true of this text?" if is_predicate else f"What is the {name} of this text?",
        "choices": choices,
        "list_choices": len(choices) <= MAX_LISTED_CHOICES,
    }
    try:
        decisions = [Decision(input=mapping.prompt, label=mapping.completion, **question) for mapping in mappings]
    except ValidationError:  # such as labels after reasoning
        return ()
    pairs = zip(sources, decisions, strict=True)
    return tuple(source.model_copy(update={"mapping": decision}) for source, decision in pairs)


def _find_columns(source: DataSource) -> Columns | None:
    """The source's mapping, if it reads two plain columns and no other."""
    opened, head = read_head(source.source, **source.model_dump(include=READER_FIELDS), split="train")
    mapping = source.mapping or opened.mapping or try_detect(head)
    if isinstance(mapping, Text):  # only columns of texts were considered, but a label may be a number or a boolean
        numbers = {name for row in head for name, cell in row.value.items() if isinstance(cell, int | float)}
        label = find_by_name(numbers, LABEL_WORDS)
        return None if label is None else Columns(prompt=mapping.column, completion=label)
    if not isinstance(mapping, Columns) or mapping.system is not None:
        return None
    return mapping if isinstance(head[0].value.get(mapping.prompt), str) else None  # else a list of turns


def _find_choices(examples: Iterable[Example], mappings: Sequence[Columns]) -> tuple[Choice, ...]:
    """The distinct cells of the label columns, sorted, if they are labels; else none."""
    counts = Counter[str]()
    for example in examples:
        cells = [example.columns.get(one.completion) for one in mappings if one.prompt in example.columns]
        cell = next((cell for cell in cells if cell is not None), None)
        if cell is None:  # the row is dropped
            continue
        if not isinstance(cell, str | int | float) or len(counts) > MAX_CHOICES:
            return ()
        counts[str(cell).strip()] += 1

    if not 2 <= len(counts) <= min(MAX_CHOICES, counts.total() / MIN_ROWS_PER_LABEL) or not all(map(_is_label, counts)):
        return ()
    if set(map(parse_bool, counts)) == {True, False}:
        return True, False
    return tuple(sorted(counts))


def _is_label(text: str) -> bool:
    """A short phrase, and neither a sentence nor JSON."""
    is_short = len(text) <= MAX_LABEL_CHARS and len(split_words(text)) <= MAX_LABEL_WORDS
    return is_short and "\n" not in text and not text.startswith(("{", "[")) and not text.endswith((".", "。"))
