"""The example every row becomes, and the base of the mappings that make it."""

from __future__ import annotations

import json
from abc import abstractmethod
from collections.abc import Callable, Iterator
from collections.abc import Mapping as Mapping_
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lmray.config import MemberConfig
from lmray.data.reasoning import split_reasoning
from lmray.errors import DataError


@dataclass(frozen=True)
class Example:
    """One conversation, or one piece of plain text. The last message is the answer that generation tasks compare
    with."""

    messages: tuple[dict[str, Any], ...]
    """`{"role": ..., "content": ...}`; loss is taken on assistant turns. Empty where `text` is given.

    An assistant turn may carry `tool_calls` (`{"type": "function", "function": {"name", "arguments": {...}}}`, with its
    `id` where the data has one); its content is then a text that may be empty. Turns of `tool` hold what came back.
    `weight: 0` on an assistant turn: it is read and not learned."""
    where: str
    """`file:row`, for messages about it."""
    columns: Mapping_[str, Any] = field(default_factory=dict)
    """Columns a split can group by."""
    accepted: Any = None
    """What a task accepts as right, where that is more than the one answer; see `lmray.tasks.json_match`."""
    tools: tuple[dict[str, Any], ...] | None = None
    """What the chat template takes as `tools`: `{"type": "function", "function": {...}}`."""
    text: str | None = None
    """Plain text for continual pre-training: every token is supervised, no template is applied."""
    assistant_only_loss: bool = True
    """False: loss is taken on every token of the conversation."""
    rejected: tuple[dict[str, Any], ...] | None = None
    """For preference methods: the conversation that is worse than `messages`, whole, prompt included."""
    label: bool | None = None
    """For preference methods on single answers: whether the answer is a wanted one."""

    @property
    def is_preference(self) -> bool:
        return self.rejected is not None or self.label is not None

    @property
    def is_unanswered(self) -> bool:
        """Whether it is a conversation whose last turn says nothing, and that is not an unwanted answer."""
        if not self.messages or self.label is False or self.messages[-1]["content"].strip():
            return False
        return not (self.messages[-1].get("tool_calls") or self.messages[-1].get("reasoning_content"))

    @property
    def num_chars(self) -> int:
        """Of what is said in it."""
        return len(self.text or "") + sum(len(turn["content"]) for turn in self.messages)

    @property
    def has_tools(self) -> bool:
        return bool(self.tools) or any(turn["role"] == "tool" or "tool_calls" in turn for turn in self.messages)

    @property
    def prompt(self) -> tuple[dict[str, Any], ...]:
        self._check_conversation()
        return self.messages[:-1]

    @property
    def answer(self) -> str:
        """The last turn after its reasoning; where it only calls functions, the call as JSON, several as an array."""
        self._check_conversation()
        last = self.messages[-1]
        calls = [call["function"] for call in last.get("tool_calls", ())]
        final = split_reasoning(last["content"])[1]
        if final or not calls:
            return final
        return json.dumps(calls[0] if len(calls) == 1 else calls, ensure_ascii=False)

    def _check_conversation(self) -> None:
        if not self.messages:
            hint = "evaluate plain text by its loss, and give answers to compare as conversations"
            raise DataError(self.where, "is plain text: there is no prompt and no answer in it", hint=hint)


def check_sides_differ(example: Example) -> None:
    """Raises DataError for a pair whose chosen and rejected conversations are the same."""
    if example.rejected == example.messages:
        raise DataError(example.where, "has the same answer as the better and as the worse one", hint="take it out")


@dataclass(frozen=True)
class Prompt:
    """What a model is asked: a conversation that waits for its next turn, or plain text to go on with."""

    messages: tuple[dict[str, Any], ...]
    """As in `Example`, without the answer. Empty where `text` is given."""
    where: str
    tools: tuple[dict[str, Any], ...] | None = None
    text: str | None = None


@dataclass(frozen=True)
class Row:
    """One record of a file, with where it stood."""

    where: str
    value: dict[str, Any]


class Mapping(MemberConfig):
    """Base of `lmray/data/mappings/*.py`: turns rows into examples."""

    def rows(self, files: tuple[Path, ...], read: Callable[[Path], Iterator[Row]]) -> Iterator[Row]:
        """All rows of a source's files, in order; `read` gives those of one. A mapping that joins files overrides
        this and `reads`."""
        for file in files:
            yield from read(file)

    def reads(self, files: tuple[Path, ...]) -> tuple[Path, ...]:
        """All files that `rows` reads for `files`: where one changes, the source is read anew."""
        return files

    def members(self) -> tuple[str, ...] | None:
        """For a source that names an archive and no path in it: the paths to read. None: the path must be named."""
        return None

    def takes(self, row: Row) -> bool:
        """Whether `row` becomes an example at all: a mapping may pass over rows that hold nothing to learn from."""
        return True

    def unread(self, row: Row) -> str | None:
        """What of `row` is left out though it may be meant to be learned, in words."""
        return None

    @abstractmethod
    def example(self, row: Row) -> Example:
        """The example in `row`. Raises DataError naming file, row and column."""
        raise NotImplementedError

    def question(self, row: Row) -> Prompt:
        """What `row` asks, its answer left out; plain text is gone on with. Where rows without an answer make sense, a
        mapping overrides this. Raises DataError naming file, row and column."""
        example = self.example(row)
        if example.text is not None:
            return Prompt((), row.where, text=example.text)
        return Prompt(example.prompt, row.where, tools=example.tools)

    def asked(self, row: Row) -> Example:
        """`example`; of a row without an answer, with an empty one. Raises DataError as `question` does, and for plain
        text."""
        try:
            found = self.example(row)
        except DataError:
            asked = self.question(row)
            answer = {"role": "assistant", "content": ""}
            found = Example((*asked.messages, answer), row.where, row.value, tools=asked.tools, text=asked.text)
        if found.text is not None:
            raise DataError(row.where, "is plain text, which asks nothing", hint="give conversations or prompts")
        return found
