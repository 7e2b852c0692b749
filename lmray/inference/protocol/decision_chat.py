"""A chat with a decision model: the last message is the input of its trained question, and the reply is the label."""

from __future__ import annotations

from collections.abc import Sequence

from transformers import PreTrainedTokenizerBase

from lmray.data.filters.base import TextFilter
from lmray.data.question import format_choice
from lmray.data.tokenization.decisions import DecisionPrompt
from lmray.errors import LmrayError
from lmray.inference.protocol.completion import CompletionBuilder
from lmray.inference.protocol.decider import Decider
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.openai import ChatRequest

_KEPT_FIELDS = ("model", "n", "stream", "stream_options", "prompt_cache_key", "session_id", "cache_salt")
_HARMLESS_FIELDS = ("messages", "max_tokens", "max_completion_tokens", "response_format")
"""The reply satisfies these fields, or the request is refused. A label counts as one token."""


def make_decision_request(request: ChatRequest, prompt: DecisionPrompt | Decider) -> ChatRequest:
    """The request for the likeliest code after the last message. Raises RequestError if no label answers `request`."""
    found = f"`{request.model}` is a decision model, which answers a user's text with a label"
    if request.messages[-1].role != "user" or request.image_sources:
        raise RequestError("messages", found, allowed="text only, with a last message of the role `user`")
    if request.response_format.type != "text":
        raise RequestError("response_format", found, hint="remove it")
    if request.call_mode == "required":
        raise RequestError("tool_choice", found, hint="remove it")
    if request.logprobs:
        raise RequestError("logprobs", found, hint="`/v1/decisions` returns the probability of each label")

    kept = {name: getattr(request, name) for name in _KEPT_FIELDS}
    return ChatRequest.model_construct(
        **kept,
        messages=request.messages[-1:],
        temperature=0.0,
        max_completion_tokens=1,
        allowed_token_ids=list(prompt.token_ids),
    )


def list_unused_fields(request: ChatRequest) -> list[str]:
    """The fields of `request` that have no effect on a decision."""
    sent = request.model_fields_set.intersection(ChatRequest.model_fields)
    unused = sorted(name for name in sent.difference(_KEPT_FIELDS, _HARMLESS_FIELDS) if getattr(request, name))
    earlier = [f"messages.{index}" for index in range(len(request.messages) - 1)]
    return [*request.ignored_fields(), *unused, *earlier]


class LabelBuilder(CompletionBuilder):
    """Turns the one token of a decision into the label that the token stands for."""

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, prompt: DecisionPrompt | Decider, filters: Sequence[TextFilter]
    ):
        super().__init__(tokenizer, filters=filters)
        self._prompt = prompt
        self._label: str | None = None

    def _decode(self, token_ids: Sequence[int], finish_reason: str | None) -> tuple[str, str, str | None]:
        codes = self._prompt.token_ids
        if token_ids and token_ids[0] in codes:
            self._label = format_choice(self._prompt.question.choices[codes.index(token_ids[0])])
        if finish_reason is None:  # an engine may end the completion with an event of its own
            return "", "", None

        if self._label is None:
            hint = "serve it with the engine `native` or `vllm`"
            raise LmrayError("the decision model", "its engine has ignored `allowed_token_ids`", hint=hint)
        return "", self._label, "stop"
