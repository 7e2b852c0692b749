"""The bodies of `/tokenize` and `/detokenize`, as vLLM has them."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from lmray.inference.protocol.messages import Items, RequestModel
from lmray.inference.protocol.openai import MAX_NAME, ChatRequest
from lmray.inference.protocol.replies import Count, ResponseModel

ModelName = Annotated[str, Field(max_length=MAX_NAME)]


class TokenizeTextRequest(RequestModel):
    """Tokenize a text, as `/v1/completions` does."""

    model: ModelName = ""
    """Default: the endpoint's first base model."""
    prompt: str
    add_special_tokens: bool = True
    return_token_strs: bool = False


class TokenizeChatRequest(ChatRequest):
    """Tokenize a conversation, as `/v1/chat/completions` does."""

    model: ModelName = ""
    """Default: the endpoint's first base model."""
    add_generation_prompt: bool = True
    return_token_strs: bool = False


class DetokenizeRequest(RequestModel):
    """Turn token ids into text."""

    model: ModelName = ""
    """Default: the endpoint's first base model."""
    tokens: Items[Count]


class TokenizeReply(ResponseModel):
    count: Count
    max_model_len: Count
    tokens: list[Count] | None
    """Null if the endpoint supplies a system message to the conversation."""
    token_strs: list[str] | None


class DetokenizeReply(ResponseModel):
    prompt: str
