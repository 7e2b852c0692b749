"""Base class of the tasks that compare a completion with its reference token by token."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

from lmray.components.tasks._numbers import DecimalSeparator, choose_decimal_separator, find_decimal_separator
from lmray.components.tasks._words import sample_references, tokenize_answer
from lmray.components.tasks.base import Task
from lmray.data.base import Example


class TokenizedTask(Task):
    """Base class of tasks that compare normalized tokens, with numbers in the notation of the references."""

    decimal_separator: DecimalSeparator = "auto"
    """`.` reads `1,234.5`, and `,` reads `1.234,5`. `auto`: as the reference answers write their numbers."""

    needs = "answers"

    def for_examples(self, examples: Sequence[Example]) -> Self:
        if self.decimal_separator != "auto":
            return self
        return self.model_copy(update={"decimal_separator": find_decimal_separator(sample_references(examples))})

    def tokenize_pair(self, reference: str, completion: str) -> tuple[list[str], list[str]]:
        """The tokens of `reference` and of `completion`, both read in one notation."""
        separator = self.decimal_separator
        if separator == "auto":
            separator = choose_decimal_separator(reference, completion)
        return tokenize_answer(reference, separator), tokenize_answer(completion, separator)
