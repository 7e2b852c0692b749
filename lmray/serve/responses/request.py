"""The body of `POST /v1/responses`."""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.fields import UnsupportedField
from lmray.inference.protocol.messages import Function, Items, NestedRequestModel, RequestModel
from lmray.inference.protocol.openai import MAX_NAME, MAX_TOOLS, NumLogprobs, Temperature

LOGPROBS = "message.output_text.logprobs"
"""The entry of `include` that asks for log-probabilities."""
_STATELESS = "this endpoint stores no responses: send the earlier input and output items in `input`"
UNSUPPORTED_FIELDS = {
    "background": UnsupportedField("set `stream` to follow a long response", (False,)),
    "context_management": UnsupportedField("shorten `input` yourself", ([],)),
    "conversation": UnsupportedField(_STATELESS),
    "logprobs": UnsupportedField(f'send `"include": ["{LOGPROBS}"]`', (False,)),
    "messages": UnsupportedField("put them into `input`", ([],)),
    "moderation": UnsupportedField("the endpoint's `filters` apply to every request"),
    "n": UnsupportedField("send several requests", (1,)),
    "previous_response_id": UnsupportedField(_STATELESS),
    "prompt": UnsupportedField("put its text into `instructions` and `input`"),
    "response_format": UnsupportedField("use `text.format`"),
    "truncation": UnsupportedField("shorten `input` yourself", ("disabled",)),
}
"""The fields that this API does not support, in addition to those of chat completions."""


def _reject_type(raw: object, allowed: tuple[str, ...], hint: str) -> object:
    """Names an unsupported `type` before the fields that it lacks."""
    kind = raw.get("type") if isinstance(raw, dict) else None
    if isinstance(kind, str) and kind not in allowed:
        raise ValueError(f"type `{kind[:40]}` is not supported; allowed: {', '.join(allowed)}; hint: {hint}")
    return raw


class InputPart(NestedRequestModel):
    """A content part of an input item."""

    type: Literal["input_text", "output_text", "reasoning_text", "summary_text", "input_image", "refusal"]
    text: str | None = None
    refusal: str | None = None
    image_url: Annotated[str | None, Field(repr=False)] = None
    detail: Literal["auto", "low", "high", "original"] = "auto"
    logprobs: list[Any] | None = None
    """Those of an earlier response, which clients send back."""

    @model_validator(mode="before")
    @classmethod
    def _check_type(cls, raw: object) -> object:
        allowed = ("input_text", "output_text", "reasoning_text", "summary_text", "input_image", "refusal")
        return _reject_type(raw, allowed, "send a file's text as `input_text`")

    @model_validator(mode="after")
    def _check_content(self) -> Self:
        field = {"input_image": "image_url", "refusal": "refusal"}.get(self.type, "text")
        if [name for name in ("text", "refusal", "image_url") if getattr(self, name) is not None] != [field]:
            raise ValueError(f"a part of type `{self.type}` must have exactly one content field, `{field}`")
        return self


ITEM_FIELDS = {
    "message": ("role", "content"),
    "function_call": ("call_id", "name", "arguments"),
    "function_call_output": ("call_id", "output"),
    "reasoning": (),
}
"""Required fields by item type."""


class InputItem(NestedRequestModel):
    """A message, a function call, a function's output, or the reasoning of an earlier response."""

    type: Literal["message", "function_call", "function_call_output", "reasoning"] = "message"
    role: Literal["system", "developer", "user", "assistant"] | None = None
    content: str | Items[InputPart] | None = None
    call_id: str | None = None
    name: str | None = None
    arguments: str | None = None
    output: str | Items[InputPart] | None = None
    summary: Items[InputPart] = Field(default_factory=list)
    """Stands in for the `content` of a reasoning item that has none."""
    id: str | None = None
    status: str | None = None

    @model_validator(mode="before")
    @classmethod
    def _check_type(cls, raw: object) -> object:
        return _reject_type(raw, tuple(ITEM_FIELDS), "send whole items; this endpoint stores none")

    @model_validator(mode="after")
    def _check_fields(self) -> Self:
        required = ITEM_FIELDS[self.type]
        if missing := [name for name in required if getattr(self, name) is None]:
            raise ValueError(f"an item of type `{self.type}` needs `{missing[0]}`")
        own = {*required, *{"reasoning": ("content", "summary"), "function_call_output": ("name",)}.get(self.type, ())}
        if foreign := [
            name for name in ("content", "arguments", "output", "summary") if name not in own and getattr(self, name)
        ]:
            raise ValueError(f"an item of type `{self.type}` cannot have `{foreign[0]}`")
        return self


class FunctionTool(Function):
    type: Literal["function"]

    @model_validator(mode="before")
    @classmethod
    def _check_type(cls, raw: object) -> object:
        return _reject_type(raw, ("function",), "there are no built-in tools: offer a function that your program runs")


class FunctionChoice(NestedRequestModel):
    """The function that the model must call."""

    type: Literal["function"]
    name: str


class AllowedFunctionsChoice(NestedRequestModel):
    """The functions that the model may call."""

    type: Literal["allowed_tools"]
    mode: Literal["auto", "required"] = "auto"
    tools: Annotated[Items[FunctionChoice], Field(min_length=1)]


class TextFormat(NestedRequestModel):
    type: Literal["text", "json_object", "json_schema"]
    name: Annotated[str, Field(min_length=1)] = "response"
    description: str = ""
    schema_: Annotated[dict[str, Any] | None, Field(alias="schema")] = None
    strict: bool | None = None
    """Ignored: the schema is always enforced."""

    @model_validator(mode="after")
    def _check_schema(self) -> Self:
        if (self.type == "json_schema") != (self.schema_ is not None):
            raise ValueError("the field `schema` and the type `json_schema` require each other")
        return self


class TextConfig(NestedRequestModel):
    format: TextFormat = TextFormat(type="text")


class ReasoningConfig(NestedRequestModel):
    effort: str | None = None
    """Passed to the chat template as `reasoning_effort`."""


class ResponsesRequest(RequestModel):
    """The body of `POST /v1/responses`. Other fields are read as in chat completions, such as `seed` and `stop`."""

    model: Annotated[str, Field(max_length=MAX_NAME)]
    input: str | Annotated[Items[InputItem], Field(min_length=1)]
    instructions: str | None = None
    """A system message before `input`."""
    max_output_tokens: Annotated[int, Field(ge=1)] | None = None
    temperature: Temperature = 1.0
    top_p: Annotated[float, Field(ge=0.0, le=1.0)] = 1.0
    tools: Items[FunctionTool] = Field(default_factory=list, max_length=MAX_TOOLS)
    tool_choice: Literal["none", "auto", "required"] | FunctionChoice | AllowedFunctionsChoice = "auto"
    parallel_tool_calls: bool = True
    text: TextConfig = TextConfig()
    reasoning: ReasoningConfig = ReasoningConfig()
    include: Items[str] = Field(default_factory=list)
    """Only `message.output_text.logprobs` has an effect."""
    top_logprobs: NumLogprobs = 0
    metadata: dict[str, str] = Field(default_factory=dict)
    """Returned with the response."""
    stream: bool = False
    prompt_cache_key: str = ""
    """Requests with the same value go to the same replica, which has their prefix cached."""

    def check(self) -> None:
        """Raise RequestError for a function's output that follows no call."""
        call_ids = set[str | None]()
        for index, item in enumerate(() if isinstance(self.input, str) else self.input):
            if item.type == "function_call":
                call_ids.add(item.call_id)
            elif item.type == "function_call_output" and item.call_id not in call_ids:
                raise RequestError(f"input.{index}.call_id", "matches no earlier `function_call`", hint=_STATELESS)
