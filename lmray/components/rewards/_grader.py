"""Base of the rewards that compare two templates, as OpenAI's graders do.

A template is text with variables: `{{ item.COLUMN }}`, `{{ sample.output_text }}` and `{{ sample.output_json.KEY }}`,
each followed by any number of `.KEY` and `[INDEX]`. A variable only looks up JSON values: nothing is evaluated, and
inserted text is not expanded again.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Annotated, Any

from pydantic import AfterValidator, model_validator

from lmray.components.rewards.base import Reward, RewardInput
from lmray.data.base import Example
from lmray.errors import DataError, did_you_mean

ALLOWED = "`{{ item.COLUMN }}`, `{{ sample.output_text }}`, `{{ sample.output_json.KEY }}`"
_VARIABLE = re.compile(r"\{\{([^{}]*)\}\}")
_STEP = re.compile(r"\.([\w\- ]+)|\[([0-9]{1,9})\]")
_PATH = re.compile(rf"sample\.output_text|(?:item(?=\.)|sample\.output_json)(?:{_STEP.pattern})*")


def check_template(template: str) -> str:
    """Raises ValueError for anything between double braces that is not a variable."""
    for match in _VARIABLE.finditer(template):
        if not _PATH.fullmatch(match[1].strip()):
            raise ValueError(f"`{match[0]}` is not a variable; hint: write {ALLOWED}")
    if "{{" in (text := _VARIABLE.sub("", template)) or "{%" in text:
        raise ValueError(f"has `{{{{` or `{{%` outside a variable; hint: a template has only text and {ALLOWED}")
    return template


def check_reads_sample(*templates: str) -> None:
    """Raises ValueError if the score would not depend on the completion."""
    if not any(path.startswith("sample") for path in _list_paths(templates)):
        raise ValueError("neither `input` nor `reference` reads the completion; hint: `{{ sample.output_text }}`")


def _list_paths(templates: Iterable[str]) -> list[str]:
    return [match[1].strip() for template in templates for match in _VARIABLE.finditer(template)]


def _look_up(path: str, root: Any) -> str:
    """The text of the value at `path`, after its first word, in `root`. Raises LookupError if there is none."""
    value = root
    for key, index in _STEP.findall(path):
        if not isinstance(value, dict if key else list) or (value := value[key or int(index)]) is None:
            raise LookupError(path)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def _render(template: str, completion: RewardInput) -> str:
    """Raises LookupError if the completion is not JSON with the keys that `template` reads."""

    def replace(match: re.Match[str]) -> str:
        path = match[1].strip()
        text = completion.final_answer.strip()
        if path.startswith("item"):
            return _look_up(path, dict(completion.example.columns))
        try:
            return text if path == "sample.output_text" else _look_up(path, {"output_json": json.loads(text)})
        except (ValueError, RecursionError):
            raise LookupError(path) from None

    return _VARIABLE.sub(replace, template)


class Grader(Reward):
    """A reward that compares two templates. A completion without the JSON that they read gets 0."""

    input: Annotated[str, AfterValidator(check_template)] = "{{ sample.output_text }}"
    """Template of the text to grade. `sample.output_text` is the final answer, without surrounding whitespace."""
    reference: Annotated[str, AfterValidator(check_template)]
    """Template of the text to compare with, like `"{{ item.answer }}"` for the row's column `answer`."""

    @model_validator(mode="after")
    def _check_reads_sample(self):
        check_reads_sample(self.input, self.reference)
        return self

    @property
    def columns(self) -> list[str]:
        """The columns that the templates read."""
        return [_STEP.findall(path)[0][0] for path in self._list_item_paths()]

    def check_examples(self, examples: Iterable[Example]) -> None:
        """Raises DataError for a row that lacks a value that the templates read."""
        paths = self._list_item_paths()
        if not paths:
            return
        for example in examples:
            for path in paths:
                try:
                    _look_up(path, dict(example.columns))
                except LookupError:
                    known = [f"item.{name}" for name in example.columns]
                    found = f"has no `{path}` for the reward `{self.name}`"
                    hint = did_you_mean(path, {*known} - {path})
                    raise DataError(example.where, found, allowed=", ".join(known), hint=hint) from None

    def score(self, completion: RewardInput) -> float:
        try:
            texts = _render(self.input, completion), _render(self.reference, completion)
        except LookupError:
            return 0.0
        return self.compare(*texts)

    def compare(self, text: str, reference: str) -> float:
        raise NotImplementedError

    def _list_item_paths(self) -> list[str]:
        return [path for path in _list_paths((self.input, self.reference)) if path.startswith("item")]
