"""Examples, prompts and rows, and the base class of the mappings that convert rows to examples."""

from __future__ import annotations

import json
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from collections.abc import Mapping as Mapping_
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from lmray.config import ComponentConfig
from lmray.data.question import Question
from lmray.data.reasoning import split_reasoning
from lmray.errors import DataError
from lmray.models.call import supply_system_message
from lmray.models.vision.image import Image

ClassNames = Mapping_[str, Sequence[str]]


@dataclass(frozen=True)
class Example:
    """One conversation or one plain text. The last message is the reference completion for generation tasks."""

    messages: tuple[dict[str, Any], ...]
    """The turns, as `{"role": ..., "content": ...}`. The loss is computed on assistant turns. Empty if `text` is set.

    An assistant turn may have `tool_calls`, and its content may then be empty. A call has the form `{"type":
    "function", "function": {"name", "arguments": {...}}}`, plus the `id` that the data may give it. `tool` turns hold
    the results. `weight: 0` masks an assistant turn out of the loss. The content of a turn with `images` has a
    `lmray.data.chat.contents.IMAGE_MARK` for each image.
    """
    where: str
    """`file:row`, for error messages."""
    columns: Mapping_[str, Any] = field(default_factory=dict)
    """The row's columns, which a split can group by."""
    accepted: Any = None
    """The answers a task accepts, if there is more than one; see `lmray.components.tasks.json_match`."""
    tools: tuple[dict[str, Any], ...] | None = None
    """The chat template's `tools` argument: `{"type": "function", "function": {...}}`."""
    text: str | None = None
    """Plain text for continual pretraining: every token is supervised and no chat template is applied."""
    assistant_only_loss: bool = True
    """If False, the loss is computed on every token of the conversation."""
    rejected: tuple[dict[str, Any], ...] | None = None
    """The rejected conversation of a preference pair, including the prompt. `messages` is the chosen conversation."""
    label: bool | None = None
    """For unpaired preferences (KTO): whether the completion is desirable."""
    negatives: tuple[str, ...] = ()
    """Hard negatives for an embedder or a reranker: documents that do not answer the query. In such an example, the
    prompt is the query, and the completion is the document."""
    relevance: float | None = None
    """How relevant the document in the completion is to the query, from 0 to 1. None marks a positive document."""
    is_class: bool = False
    """Whether the completion is not a document, but the class of the prompt."""
    other_documents: tuple[tuple[str, float], ...] = ()
    """More documents for the query, each with its relevance, the most relevant first. No document here is more relevant
    than the completion."""
    question: Question | None = None
    """The question that a decision model is asked about the prompt. The completion is a choice of this question."""

    @property
    def retrieval_fields(self) -> dict[str, Any]:
        """The fields for embedders and rerankers by name, without the fields that are not set."""
        fields = {
            "negatives": self.negatives or None,
            "relevance": self.relevance,
            "is_class": self.is_class or None,
            "other_documents": self.other_documents or None,
        }
        return {name: value for name, value in fields.items() if value is not None}

    @property
    def is_preference(self) -> bool:
        """Whether the example is a preference pair, or is labeled as desirable or undesirable."""
        return self.rejected is not None or self.label is not None

    @property
    def has_empty_completion(self) -> bool:
        """True for a conversation whose last turn is empty, unless it is labeled undesirable."""
        if not self.messages or self.label is False or self.messages[-1]["content"].strip():
            return False
        return not (self.messages[-1].get("tool_calls") or self.messages[-1].get("reasoning_content"))

    @property
    def num_chars(self) -> int:
        return len(self.text or "") + sum(len(turn["content"]) for turn in self.messages)

    @property
    def images(self) -> tuple[Image, ...]:
        return _list_images(self.messages)

    @property
    def has_tools(self) -> bool:
        return bool(self.tools) or any(turn["role"] == "tool" or "tool_calls" in turn for turn in self.messages)

    @property
    def prompt(self) -> tuple[dict[str, Any], ...]:
        """The conversation without its last turn."""
        self._check_conversation()
        return self.messages[:-1]

    @property
    def completion(self) -> str:
        """The text of the last turn, without its reasoning. A turn that only calls tools gives its call as a JSON
        object, or several calls as a JSON array."""
        self._check_conversation()
        last = self.messages[-1]
        calls = [call["function"] for call in last.get("tool_calls", ())]
        final = split_reasoning(last["content"])[1]
        if final or not calls:
            return final
        return json.dumps(calls[0] if len(calls) == 1 else calls, ensure_ascii=False)

    def _check_conversation(self) -> None:
        if not self.messages:
            hint = "evaluate plain text by its loss, or provide the reference completions as conversations"
            raise DataError(self.where, "is plain text: it has no prompt and no completion", hint=hint)


def _list_images(messages: tuple[dict[str, Any], ...]) -> tuple[Image, ...]:
    return tuple(image for turn in messages for image in turn.get("images", ()))


def check_pair_differs(example: Example) -> None:
    """Raises DataError for a pair whose chosen and rejected conversations are the same."""
    if example.rejected == example.messages:
        raise DataError(example.where, "has identical chosen and rejected completions", hint="remove the row")


@dataclass(frozen=True)
class Prompt:
    """Input for generation: a conversation awaiting its next turn, or plain text to continue."""

    messages: tuple[dict[str, Any], ...]
    """The turns so far, in the format of `Example.messages`. Empty if `text` is set."""
    where: str
    """`file:row`, for error messages."""
    tools: tuple[dict[str, Any], ...] | None = None
    text: str | None = None

    def with_system_message(self, system_message: str | None) -> Prompt:
        """The prompt after `system_message`, unless it has a system message of its own or is plain text."""
        if self.text is not None:
            return self
        return replace(self, messages=tuple(supply_system_message(self.messages, system_message)))

    @property
    def images(self) -> tuple[Image, ...]:
        return _list_images(self.messages)


@dataclass(frozen=True)
class DataRow:
    """One record of a file, with its location."""

    where: str
    """`file:row`, for error messages."""
    value: dict[str, Any]
    """The record's cells, by column."""
    class_names: ClassNames = field(default_factory=dict)
    """The names that the record's file declares for each `ClassLabel` column, whose cells are indices."""
    bad_cells: Mapping_[str, DataError] = field(default_factory=dict)
    """Why a column of a table cannot be read in this row. Only a file with `keeps_bad_cells` yields such rows."""

    def locate(self, column: str) -> str:
        """The location of a cell, for error messages."""
        return f"{self.where}: column `{column}`"


class Mapping(ComponentConfig):
    """Base class of data mappings, which convert rows to examples."""

    def read_rows(self, files: tuple[Path, ...], read: Callable[[Path], Iterator[DataRow]]) -> Iterator[DataRow]:
        """Yields the rows of `files`. `read` yields the rows of a single file. To join files, override this method and
        `list_input_files`."""
        for file in files:
            yield from read(file)

    def list_input_files(self, files: tuple[Path, ...]) -> tuple[Path, ...]:
        """All files that `read_rows` opens for `files`. A change to any of them invalidates the cache."""
        return files

    def list_archive_members(self) -> tuple[str, ...] | None:
        """Returns the paths to read from an archive if the source names no path. None means that the source must name a
        path."""
        return None

    def accepts(self, row: DataRow) -> bool:
        """Whether `row` is used. Return False to skip a row that holds nothing to train on."""
        return True

    def describe_unused(self, row: DataRow) -> str | None:
        """Returns a note for the user if the mapping ignores content of `row` that may be meant for training."""
        return None

    @abstractmethod
    def to_example(self, row: DataRow) -> Example:
        """Converts `row` to an example. For a bad row, raises DataError with the file, row and column."""
        raise NotImplementedError

    def to_prompt(self, row: DataRow) -> Prompt:
        """Returns the prompt of `row`, without its completion. A row of plain text becomes a text to continue.

        Override this method to accept rows that have no completion. For a bad row, it raises DataError with the file,
        row and column.
        """
        example = self.to_example(row)
        if example.text is not None:
            return Prompt((), row.where, text=example.text)
        return Prompt(example.prompt, row.where, tools=example.tools)

    def to_prompt_example(self, row: DataRow) -> Example:
        """Converts `row` like `to_example`, but gives an empty completion to a row that has only a prompt. Raises
        DataError for plain text."""
        try:
            example = self.to_example(row)
        except DataError:
            prompt = self.to_prompt(row)
            messages = (*prompt.messages, {"role": "assistant", "content": ""})
            example = Example(messages, row.where, row.value, tools=prompt.tools, text=prompt.text)
        if example.text is not None:
            raise DataError(row.where, "is plain text, not a prompt", hint="provide conversations or prompts")
        return example


class ChatMapping(Mapping):
    """A mapping whose rows are conversations, which may have images."""

    image: str | Literal[False] | None = None
    """Column with a row's image or images: paths, `data:` URLs or `{bytes, path}`. Default: `images` or `image`, if the
    model takes images. False: no column is read as images."""
