"""The supported tool call formats, and their detection from a tokenizer."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from lmray.data.chat.template import render
from lmray.data.reasoning import MARKER_TOKENS, has_channels, split_reasoning
from lmray.data.tokenization.spans import encode
from lmray.inference.output.response_template import TOOL_CALLS, ResponseFormat, ResponseStream
from lmray.inference.output.responses import get_response_format
from lmray.inference.protocol.messages import Function
from lmray.inference.protocol.tools import ToolCallFormat, ToolCallParser, ToolCalls
from lmray.inference.protocol.tools_bare import (
    BareJsonFormat,
    LlamaToolFormat,
    MistralArgsToolFormat,
    MistralToolFormat,
)
from lmray.inference.protocol.tools_harmony import HarmonyToolFormat
from lmray.inference.protocol.tools_keyed import GemmaToolFormat, GlmToolFormat, XmlToolFormat
from lmray.inference.protocol.tools_response_template import ConvertedToolFormat, ResponseTemplateToolFormat
from lmray.inference.protocol.tools_tagged import HermesToolFormat

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TAGGED = HermesToolFormat()
TOOL_FORMATS: tuple[ToolCallFormat, ...] = (
    TAGGED,
    XmlToolFormat(),
    GlmToolFormat(),
    GemmaToolFormat(),
    HarmonyToolFormat(),
    LlamaToolFormat(),
    MistralToolFormat(),
    MistralArgsToolFormat(),
)
_WITHOUT_GRAMMAR = (ResponseTemplateToolFormat, ConvertedToolFormat)
_PROBE_ARGUMENTS = {"city": "New York", "days": 3, "zip": "10001", "unit": None}
_PROBE_TYPES = {"city": "string", "days": "integer", "zip": "string", "unit": ["string", "null"]}
_PROBE_PROPERTIES = {name: {"type": kind, "description": name} for name, kind in _PROBE_TYPES.items()}
_PROBE = Function(name="get_forecast", parameters={"type": "object", "properties": _PROBE_PROPERTIES})
_PROBE_PROMPT = "Will it rain?"
_CACHE_ATTRIBUTE = "_lmray_tool_formats"


def get_tool_format(tokenizer: PreTrainedTokenizerBase, *, constrained: bool = False) -> ToolCallFormat | None:
    """The first format that parses a call as the chat template writes it; None if none does. The tokenizer's
    `response_template` comes first, unless a grammar will constrain the completion."""
    template, formats = tokenizer.__dict__.get(_CACHE_ATTRIBUTE, (None, None))
    if formats is None or template != tokenizer.chat_template:
        formats = _find_tool_formats(tokenizer)
        tokenizer.__dict__[_CACHE_ATTRIBUTE] = (tokenizer.chat_template, formats)
    return next((form for form in formats if not (constrained and isinstance(form, _WITHOUT_GRAMMAR))), None)


def make_fallback_format(tokenizer: PreTrainedTokenizerBase) -> ToolCallFormat:
    """The format that a grammar enforces if the chat template's own is unknown."""
    return HermesToolFormat(tokenizer.get_added_vocab())


def _find_tool_formats(tokenizer: PreTrainedTokenizerBase) -> list[ToolCallFormat]:
    tools = [{"type": "function", "function": _PROBE.model_dump(exclude={"strict"})}]
    template = tokenizer.get_chat_template(None, tools)
    added = tokenizer.added_tokens_decoder
    formats = [type(form)(tokenizer.get_added_vocab()) for form in TOOL_FORMATS if form.matches_template(template)]
    if (completion := _render_probe(tokenizer, tools)) is None:
        return formats
    if response_format := get_response_format(tokenizer):
        if TOOL_CALLS in response_format.template["fields"]:
            formats.insert(0, ConvertedToolFormat())
        answers = [_parse_response(response_format, tokenizer, tools, completion, form) for form in formats]
        return [form for form, answer in zip(formats, answers, strict=True) if _parses_probe(form, answer)]
    if has_channels(template):
        completion = split_reasoning(completion)[1]
    else:
        markers = {token.content for token in added.values() if token.special and token.content in completion}
        with suppress(KeyError, TypeError, AttributeError):  # it has none, or none for tool calls
            formats.insert(0, ResponseTemplateToolFormat(tokenizer.response_template, markers - MARKER_TOKENS))
    # Bare JSON must be the whole completion, which the rendered turn is not.
    return [form for form in formats if isinstance(form, BareJsonFormat) or _parses_probe(form, completion)]


def _render_probe(tokenizer: PreTrainedTokenizerBase, tools: list[dict[str, Any]]) -> str | None:
    """The assistant turn that calls `_PROBE`; None if the chat template does not write it."""
    call = {"id": "a1b2c3d4e", "type": "function", "function": {"name": _PROBE.name, "arguments": _PROBE_ARGUMENTS}}
    turns = [{"role": "user", "content": _PROBE_PROMPT}, {"role": "assistant", "content": "", "tool_calls": [call]}]
    try:
        prompt = render(tokenizer, turns[:1], as_prompt=True, tools=tools)
        whole = render(tokenizer, turns, as_prompt=False, tools=tools)
    except Exception:  # a template can raise anything
        return None
    completion = whole[len(prompt) :] if whole.startswith(prompt) else whole.rpartition(_PROBE_PROMPT)[2]
    return completion if _PROBE.name in completion else None


def _parse_response(
    response_format: ResponseFormat,
    tokenizer: PreTrainedTokenizerBase,
    tools: list[dict[str, Any]],
    completion: str,
    form: ToolCallFormat,
) -> str:
    """The text of the probe's `completion` that reaches the parser of `form`."""
    prompt = render(tokenizer, [{"role": "user", "content": _PROBE_PROMPT}], as_prompt=True, tools=tools)
    keep = form.make_parser([_PROBE]).markers
    strict = replace(response_format, needs_field=True)
    stream = ResponseStream(strict, tokenizer, encode(tokenizer, prompt), tools=tools, keep=keep)
    ids = encode(tokenizer, completion.rstrip().removesuffix(response_format.ending))
    return stream.push_all(ids, "stop")[1]


def _parses_probe(form: ToolCallFormat, completion: str) -> bool:
    try:
        _, calls = _parse_whole(form.make_parser([_PROBE]), completion)
    except ValueError:  # an invalid response template
        return False
    parsed = [(call["function"]["name"], json.loads(call["function"]["arguments"])) for call in calls]
    return parsed == [(_PROBE.name, _PROBE_ARGUMENTS)]


def _parse_whole(parser: ToolCallParser, completion: str) -> tuple[str, ToolCalls]:
    text, calls = parser.push(completion)
    rest, more = parser.finish()
    return text + rest, calls + more


def parse_tool_calls(completion: str) -> tuple[str, ToolCalls]:
    """Split a finished completion into text and tool calls, in any format."""
    parsed = (_parse_whole(form.parser(), completion) for form in TOOL_FORMATS)
    return next(((text, calls) for text, calls in parsed if calls), (completion, ()))
