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
from lmray.data.provenance import read_parents
from lmray.data.splitting.group_ids import list_prompt_ids

Turns = tuple[dict[str, Any], ...]


@dataclass(frozen=True)
class TeacherRequest:
    """One prompt for the teacher, with the real data from which the prompt was made."""

    prompt: Prompt
    parents: tuple[int, ...]
    """The ids of the real prompts, or of the passage, that the request was made from; see `lmray.data.provenance`."""
    seed: Example | None = None
    """The first example that the request was made from, if it was made from examples."""
    passage: str | None = None
    """The passage that the request was made from, if it was made from a document."""


@dataclass(frozen=True)
class TeacherSample:
    """One completion of the teacher."""

    text: str
    """The completion without its reasoning content, or the error if the request failed."""
    failure: str | None = None
    """The reason why the completion is of no use, if there is one."""
    logprob: float | None = None
    """The mean log-probability of the completion's tokens, if the recipe sets `needs_logprobs`."""
    tool_calls: tuple[dict[str, Any], ...] = ()
    """The teacher's tool calls, if the prompt has tools. `text` then holds the text beside the calls."""


@dataclass(frozen=True)
class Candidate:
    """A generated row that may be kept. If `reason` is set, it records a row or a completion that is dropped."""

    messages: Turns = ()
    tools: tuple[dict[str, Any], ...] | None = None
    facts: Mapping[str, Any] = field(default_factory=dict)
    """Further entries for the row's `provenance` column."""
    reason: str | None = None
    """Why the candidate is dropped. None if it may be kept."""
    detail: str = ""
    """The evidence for `reason`."""


@dataclass
class RecipeInput:
    """The real data that a recipe may use. The recipe also records here what it reads and skips."""

    examples: Sequence[Example]
    """The training rows."""
    held_out: frozenset[int] = frozenset()
    """Ids of the validation rows' prompts."""
    bad_rows: BadRows = "error"
    random_seed: int = 0
    lines: list[str] = field(default_factory=list)
    """A line about each source that the recipe has read, which the plan shows."""
    skipped: dict[str, list[str]] = field(default_factory=dict)
    """The locations of the rows and documents that the teacher does not see, grouped by the reason."""
    source_rows: dict[str, int] = field(default_factory=dict)
    """The rows of each source that has been read."""

    def skip(self, where: str, reason: str) -> None:
        """Records that the row or document at `where` is left out."""
        self.skipped.setdefault(reason, []).append(where)

    def select(self, examples: Iterable[Example], find_reason: Callable[[Example], str | None]) -> list[Example]:
        """Returns the examples that the teacher may see, and records the other examples in `skipped`.

        An example is skipped if it is plain text, has an image, has no user text, or shares its prompt with a
        validation row. It is also skipped if `find_reason` returns a reason for it.
        """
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
    """The names that `prompt` may have in braces. The first name is required."""
    demonstrations: ClassVar[tuple[tuple[str, str], ...]] = ()
    """Few-shot examples, without which small teachers stray from the task. Each example is a pair of a text for the
    first placeholder and the reply. The examples are used only with the default `prompt`."""
    needs_examples: ClassVar[bool] = False
    """Whether the recipe makes its prompts from the rows of `data.train`."""
    excluded_from_run_key: ClassVar[frozenset[str]] = frozenset()
    """The fields that are left out of the run key, because they only select among the teacher's completions."""

    @field_validator("prompt")
    @classmethod
    def _check_placeholders(cls, value: str) -> str:
        if f"{{{cls.placeholders[0]}}}" not in value:
            raise ValueError(f"lacks `{{{cls.placeholders[0]}}}`; hint: write it where that text belongs")
        return value

    @property
    def needs_logprobs(self) -> bool:
        """Whether the recipe reads the log-probabilities of the teacher's completions."""
        return False

    def check_num_samples(self, count: int) -> None:
        """Raises ValueError if the recipe cannot work with `count` completions per prompt."""

    @abstractmethod
    def make_requests(self, data: RecipeInput) -> list[TeacherRequest]:
        """Returns the teacher's prompts, which must be the same in every process. Raises DataError or ConfigError for
        unreadable input."""
        raise NotImplementedError

    def make_candidates(self, request: TeacherRequest, samples: Sequence[TeacherSample]) -> Iterator[Candidate]:
        """Yields at least one candidate from the teacher's completions of `request`. By default, each completion goes
        through `parse`, and a failed or unparsable completion gives a candidate with a `reason`."""
        for sample in samples:
            parsed = [] if sample.failure else self.parse(request, sample.text)
            yield from parsed or [Candidate(reason=sample.failure or "unparsable", detail=sample.text)]

    def parse(self, request: TeacherRequest, text: str) -> list[Candidate]:
        """Returns the rows in the completion `text`, or an empty list if the text does not have the requested form."""
        raise NotImplementedError(f"{self.name} implements neither `parse` nor `make_candidates`")

    def fill(self, **values: str) -> str:
        """Returns `prompt` with its placeholders replaced by `values`. Other braces in the prompt, and all braces in
        the values, are left as they are."""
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
    """Returns the ids of the real data behind `example`, for `TeacherRequest.parents`.

    A real example gives the ids of its prompt. A model-generated example gives the parents in its provenance.
    """
    return read_parents(example.columns) or list_prompt_ids(example)


def find_user_text(messages: Turns) -> str:
    """The text of the last user turn."""
    return next((turn["content"] for turn in reversed(messages) if turn["role"] == "user"), "")


def replace_user_text(messages: Turns, text: str) -> Turns:
    """`messages` with `text` in the last user turn."""
    last = max(index for index, turn in enumerate(messages) if turn["role"] == "user")
    return (*messages[:last], messages[last] | {"content": text}, *messages[last + 1 :])
