"""OpenAI's response bodies, for the OpenAPI document. A field with a default may be absent."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field

Reason = Literal["stop", "length", "tool_calls", "content_filter"]
Count = Annotated[int, Field(ge=0)]
Bytes = list[Annotated[int, Field(ge=0, le=255)]]


class ResponseModel(BaseModel):
    """Base of the response models, which have no extra fields."""

    model_config = ConfigDict(extra="forbid")


class PromptTokensDetails(ResponseModel):
    cached_tokens: Count
    """The prompt tokens that came from the prefix cache."""


class Usage(ResponseModel):
    prompt_tokens: Count
    completion_tokens: Count
    total_tokens: Count
    prompt_tokens_details: PromptTokensDetails


class Error(ResponseModel):
    message: str
    type: Literal["invalid_request_error", "rate_limit_error", "server_error"]
    param: str | None
    """The offending request field."""
    code: str | None


class ErrorReply(ResponseModel):
    error: Error


class PublishedCall(ResponseModel):
    route: str
    request: dict[str, Any]
    """A body for `route` that repeats the version's score, with placeholders in angle brackets."""
    decoding: Literal["greedy", "sampling"] | None = None
    """How a request without a temperature is decoded, unless the endpoint's job overrides it."""
    labels: list[str] | None = None
    max_row_tokens: Count | None = None
    """The length of the longest row that was trained or scored."""


class ModelCard(ResponseModel):
    id: str
    object: Literal["model"]
    created: int
    owned_by: str
    parent: str | None
    """The base model, if this is an adapter."""
    max_model_len: Count
    """The context length: the most tokens of a prompt and its completion together."""
    supports_images: bool = False
    """Present if messages to it may have `image_url` parts."""
    task: Literal["embed", "rerank"] | None = None
    """Present for an embedder or a reranker, but not for an embedder that decides."""
    question: dict[str, Any] | None = None
    """The question that it was trained on, as `/v1/decisions` takes it. Not in the list of all models."""
    version: str | None = None
    """The first 12 digits of the served artifact's version, or else of the digest of the weights."""
    call: PublishedCall | None = None
    """How the version was called when it was scored. Not in the list of all models."""


class ModelList(ResponseModel):
    object: Literal["list"]
    data: list[ModelCard]


class CalledFunction(ResponseModel):
    name: str
    arguments: str
    """A serialized JSON object."""


class Call(ResponseModel):
    id: str
    type: Literal["function"]
    function: CalledFunction


class Message(ResponseModel):
    role: Literal["assistant"]
    content: str | None
    refusal: None
    reasoning_content: str = ""
    """Present if the model produced reasoning content: with `http.separate_reasoning`, and always if its format has
    message headers, as gpt-oss's has."""
    tool_calls: list[Call] = []


class Likely(ResponseModel):
    token: str
    logprob: float
    bytes: Bytes


class ToldToken(Likely):
    top_logprobs: list[Likely]


class ChatLogprobs(ResponseModel):
    content: list[ToldToken]
    refusal: None


class ChatChoice(ResponseModel):
    index: Count
    message: Message
    logprobs: ChatLogprobs | None
    finish_reason: Reason


class ChatReply(ResponseModel):
    id: str
    object: Literal["chat.completion"]
    created: int
    model: str
    choices: list[ChatChoice]
    usage: Usage


class TextLogprobs(ResponseModel):
    tokens: list[str]
    token_logprobs: list[float | None]
    top_logprobs: list[dict[str, float] | None]
    text_offset: list[Count]


class CompletionChoice(ResponseModel):
    index: Count
    text: str
    logprobs: TextLogprobs | None
    finish_reason: Reason
    prompt_logprobs: list[dict[str, Any] | None] = []
    """Present if requested."""


class CompletionReply(ResponseModel):
    id: str
    object: Literal["text_completion"]
    created: int
    model: str
    choices: list[CompletionChoice]
    usage: Usage


class InputTokensDetails(ResponseModel):
    cached_tokens: Count
    cache_write_tokens: Literal[0]


class OutputTokensDetails(ResponseModel):
    reasoning_tokens: Count


class ResponseUsage(ResponseModel):
    input_tokens: Count
    input_tokens_details: InputTokensDetails
    output_tokens: Count
    output_tokens_details: OutputTokensDetails
    total_tokens: Count


class ResponsesReply(BaseModel):
    """It also repeats the request's settings."""

    id: str
    object: Literal["response"]
    created_at: int
    model: str
    status: Literal["completed", "incomplete"]
    incomplete_details: dict[Literal["reason"], Literal["max_output_tokens", "content_filter"]] | None
    output: list[dict[str, Any]]
    """Items of the types `reasoning`, `message` and `function_call`, which the next request's `input` can hold."""
    usage: ResponseUsage


class Alive(ResponseModel):
    status: Literal["alive"]


class Ready(ResponseModel):
    status: Literal["ready"]
    models: list[str] = []
    """The models that would answer. Present if the endpoint requires no API key."""
    degraded: bool = False
    """Present if a model of the endpoint would not answer."""
    unavailable: list[str] = []
    """Those models. Present if there are any, and the endpoint requires no API key."""
