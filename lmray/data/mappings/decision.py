"""A text and its label, for a model that answers at `/v1/decisions`."""

from __future__ import annotations

from collections import Counter
from functools import lru_cache
from typing import Annotated

from pydantic import Field, field_validator

from lmray.data.base import DataRow, Example, Mapping, Prompt
from lmray.data.cells.class_labels import describe_renamed_class
from lmray.data.cells.text import ColumnNames, Renames, format_names, list_names, read_input, read_label
from lmray.data.question import MAX_CHOICES, Question, format_choice
from lmray.data.reasoning import split_reasoning
from lmray.data.values import parse_bool
from lmray.errors import DataError, did_you_mean

MAX_LISTED = 10
UNKNOWN_LABEL = "is not a choice"
"""Marks the error of a row with another label. Errors of rows are collected and passed on as text."""
_make_question = lru_cache(maxsize=16)(Question)
"""All rows share one question, so that its digest is computed once."""


class Decision(Mapping):
    """An input and its label. The model learns to answer a question with one token, which stands for the label."""

    input: ColumnNames = "text"
    """Column with the text to decide on. Of a list of columns, each gives a line `NAME: TEXT`."""
    label: str = "label"
    """Column with the right choice."""
    instructions: Annotated[str, Field(min_length=1)] = "Is this true?"
    """The question, which requests to the trained model repeat."""
    choices: Annotated[tuple[str | bool, ...], Field(min_length=2, max_length=MAX_CHOICES)] = (True, False)
    """All labels, 2 to 255. A row with another one is a bad row. Default: the labels in the column."""
    list_choices: bool = True
    """Whether the prompt lists the choices. False: a shorter prompt, and the model learns them from the rows alone."""
    rename: Renames | None = None
    """The choice that a cell stands for, like `{"0": bad, Good: good, "-1": null}`. Null drops the row. Default: cells
    are choices."""

    @field_validator("choices", mode="before")
    @classmethod
    def _convert_numbers(cls, value: object):
        """A request's choices are strings or booleans, so the label 3 is `"3"`."""
        if not isinstance(value, list | tuple):
            return value
        return tuple(str(choice) if type(choice) is int else choice for choice in value)

    @field_validator("choices")
    @classmethod
    def _check_choices(cls, value: tuple[str | bool, ...]):
        for label, count in Counter(map(format_choice, value)).items():
            if count > 1:
                raise ValueError(f"lists `{label}` more than once")
            if not label or label != split_reasoning(label)[1].strip():
                raise ValueError(f"{label!r} is empty, or has space or reasoning markers around it")
        return value

    @property
    def input_columns(self) -> tuple[str, ...]:
        return list_names(self.input)

    @property
    def question(self) -> Question:
        return _make_question(self.instructions, self.choices, list_choices=self.list_choices)

    def to_example(self, row: DataRow) -> Example:
        turn = {"role": "user", "content": read_input(row, self.input_columns)}
        answer = {"role": "assistant", "content": self._read_label(row)}
        return Example((turn, answer), row.where, row.value, question=self.question)

    def to_prompt(self, row: DataRow) -> Prompt:
        hint = f"send the rows to `/v1/decisions`, or generate with `{{prompt: {format_names(self.input)}}}`"
        raise DataError(row.where, "is read as a decision, for which no text is generated", hint=hint)

    def to_prompt_example(self, row: DataRow) -> Example:
        raise DataError(row.where, "is read as a decision, which has no completions to sample", hint="`method: sft`")

    def describe_unused(self, row: DataRow) -> str | None:
        return describe_renamed_class(row, self.label, self.rename)

    def find_unknown_label(self, row: DataRow) -> str | None:
        """The row's label, if it is none of the choices."""
        label = self._parse_label(row)
        return label if label and label not in self.question.labels else None

    def _parse_label(self, row: DataRow) -> str:
        """Empty for a row without a label, which is dropped and counted like any without a completion."""
        label = read_label(row, self.label, self.rename or {})
        labels = self.question.labels
        if not label or label in labels:
            return label

        flag = parse_bool(label)  # spreadsheets write `TRUE`
        if flag is not None and flag in self.choices:
            return format_choice(flag)
        if self.label in row.class_names and all(map(str.isdecimal, labels)) and not label.isdecimal():
            return read_label(DataRow(row.where, row.value), self.label, self.rename or {})  # the choices are indices
        return label

    def _read_label(self, row: DataRow) -> str:
        label = self._parse_label(row)
        labels = self.question.labels
        if not label or label in labels:
            return label

        allowed = ", ".join(labels[:MAX_LISTED]) + (", ..." if len(labels) > MAX_LISTED else "")
        hint = did_you_mean(label, labels) or "add it to the mapping's `choices`, or give it one in `rename`"
        raise DataError(row.locate(self.label), f"`{label[:80]}` {UNKNOWN_LABEL}", allowed=allowed, hint=hint)
