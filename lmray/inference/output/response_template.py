"""Streaming parser for the responses of a model whose tokenizer describes them in a `response_template`.

The template names a response's fields and their delimiters, and transformers' `ResponseParser` finds them. What lies
between fields, such as the header of a message, is dropped; a response without any field is all answer. A tool call
joins the answer in the Hermes format, as in `lmray.data.reasoning.ChannelStream`, so that the code that reads an answer
needs no knowledge of the model's format.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from lmray.data.chat.control_tokens import get_control_tokens
from lmray.data.reasoning import find_open_block
from lmray.inference.output.detokenize import Detokenizer, StopStrings
from lmray.inference.output.reasoning import ReasoningStream
from lmray.models import transformers_internals

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

CONTENT = "content"
TOOL_CALLS = "tool_calls"
REASONING_FIELDS = ("reasoning_content", "reasoning", "thinking")
PARSE_ERRORS = (ValueError, KeyError, TypeError, AttributeError, SyntaxError, RecursionError)
"""What an invalid template, or a field that does not match its description, may raise."""
_PROMPT_TOKENS = 128
"""Tokens at the end of a prompt, among which the start of the assistant's turn is looked for."""
_MARK = "\ufdd1"
"""A Unicode noncharacter. It breaks up a control token that the model spells out with ordinary tokens."""
_JSON_OR_TEXT = {"name": "json", "args": {"allow_non_json": True}}
Event = dict[str, Any]


@dataclass(frozen=True)
class ResponseFormat:
    """A tokenizer's `response_template`, with what parsing needs to know of the tokenizer and its chat template."""

    template: dict[str, Any]
    delimiters: Mapping[int, str]
    """The control tokens that either template names, by id. Only these ids delimit a field, not their text."""
    hidden_ids: frozenset[int]
    """Tokens that are removed from the fields."""
    opening: str
    """The text between the generation prompt and an answer without reasoning."""
    ending: str
    """The end-of-turn token. Engines do not return it, but the delimiter that closes a field may include it."""
    infers_types: bool = False
    """Whether the arguments of a call are plain text, each of which is JSON if it looks like it."""
    needs_field: bool = False
    """Whether a response without any field is empty. That tests whether the template describes a sample."""

    @classmethod
    def from_tokenizer(cls, tokenizer: PreTrainedTokenizerBase, *, opening: str, ending: str) -> ResponseFormat:
        """Raises one of `PARSE_ERRORS` if the template is malformed."""
        # A response that was cut off may lack any field.
        fields = {name: {**field, "optional": True} for name, field in tokenizer.response_template["fields"].items()}
        template = {**tokenizer.response_template, "fields": fields}

        # Such a template would turn the postal code "10001" into a number, whatever the function's schema says.
        call_options = fields.get(TOOL_CALLS, {}).get("content_args", {})
        infers_types = call_options.get("value_parser") == _JSON_OR_TEXT and "value_parser_by" not in call_options
        if infers_types:
            fields[TOOL_CALLS]["content_args"] = {**call_options, "value_parser": {"name": "text"}}

        control = get_control_tokens(tokenizer)
        source = f"{tokenizer.chat_template} {ending} {unescape_patterns(template)}"
        delimiters = {}
        for token_id, token in tokenizer.added_tokens_decoder.items():
            is_control = token_id in control.hidden_ids or token.content in control.texts
            if is_control and token.content in source:
                delimiters[token_id] = token.content
        return cls(template, delimiters, control.hidden_ids, opening, ending, infers_types)

    def opens_turn(self, tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int]) -> bool:
        """Whether an assistant's turn starts near the end of the prompt, as it does not in a plain-text prompt."""
        # The parser skips a prefix through the template's start anchor, and reads all of one that has no anchor.
        template = {**self.template, "fields": {CONTENT: {}}}
        parser = transformers_internals.ResponseParser(template, prefix=_MARK + _decode_end(tokenizer, prompt_ids))
        return not any(event.get("text", "").startswith(_MARK) for event in parser.initial_events)


class ResponseStream:
    """Turns the tokens of one response into its reasoning and its answer, however they are chunked."""

    def __init__(
        self,
        form: ResponseFormat,
        tokenizer: PreTrainedTokenizerBase,
        prompt_ids: Sequence[int],
        *,
        stops: Sequence[str] = (),
        tools: Sequence[dict[str, Any]] | None = None,
        keep: Collection[str] = (),
    ):
        """`stops` end the answer; headers and reasoning never match them. `tools` give the types of the calls'
        arguments. `keep`: control tokens that stay in the answer, for a tool call parser."""
        self._form = form
        self._tools = tools or ()
        self._detokenizer = Detokenizer(partial(_decode, tokenizer))
        self._stops = StopStrings(stops)
        self._spelled = _SpelledTokens(form.delimiters.values())
        self._hidden = [text for id, text in form.delimiters.items() if id in form.hidden_ids and text not in keep]

        prefix = _decode_end(tokenizer, prompt_ids)
        self._make_parser = partial(transformers_internals.ResponseParser, form.template, tools=tools)
        self._parser = self._make_parser(prefix=prefix)
        self._unread = ""
        """The text that has been returned neither as text nor as a call."""
        self._space = ""
        """White space that the parser gets with the next piece."""
        self._call: str | None = None
        """The body so far of the call that is open."""
        self._has_field = False

        fields = form.template["fields"]
        self._texts = {name: _TextField(fields[name]) for name in (CONTENT, *REASONING_FIELDS) if name in fields}
        # Training writes reasoning between markers if the chat template has no place for it.
        has_reasoning = any(name in fields for name in REASONING_FIELDS)
        self._inline = ReasoningStream(None if has_reasoning else find_open_block(prefix))

    def push_all(self, token_ids: Sequence[int], finish_reason: str | None) -> tuple[str, str, str | None]:
        """The new reasoning, the new answer text, and the finish reason if the response ends: `finish_reason`, or
        `stop` for a stop string. Must not be called again after it returns a reason."""
        reasoning = ""
        answer = ""
        for name, text in self._parse(token_ids, finish_reason):
            if name in REASONING_FIELDS:
                reasoning += text
            else:
                answer += text

        inline_reasoning, answer = self._inline.push(answer, last=finish_reason is not None)
        reasoning += inline_reasoning
        answer = self._stops.push(answer)
        if self._stops.stopped:
            return reasoning, answer, "stop"
        if finish_reason is not None:
            answer += self._stops.finish()
        return reasoning, answer, finish_reason

    def _parse(self, token_ids: Sequence[int], finish_reason: str | None) -> Iterator[tuple[str, str]]:
        """Yields the names of fields with their new text. The parser gets one token at a time, because an error
        loses all that it has found in the same piece."""
        for token_id in token_ids:
            if token_id in self._form.delimiters:
                self._spelled.reset()
                yield from self._feed(self._detokenizer.push(token_id))
            elif token_id not in self._form.hidden_ids:
                yield from self._feed(self._spelled.break_up(self._detokenizer.push(token_id)))
        if finish_reason is None:
            return

        yield from self._feed(self._detokenizer.finish())
        unread = self._unread
        if finish_reason == "stop":
            yield from self._feed(self._form.ending)
        elif self._call is not None:  # the template might take it for a call with fewer arguments
            yield CONTENT, self._clean(self._unread)
            return
        yield from self._feed("", last=True)

        # An untuned model may ignore the format. Until its response ends, that text could still be a header.
        if not self._has_field and not self._form.needs_field:
            yield CONTENT, self._clean(unread).strip()

    def _feed(self, piece: str, *, last: bool = False) -> Iterator[tuple[str, str]]:
        self._unread += piece

        # The parser gives up a partly matched delimiter if the text ends in a space where the pattern has `\b`.
        text = self._space + piece
        ready = text if last else text.rstrip()
        self._space = text[len(ready) :]
        try:
            events = self._parser.feed(ready)
            if last:
                events += self._parser.finalize()[1]
            for event in events:
                self._has_field = True
                if event["field"] == TOOL_CALLS:
                    yield CONTENT, self._read_call(event)
                else:
                    yield event["field"], self._read_text(event)
        except PARSE_ERRORS:  # a malformed call stays text
            self._has_field = True
            yield CONTENT, self._clean(self._unread)
            self._unread = ""
            self._space = ""
            self._call = None
            self._parser = self._make_parser(prefix="")

    def _read_text(self, event: Event) -> str:
        field = self._texts.get(event["field"])
        if event["type"] == "region_chunk":
            self._unread = self._unread.partition(event["text"])[2]
            return field.push(self._clean(event["text"])) if field else ""
        if event["type"] == "region_close" and field:
            field.close()
        return ""

    def _read_call(self, event: Event) -> str:
        """The calls that `event` completes, in the Hermes format."""
        body = self._call or ""
        if event["type"] != "region_close":
            self._call = body + event.get("text", "")
            return ""

        calls = event["value"] if isinstance(event["value"], list) else [event["value"]]
        text = "".join(map(self._write_call, calls))
        self._call = None
        if body:
            self._unread = self._unread.partition(body)[2]
        return text.replace(_MARK, "")

    def _write_call(self, call: Any) -> str:
        """Raises one of `PARSE_ERRORS` for anything but a call."""
        name = call["function"]["name"]
        arguments = call["function"]["arguments"]
        if isinstance(arguments, str):
            arguments = json.loads(arguments)
        if not isinstance(name, str) or not isinstance(arguments, dict):
            raise TypeError("a call needs a name and an object of arguments")
        if self._form.infers_types:
            texts = _find_string_parameters(self._tools, name)
            arguments = {key: value if key in texts else _infer_type(value) for key, value in arguments.items()}

        text = json.dumps({"name": name, "arguments": arguments}, ensure_ascii=False, allow_nan=False)
        text = text.replace("</t", "<\\/t")  # or an argument could close the tag, or a block of reasoning
        return f"<tool_call>{text}</tool_call>"

    def _clean(self, text: str) -> str:
        """`text` without control tokens, and with those that the model spelled out."""
        for token in self._hidden:
            text = text.replace(token, "")
        return text.replace(_MARK, "")


class _TextField:
    """Strips a text field while it streams, and separates its occurrences."""

    def __init__(self, field: Mapping[str, Any]):
        self._strips = field.get("content_args", {}).get("strip", True)
        separator = field.get("join")
        if separator is None:
            separator = "\n\n" if self._strips else ""
        self._separator: str = separator
        self._is_at_start = True
        self._held = ""
        """White space, or a separator, that is sent only if more text follows."""

    def push(self, text: str) -> str:
        if self._strips and self._is_at_start:
            text = text.lstrip()
        sent = text.rstrip() if self._strips else text
        if not sent:
            self._held += text
            return ""

        held = self._held
        self._held = text[len(sent) :]
        self._is_at_start = False
        return held + sent

    def close(self) -> None:
        if not self._is_at_start:
            self._held = self._separator
            self._is_at_start = True


class _SpelledTokens:
    """Finds control tokens in the text of ordinary tokens, as in an answer about the model's own chat format."""

    def __init__(self, tokens: Collection[str]):
        self._pattern = re.compile("|".join(map(re.escape, tokens)) or "(?!)")
        self._max_chars = max(map(len, tokens), default=1)
        self._before = ""

    def reset(self) -> None:
        self._before = ""

    def break_up(self, piece: str) -> str:
        """`piece` with `_MARK` before the last character of each control token that it completes."""
        text = self._pattern.sub(lambda match: match[0][:-1] + _MARK + match[0][-1], self._before + piece)
        marked = text[len(self._before) :]
        self._before = text[-self._max_chars :].rpartition(_MARK)[2]
        return marked


def unescape_patterns(description: object) -> str:
    """The text of a template or of one of its fields, in which the tokens of regular expressions can be found."""
    return str(description).replace("\\", "")


def _find_string_parameters(tools: Sequence[dict[str, Any]], name: str) -> set[str]:
    """The parameters of the function `name` whose schema allows a string."""
    functions = {tool["function"]["name"]: tool["function"] for tool in tools}
    properties = functions.get(name, {}).get("parameters", {}).get("properties", {})
    return {key for key, schema in properties.items() if _allows_string(schema)}


def _allows_string(schema: object) -> bool:
    if not isinstance(schema, dict):
        return False
    choices = [*schema.get("anyOf", ()), *schema.get("oneOf", ())]
    return "string" in schema.get("type", ()) or any(map(_allows_string, choices))


def _infer_type(value: object) -> object:
    if isinstance(value, str):
        with suppress(ValueError):
            return json.loads(value)
    return value


def _decode(tokenizer: PreTrainedTokenizerBase, ids: Sequence[int]) -> str:
    return str(tokenizer.decode(list(ids), skip_special_tokens=False, clean_up_tokenization_spaces=False))


def _decode_end(tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int]) -> str:
    return _decode(tokenizer, prompt_ids[-_PROMPT_TOKENS:])
