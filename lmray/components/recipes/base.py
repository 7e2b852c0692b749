"""Base class of recipes, which write a teacher's prompts and turn its completions into candidate rows."""

from __future__ import annotations

import re
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar

from pydantic import Field, field_validator

from lmray.config import ComponentConfig
from lmray.data.bad_rows import BadRows
from lmray.data.base import Example, Prompt
from lmray.data.group_ids import hash_prompt
from lmray.data.provenance import read_parents

Turns = tuple[dict[str, Any], ...]


@dataclass(frozen=True)
class TeacherRequest:
    """One prompt for the teacher, with what it was made from."""

    prompt: Prompt
    parents: tuple[int, ...]
    """Ids of the real prompts or the passage; see `lmray.data.provenance`."""
    seed: Example | None = None
    """The first example that it was made from."""
    passage: str | None = None


@dataclass(frozen=True)
class TeacherSample:
    """One completion of the teacher."""

    text: str
    """The completion without its reasoning content, or the error if the request failed."""
    failure: str | None = None
    """The reason why the completion is of no use, if there is one."""
    logprob: float | None = None
    """Mean log-probability of its tokens, if the recipe asks for it."""
    tool_calls: tuple[dict[str, Any], ...] = ()
    """Its calls, if the prompt has tools. `text` is then what it says beside them."""


@dataclass(frozen=True)
class Candidate:
    """A row that may be kept, or a completion that gave none."""

    messages: Turns = ()
    tools: tuple[dict[str, Any], ...] | None = None
    facts: Mapping[str, Any] = field(default_factory=dict)
    """Further entries of its provenance."""
    reason: str | None = None
    """Why it is dropped."""
    detail: str = ""
    """The evidence for `reason`."""


@dataclass
class RecipeInput:
    """The real data that a recipe may use, and the record of what it reads and skips."""

    examples: Sequence[Example]
    """The training rows."""
    held_out: frozenset[int] = frozenset()
    """Ids of the validation rows' prompts."""
    bad_rows: BadRows = "error"
    random_seed: int = 0
    lines: list[str] = field(default_factory=list)
    """One line per source, for the plan."""
    skipped: dict[str, list[str]] = field(default_factory=dict)
    """Locations of what the teacher does not see, by reason."""

    def skip(self, where: str, reason: str) -> None:
        """Records that the row or document at `where` is left out."""
        self.skipped.setdefault(reason, []).append(where)

    def select(self, examples: Iterable[Example], find_reason: Callable[[Example], str | None]) -> list[Example]:
        """The text-only conversations among `examples` that are not held out, unless `find_reason` gives a reason."""
        selected = []
        for example in examples:
            if reason := self._find_reason(example) or find_reason(example):
                self.skip(example.where, reason)
            else:
                selected.append(example)
        return selected

    def _find_reason(self, example: Example) -> str | None:
        if example.text is not None:
            return "plain text"
        if example.images:
            return "has an image"
        if not find_user_text(example.prompt).strip():
            return "no user text"
        return None if self.held_out.isdisjoint(list_parents(example)) else "its prompt is also held out"


class Recipe(ComponentConfig):
    """Base class of recipes, which write a teacher's prompts and turn its completions into candidate rows."""

    prompt: str
    """Template of the teacher's prompt, with the names of `placeholders` in braces."""
    system: str | None = None
    """System message for the teacher. Default: that of its chat template."""
    max_prompts: Annotated[int, Field(ge=1)] | None = None
    """Maximum number of prompts for the teacher, counted from the first. Default: all."""
    placeholders: ClassVar[tuple[str, ...]]
    """Names that `prompt` may have in braces. It must have the first."""
    demonstrations: ClassVar[tuple[tuple[str, str], ...]] = ()
    """Few-shot turns before the default prompt, without which small teachers stray: pairs of a text for the first
    placeholder and a reply."""
    needs_examples: ClassVar[bool] = False
    """Whether it makes its prompts from `data.train`."""
    excluded_from_run_key: ClassVar[frozenset[str]] = frozenset()
    """Fields that only select among the teacher's completions."""

    @field_validator("prompt")
    @classmethod
    def _check_placeholders(cls, value: str) -> str:
        if f"{{{cls.placeholders[0]}}}" not in value:
            raise ValueError(f"lacks `{{{cls.placeholders[0]}}}`; hint: write it where that text belongs")
        return value

    @property
    def needs_logprobs(self) -> bool:
        """Whether it reads the log-probabilities of the teacher's completions."""
        return False

    def check_num_samples(self, count: int) -> None:
        """Raises ValueError if it cannot work with `count` completions per prompt."""

    @abstractmethod
    def make_requests(self, data: RecipeInput) -> list[TeacherRequest]:
        """The teacher's prompts, the same in every process. Raises DataError or ConfigError for unreadable input."""
        raise NotImplementedError

    def make_candidates(self, request: TeacherRequest, samples: Sequence[TeacherSample]) -> Iterator[Candidate]:
        """At least one candidate from the completions of `request`."""
        for sample in samples:
            parsed = [] if sample.failure else self.parse(request, sample.text)
            yield from parsed or [Candidate(reason=sample.failure or "unparsable", detail=sample.text)]

    def parse(self, request: TeacherRequest, text: str) -> list[Candidate]:
        """The rows in one completion; none if it is not in the form that was asked for."""
        raise NotImplementedError(f"{self.name} implements neither `parse` nor `make_candidates`")

    def fill(self, **values: str) -> str:
        """`prompt` with its placeholders replaced. Other braces, and those in `values`, stay text."""
        return re.sub(rf"\{{({'|'.join(self.placeholders)})\}}", lambda match: values[match[1]], self.prompt)

    def make_prompt(self, where: str, **values: str) -> Prompt:
        """The teacher's conversation: the system message, any demonstrations, and `prompt` filled with `values`."""
        turns = [] if self.system is None else [("system", self.system)]
        has_default_prompt = self.prompt == type(self).model_fields["prompt"].default
        if has_default_prompt:
            for text, reply in self.demonstrations:
                turns += [("user", self.fill(**{self.placeholders[0]: text})), ("assistant", reply)]
        turns.append(("user", self.fill(**values)))
        return Prompt(tuple({"role": role, "content": content} for role, content in turns), where)


def list_parents(example: Example) -> tuple[int, ...]:
    """The parents of a row made from `example`: its prompt, or its own parents if it is model-generated."""
    return read_parents(example.columns) or (hash_prompt(example, None),)


def find_user_text(messages: Turns) -> str:
    """The text of the last user turn."""
    return next((turn["content"] for turn in reversed(messages) if turn["role"] == "user"), "")


def replace_user_text(messages: Turns, text: str) -> Turns:
    """`messages` with `text` in the last user turn."""
    last = max(index for index, turn in enumerate(messages) if turn["role"] == "user")
    return (*messages[:last], messages[last] | {"content": text}, *messages[last + 1 :])
