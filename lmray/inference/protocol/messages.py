"""OpenAI's chat messages, tools and tool calls, and their conversion for chat templates."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, ClassVar, Literal, Self, TypeVar

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    JsonValue,
    ModelWrapValidatorHandler,
    PrivateAttr,
    field_validator,
    model_validator,
)

from lmray.data.chat.contents import IMAGE_MARK
from lmray.data.chat.turns import REASONING_KEYS, Turn, read_turns
from lmray.inference.protocol.fields import UNSUPPORTED_FIELDS, UnsupportedField
from lmray.inference.protocol.json_text import MAX_DEPTH, parse_strict_json

T = TypeVar("T")
Items = Annotated[list[T], Field(fail_fast=True)]
"""A list whose validation stops at the first invalid item, as one body may hold half a million."""


LEGACY_CALL_ID = "functions"
"""Id for a legacy function call, which has none; nine letters, as Mistral's template requires."""
_REASONING_TYPES = ("thinking", "redacted_thinking", "reasoning")
"""Content part types in which other servers store reasoning content."""
_PART_TYPES = ("text", "image_url", "refusal")


class RequestModel(BaseModel):
    """Base of the request models. Unknown fields are accepted and reported by `ignored_fields`."""

    model_config = ConfigDict(extra="allow", strict=True, allow_inf_nan=False)
    no_effect_fields: ClassVar[tuple[str, ...]] = ()
    """Known fields that have no effect."""
    unsupported_fields: ClassVar[Mapping[str, UnsupportedField]] = UNSUPPORTED_FIELDS
    """What `parse_request` rejects in a body, unless it is a field of the class."""

    def check(self) -> None:
        """Raise RequestError for fields that contradict each other."""

    def ignored_fields(self, prefix: str = "") -> Iterator[str]:
        """Dotted paths, each with `prefix` before it, of the fields that were sent and have no effect."""
        for name, value in (self.model_extra or {}).items():
            if value not in (None, "", [], {}):  # empty values request nothing
                yield f"{prefix}{name}"
        yield from (f"{prefix}{name}" for name in self.no_effect_fields if getattr(self, name))
        sent = self.model_fields_set
        for name, value in vars(self).items():
            if name not in sent:
                continue
            items = value if isinstance(value, list) else [value]
            for item in items:
                if isinstance(item, RequestModel):
                    yield from item.ignored_fields(f"{prefix}{name}.")


class NestedRequestModel(RequestModel):
    """A nested request model. Null fields are dropped, because clients send responses back unchanged."""

    @model_validator(mode="before")
    @classmethod
    def _drop_nulls(cls, raw: object) -> object:
        return {name: value for name, value in raw.items() if value is not None} if isinstance(raw, dict) else raw


class ImageUrl(NestedRequestModel):
    url: Annotated[str, Field(min_length=1, repr=False)]
    """A base64 `data:` URL, or an HTTP(S) URL on a host that the endpoint allows."""
    detail: Literal["auto", "low", "high", "original"] = "auto"
    """Ignored: the model's processor sets the resolution."""

    def ignored_fields(self, prefix: str = "") -> Iterator[str]:
        yield from super().ignored_fields(prefix)
        if self.detail != "auto":
            yield f"{prefix}detail"


class Part(NestedRequestModel):
    """A content part: text, an image, or an assistant's refusal."""

    type: Literal["text", "image_url", "refusal"] = "text"
    text: str | None = None
    image_url: ImageUrl | None = None
    refusal: str | None = None

    @model_validator(mode="before")
    @classmethod
    def _normalize_type(cls, raw: Any) -> Any:
        kind = raw.get("type") if isinstance(raw, dict) else None
        if kind in ("input_text", "output_text"):
            return {**raw, "type": "text"}
        if kind in _REASONING_TYPES:
            return {**raw, "type": "text", "text": ""}
        if kind == "image_url" and isinstance(raw.get(kind), str):
            return {**raw, kind: {"url": raw[kind]}}
        if isinstance(kind, str) and kind not in _PART_TYPES:
            raise ValueError(f"is a part of type `{kind[:40]}`; allowed: 'text', 'image_url' or 'refusal'")
        return raw

    @model_validator(mode="after")
    def _check_fields(self) -> Self:
        if [name for name in _PART_TYPES if getattr(self, name) is not None] != [self.type]:
            raise ValueError(f"a part of type `{self.type}` must have exactly one content field, `{self.type}`")
        return self

    @property
    def content_text(self) -> str | None:
        return self.text if self.type == "text" else self.refusal


class Function(NestedRequestModel):
    """A function that a model may call."""

    name: Annotated[str, Field(min_length=1)]
    description: str = ""
    parameters: dict[str, Any] = {}
    strict: bool | None = None
    """Whether the arguments are guaranteed to match `parameters`."""
    _as_sent: dict[str, JsonValue] = PrivateAttr(default_factory=dict)

    @property
    def as_sent(self) -> dict[str, JsonValue]:
        """The function with the client's own keys, in their order. A training row's prompt has it that way."""
        return self._as_sent

    @model_validator(mode="wrap")
    @classmethod
    def _keep_as_sent(cls, raw: object, handler: ModelWrapValidatorHandler[Self]) -> Self:
        function = handler(raw)
        if isinstance(raw, dict):
            function._as_sent = raw
        return function

    @field_validator("parameters")
    @classmethod
    def _check_object_schema(cls, schema: dict[str, Any]) -> dict[str, Any]:
        if schema.get("type", "object") != "object":
            raise ValueError("must be the schema of an object")
        return schema


class Tool(NestedRequestModel):
    type: Literal["function"]
    function: Function

    def to_template_dict(self) -> dict[str, Any]:
        """The tool in the format of chat templates."""
        function = self.function.model_dump(exclude_unset=True, include={"name", "description", "parameters"})
        return {"type": self.type, "function": function}


class NamedFunction(NestedRequestModel):
    name: str


class NamedTool(NestedRequestModel):
    """The function that the model must call."""

    type: Literal["function"]
    function: NamedFunction


class AllowedTools(NestedRequestModel):
    mode: Literal["auto", "required"] = "auto"
    tools: Annotated[Items[NamedTool], Field(min_length=1)]


class AllowedToolsChoice(NestedRequestModel):
    """The functions that the model may call. It sees all of `tools`, so the prompt's prefix stays cached."""

    type: Literal["allowed_tools"]
    allowed_tools: AllowedTools


class Called(NestedRequestModel):
    """The function of a tool call."""

    name: str
    arguments: str | dict[str, Any] = ""
    """A JSON object, serialized or not; empty for no arguments."""

    @field_validator("arguments")
    @classmethod
    def _check_arguments(cls, raw: str | dict[str, Any]) -> str:
        text = raw if isinstance(raw, str) else json.dumps(raw)
        if text.strip() and not isinstance(parse_strict_json(text, max_depth=MAX_DEPTH), dict):
            raise ValueError("must be a JSON object")
        return text if text.strip() else "{}"

    def to_template_dict(self, call_id: str) -> dict[str, Any]:
        """The call in the format of chat templates, with the arguments as an object."""
        arguments = json.loads(str(self.arguments).strip() or "{}")
        return {"id": call_id, "type": "function", "function": {"name": self.name, "arguments": arguments}}


class ToolCall(NestedRequestModel):
    id: str = LEGACY_CALL_ID
    type: Literal["function"] = "function"
    function: Called


class ChatMessage(NestedRequestModel):
    """One message of a conversation."""

    role: Literal["system", "developer", "user", "assistant", "tool", "function"]
    """`developer` is OpenAI's newer name for `system`, and `function` its older name for `tool`."""
    content: str | Items[Part] | None = None
    refusal: str | None = None
    """An assistant's refusal, in place of `content`."""
    name: Annotated[str, Field(max_length=64, pattern=r"^[^\x00-\x1f<|\\/>]+$")] | None = None
    """The participant's name, for chat templates that distinguish speakers with the same role."""
    tool_calls: Items[ToolCall] | None = None
    tool_call_id: str | None = None
    function_call: Called | None = None
    """The legacy form of a single tool call."""
    reasoning_content: str | None = None
    """The assistant's reasoning content, for chat templates that render it."""
    annotations: list[Any] | None = None
    """Server annotations of an earlier response; ignored."""
    no_effect_fields = ("annotations",)

    @model_validator(mode="after")
    def _check_role(self) -> Self:
        calls = self.tool_calls or self.function_call
        may_be_empty = calls or self.role in ("assistant", "tool", "function")
        if self.content is None and self.refusal is None and not may_be_empty:
            raise ValueError("content is missing")
        if (self.model_extra or {}).get("images"):
            raise ValueError("has `images`; send each as a part of type `image_url` in `content`")
        if self.image_urls and self.role not in ("user", "tool"):
            raise ValueError(f"images require role `user` or `tool`, not `{self.role}`")
        refuses = self.refusal is not None or any(part.type == "refusal" for part in self._parts)
        if refuses and self.role != "assistant":
            raise ValueError(f"refusals require role `assistant`, not `{self.role}`")
        if calls and self.role != "assistant":
            raise ValueError(f"tool_calls require role `assistant`, not `{self.role}`")
        if self.tool_call_id and self.role != "tool":
            raise ValueError(f"tool_call_id requires role `tool`, not `{self.role}`")
        return self

    def to_template_dict(self, *, developer: str = "system") -> dict[str, Any]:
        """The message for chat templates, with string content that has an `IMAGE_MARK` for each image. `developer`
        replaces the role of that name."""
        pieces = (IMAGE_MARK if part.image_url else remove_marks(part.content_text or "") for part in self._parts)
        text = remove_marks(self.content) if isinstance(self.content, str) else "".join(pieces)
        role = {"developer": developer, "function": "tool"}.get(self.role, self.role)
        calls = [call.function.to_template_dict(call.id) for call in self.tool_calls or ()]
        if self.function_call is not None and not calls:
            calls = [self.function_call.to_template_dict(LEGACY_CALL_ID)]
        optional = {
            "name": self.name,
            "tool_calls": calls or None,
            "tool_call_id": self.tool_call_id or (LEGACY_CALL_ID if self.role == "function" else None),
            "reasoning_content": self.reasoning_content or None,
        }
        present = {name: value for name, value in optional.items() if value is not None}
        return {"role": role, "content": text or remove_marks(self.refusal or "")} | present

    def to_row_turn(self) -> Turn:
        """The message as training reads it from a row, with an `IMAGE_MARK` for each image."""
        turn = self.to_template_dict()
        # `to_template_dict` fills in ids and drops empty or differently named reasoning, and training does neither.
        turn.pop("tool_call_id", None)
        turn.pop("tool_calls", None)
        own_keys = {"tool_call_id", "tool_calls", "function_call", *REASONING_KEYS}
        turn |= self.model_dump(exclude_unset=True, include=own_keys)
        functions = [call["function"] for call in turn.get("tool_calls", ())]
        if "function_call" in turn:
            functions.append(turn["function_call"])
        for function in functions:
            function.setdefault("arguments", "{}")  # or a client's extra key would be refused as misnamed arguments
        (read,) = read_turns([turn], "messages")
        return read

    @property
    def image_urls(self) -> dict[int, str]:
        """The URLs of its images, by the index of their part."""
        return {index: part.image_url.url for index, part in enumerate(self._parts) if part.image_url}

    @property
    def _parts(self) -> list[Part]:
        return self.content if isinstance(self.content, list) else []


def remove_marks(text: str) -> str:
    """`text` with the replacement character for `IMAGE_MARK`, which only an image may put into a message."""
    return text.replace(IMAGE_MARK, "\ufffd")
