"""Translates a request of the Responses API to a chat completion request, and that one's errors back."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from transformers import PreTrainedTokenizerBase

from lmray.config.endpoint import HttpLimits
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.fields import check_unsupported_field
from lmray.inference.protocol.formats import ChatFormat
from lmray.inference.protocol.openai import ChatRequest, parse_request
from lmray.inference.protocol.trained import AS_SENT, Prompting
from lmray.serve.responses.request import (
    LOGPROBS,
    UNSUPPORTED_FIELDS,
    AllowedFunctionsChoice,
    FunctionChoice,
    InputItem,
    InputPart,
    ResponsesRequest,
    TextFormat,
)

_RENAMED = (
    (r"^messages\.reasoning_content$", "input.reasoning"),
    (r"^messages\.content\.image_url\.detail$", "input.content.detail"),
    (r"^messages$", "input"),
    (r"^response_format(\.json_schema)?", "text.format"),
    (r"^(tools\.\d+)\.function", r"\1"),
    (r"^reasoning_effort$", "reasoning.effort"),
)
"""Fields of chat completions, as patterns, and their names here."""
_MAX_DEPTH = 5
"""Segments of the longest path that is translated, `messages.0.tool_calls.0.function`."""
_FUNCTION_FIELDS = {"name", "description", "parameters", "strict"}
Message = dict[str, Any]


class ChatTranslation:
    """One request, and the chat completion request that is served for it."""

    def __init__(self, body: object, limits: HttpLimits):
        """Raises RequestError, with this API's name of the field."""
        if isinstance(body, dict):
            for name in UNSUPPORTED_FIELDS:
                if body.get(name) is not None:
                    check_unsupported_field(name, body[name], UNSUPPORTED_FIELDS)
            body = {name: value for name, value in body.items() if name not in UNSUPPORTED_FIELDS}
        self.request = parse_request(ResponsesRequest, body, limits, items="input")
        self._messages: list[Message] = []
        self._origins: dict[str, str] = {}
        """Path in the chat request -> path in this one."""
        try:
            self.chat = parse_request(ChatRequest, self._make_chat_body(), limits)
        except RequestError as error:
            raise self.rename_error(error) from None

    def rename_error(self, error: RequestError) -> RequestError:
        return type(error)(
            error.param and self.rename(error.param), error.found, allowed=error.allowed, hint=error.hint
        )

    def rename(self, path: str) -> str:
        """The name here of a field of the chat request."""
        parts = path.split(".", _MAX_DEPTH)
        for start in (".".join(parts[:depth]) for depth in range(_MAX_DEPTH, 1, -1)):
            if start in self._origins:
                return self._origins[start] + path.removeprefix(start)
        for pattern, name in _RENAMED:
            path = re.sub(pattern, name, path)
        return path

    def _make_chat_body(self) -> dict[str, Any]:
        request = self.request
        if request.instructions:
            self._add_message({"role": "system", "content": request.instructions}, "instructions")
        if isinstance(request.input, str):
            self._add_message({"role": "user", "content": request.input}, "input")
        else:
            for index, item in enumerate(request.input):
                self._add_item(item, f"input.{index}")
        functions = []
        for tool in request.tools:
            functions.append({key: value for key, value in tool.as_sent.items() if key in _FUNCTION_FIELDS})
        own = {
            "messages": self._messages,
            "max_completion_tokens": request.max_output_tokens,
            "tools": [{"type": "function", "function": function} for function in functions],
            "tool_choice": _convert_choice(request.tool_choice),
            "response_format": _convert_format(request.text.format),
            "reasoning_effort": request.reasoning.effort,
            "logprobs": LOGPROBS in request.include or request.top_logprobs > 0,
            "prompt_cache_key": request.prompt_cache_key,
        }
        same = request.model_dump(
            include={"model", "temperature", "top_p", "parallel_tool_calls", "top_logprobs", "stream"},
            exclude_unset=True,  # the model may have its own defaults
        )
        return (request.model_extra or {}) | same | {name: value for name, value in own.items() if value is not None}

    def _add_message(self, message: Message, where: str) -> None:
        self._origins[f"messages.{len(self._messages)}"] = where
        self._messages.append(message)

    def _add_item(self, item: InputItem, where: str) -> None:
        """The reasoning, text and calls of one response are separate items, and one chat message."""
        if item.type == "function_call_output":
            self._add_message({"role": "tool", "tool_call_id": item.call_id}, where)
            self._add_content(item.output or "", f"{where}.output")
            return
        role = item.role if item.type == "message" else "assistant"
        last = self._messages[-1] if self._messages else {}
        continues = item.type == "function_call" or "tool_calls" in last or not last.get("content")
        if role != "assistant" or last.get("role") != "assistant" or not continues:
            self._add_message(last := {"role": role, "content": []}, where)
        if item.type == "message":
            self._add_content(item.content or "", f"{where}.content")
        elif item.type == "reasoning":
            parts = item.content or item.summary
            text = parts if isinstance(parts, str) else "\n\n".join(part.text or "" for part in parts)
            last["reasoning_content"] = last.get("reasoning_content", "") + text
        else:
            calls = last.setdefault("tool_calls", [])
            self._origins[f"messages.{len(self._messages) - 1}.tool_calls.{len(calls)}.function"] = where
            calls.append({"id": item.call_id, "function": {"name": item.name, "arguments": item.arguments}})

    def _add_content(self, content: str | Sequence[InputPart], where: str) -> None:
        parts = self._messages[-1].setdefault("content", [])
        if isinstance(content, str):
            parts += [{"type": "text", "text": content}] if content else []
            return
        for index, part in enumerate(content):
            self._origins[f"messages.{len(self._messages) - 1}.content.{len(parts)}"] = f"{where}.{index}"
            parts.append(_convert_part(part))


class ResponsesFormat(ChatFormat):
    """`POST /v1/responses`. Reasoning is always separated from the text, as it is an item of its own."""

    id_prefix = "resp_"

    def __init__(
        self,
        translation: ChatTranslation,
        tokenizer: PreTrainedTokenizerBase,
        chat: ChatRequest | None = None,
        prompting: Prompting = AS_SENT,
    ):
        """`chat` is the translated request with the defaults of the version that answers."""
        super().__init__(chat or translation.chat, tokenizer, separate_reasoning=True, prompting=prompting)
        self.translation = translation

    @property
    def ignored(self) -> Iterable[str]:
        return (*map(self.translation.rename, super().ignored), *self._list_own_ignored())

    def _list_own_ignored(self) -> Iterator[str]:
        request = self.translation.request
        yield from (name for name in request.ignored_fields() if name not in (request.model_extra or {}))
        yield from (f"include.{name}" for name in request.include if name != LOGPROBS)


def _convert_part(part: InputPart) -> dict[str, Any]:
    if part.type == "input_image":
        return {"type": "image_url", "image_url": {"url": part.image_url, "detail": part.detail}}
    return (
        {"type": "refusal", "refusal": part.refusal} if part.type == "refusal" else {"type": "text", "text": part.text}
    )


def _convert_choice(choice: str | FunctionChoice | AllowedFunctionsChoice) -> str | dict[str, Any]:
    if isinstance(choice, FunctionChoice):
        return {"type": "function", "function": {"name": choice.name}}
    if isinstance(choice, AllowedFunctionsChoice):
        tools = [_convert_choice(tool) for tool in choice.tools]
        return {"type": "allowed_tools", "allowed_tools": {"mode": choice.mode, "tools": tools}}
    return choice


def _convert_format(form: TextFormat) -> dict[str, Any]:
    if form.type != "json_schema":
        return {"type": form.type}
    return {
        "type": form.type,
        "json_schema": {"name": form.name, "description": form.description, "schema": form.schema_},
    }
