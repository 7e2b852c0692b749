"""How a trained model is called: what its training and its scoring had in common, and what a request may thus omit.

The record is a file beside the weights, so it travels with them. A decision model's question lies beside it, in a
file of its own.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Literal, TypeVar

from pydantic import Field, JsonValue, TypeAdapter, ValidationError

from lmray.errors import ArtifactError
from lmray.models.chat import CALL_FILE
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.files import write_json
from lmray.store.upgrade.scoring import upgrade_call

CallRoute = Literal["/v1/chat/completions", "/v1/completions", "/v1/decisions", "/v1/embeddings", "/v1/rerank"]
Decoding = Literal["greedy", "sampling"]
RowPart = Literal["system", "tools", "images", "choices"]
Message = TypeVar("Message", bound=Mapping[str, object])

CHAT_ROUTE = "/v1/chat/completions"
TEXT_ROUTE = "/v1/completions"
DECISION_ROUTE = "/v1/decisions"
EMBED_ROUTE = "/v1/embeddings"
RERANK_ROUTE = "/v1/rerank"
MAX_LISTED_LABELS = 5
DEFAULT_MAX_TOKENS = 256
PENALTIES = ("repetition_penalty", "presence_penalty", "frequency_penalty")
TRUNCATIONS = ("top_p", "top_k", "min_p")
"""With `PENALTIES`, the sampling parameters of a base model that no scoring applies."""


@dataclass(frozen=True)
class ModelCall:
    """The call of one version. The names of the fields are keys in its file."""

    route: CallRoute = CHAT_ROUTE
    decoding: Decoding = "sampling"
    """How answers are scored, and so served: `greedy`, unless the job has chosen a `temperature`. Without a
    `temperature`, `sampling` leaves it to the base model, as for plain text, which has no answers to score."""
    system_message: str | None = None
    """The system message that all training and validation rows share. It may be confidential."""
    input_columns: tuple[str, ...] = ()
    """The columns of a table that make the user's turn. Of several, each gives a line `NAME: TEXT`, unless there is
    an `input_separator`."""
    row_parts: tuple[RowPart, ...] = ()
    """What else the rows bring, and so a request must send: a system message of their own, for example."""
    labels: tuple[str, ...] = ()
    max_row_tokens: int | None = None
    """The length of the longest row that was trained or scored."""
    max_answer_tokens: int | None = None
    """The most supervised tokens in a row. It is never the limit of a request to an endpoint."""
    has_episodes: bool = False
    """Whether its prompts came from episodes with tools, which are rendered as requests are, and not as rows."""
    input_separator: str | None = None
    """The text between the `input_columns`, if they are joined without their names, as in the Alpaca format."""
    temperature: Annotated[float, Field(gt=0.0, le=2.0)] | None = None
    """The temperature at which answers are sampled, from all tokens and without penalties."""

    @property
    def scored_temperature(self) -> float:
        """The temperature with which answers are scored; 0 is greedy."""
        return self.temperature or 0.0

    def with_temperature(self, temperature: float) -> ModelCall:
        """The call of a model whose answers are scored at `temperature`; 0 is greedy."""
        return replace(self, decoding="sampling" if temperature else "greedy", temperature=temperature or None)

    def save(self, folder: Path) -> None:
        record = asdict(self)
        # The file is part of a version's id, so the key is written only where it tells something.
        if self.temperature is None and (self.route, self.decoding) != (CHAT_ROUTE, "sampling"):
            del record["temperature"]
        write_json(folder / CALL_FILE, record)

    @classmethod
    def from_folder(cls, folder: Path) -> ModelCall | None:
        """The call of the adapter or model in `folder`, if it records one. Raises ArtifactError."""
        path = folder / CALL_FILE
        return cls.from_json(path.read_bytes(), str(path)) if path.is_file() else None

    @classmethod
    def from_artifact(cls, artifacts: Artifacts, artifact: Artifact) -> ModelCall | None:
        """The call of a version, if it records one. Raises ArtifactError."""
        content = artifacts.read_file(artifact, CALL_FILE)
        return None if content is None else cls.from_json(content, f"{artifact.ref}: {CALL_FILE}")

    @classmethod
    def from_json(cls, content: bytes, where: str) -> ModelCall:
        """Raises ArtifactError unless `save` wrote `content`."""
        try:
            call = TypeAdapter(cls).validate_json(content, strict=True)
        except ValidationError as error:
            # The error's own text quotes the file, and so the system message.
            problem = error.errors()[0]
            place = ".".join(map(str, problem["loc"])) or "its content"
            hint = "correct the file, or register the model without it"
            raise ArtifactError(where, f"is corrupt: {place}: {problem['msg']}", hint=hint) from None
        return replace(call, **upgrade_call(json.loads(content)))

    def make_request(self, model: str, question: JsonValue = None) -> dict[str, JsonValue]:
        """The body of a request to `route` that repeats the score, with placeholders in angle brackets.

        It spells out the system message and the temperature. `question` is that of a decision model.
        """
        text = self.make_placeholder()
        temperature = self.temperature or 0
        if self.route == DECISION_ROUTE:
            return {"model": model, "input": text, "questions": [question]}
        if self.route == EMBED_ROUTE:
            return {"model": model, "input": text, "input_type": "query"}
        if self.route == RERANK_ROUTE:
            return {"model": model, "query": text, "documents": ["<DOCUMENT>"]}
        if self.route == TEXT_ROUTE:
            return {"model": model, "prompt": text, "temperature": temperature}

        messages: list[JsonValue] = []
        if self.system_message is not None:
            messages.append({"role": "system", "content": self.system_message})
        elif "system" in self.row_parts:
            messages.append({"role": "system", "content": "<SYSTEM MESSAGE>"})
        content: JsonValue = text
        if "images" in self.row_parts:
            content = [{"type": "image_url", "image_url": {"url": "<IMAGE>"}}, {"type": "text", "text": text}]
        messages.append({"role": "user", "content": content})

        body: dict[str, JsonValue] = {"model": model, "messages": messages, "temperature": temperature}
        if "tools" in self.row_parts:
            body["tools"] = ["<TOOL>"]
        return body

    def make_placeholder(self) -> str:
        """An input as the rows had it, with placeholders in angle brackets."""
        text = "<INPUT>"
        if self.input_separator is not None:
            text = self.input_separator.join(f"<{column.upper()}>" for column in self.input_columns)
        elif len(self.input_columns) > 1:
            text = "\n".join(f"{column}: <{column.upper()}>" for column in self.input_columns)
        if "choices" in self.row_parts:
            text += "\nA. <CHOICE>\nB. <CHOICE>"
        return text

    def list_changes(self, old: ModelCall) -> list[str]:
        """What an app that has called `old` finds changed. No system message is quoted, since logs get these texts."""
        changes = []
        if self.route != old.route:
            changes.append(f"its route is {self.route}, not {old.route}")
        if self.describe_decoding() != old.describe_decoding():
            changes.append(f"its default decoding is {self.describe_decoding()}, not {old.describe_decoding()}")

        if self.system_message != old.system_message:
            if self.system_message is None:
                changes.append("no system message is supplied any more")
            elif old.system_message is None:
                changes.append("a system message is supplied to requests without one")
            else:
                changes.append("it has another system message")

        # The name of a single column is not in the prompt.
        has_other_layout = (self.input_columns, self.input_separator) != (old.input_columns, old.input_separator)
        if has_other_layout and max(len(self.input_columns), len(old.input_columns)) > 1:
            changes.append(f"its input is {self._describe_input()}, not {old._describe_input()}")
        if parts := [part for part in self.row_parts if part not in old.row_parts]:
            changes.append(f"its requests bring their own {_list_names(parts)}")

        if self.labels and old.labels:
            if added := [label for label in self.labels if label not in old.labels]:
                changes.append(f"it has the new labels {_list_names(added)}")
            if removed := [label for label in old.labels if label not in self.labels]:
                changes.append(f"it lacks the labels {_list_names(removed)}")
        return changes

    def describe_decoding(self) -> str:
        return self.decoding if self.temperature is None else f"sampling at temperature {self.temperature:g}"

    def _describe_input(self) -> str:
        if self.input_separator is not None:
            return f"{' and '.join(map(repr, self.input_columns))} joined by {self.input_separator!r}"
        if len(self.input_columns) > 1:
            return f"a line each for {', '.join(map(repr, self.input_columns))}"
        return "one text"


def choose_max_tokens(longest_answer: int | None) -> int:
    """The limit of a completion for which none is given. A right answer may be longer than the longest known one."""
    return max(DEFAULT_MAX_TOKENS, 2 * (longest_answer or 0))


def supply_system_message(messages: Sequence[Message], system_message: str | None) -> list[Message | dict[str, str]]:
    """Puts `system_message` before a conversation that has none of its own. Everything that prompts a model does so
    with this function."""
    if system_message is None or any(message["role"] in ("system", "developer") for message in messages):
        return list(messages)
    return [{"role": "system", "content": system_message}, *messages]


def _list_names(names: Sequence[str]) -> str:
    text = ", ".join(map(repr, names[:MAX_LISTED_LABELS]))
    if len(names) > MAX_LISTED_LABELS:
        text += f" and {len(names) - MAX_LISTED_LABELS} more"
    return text
