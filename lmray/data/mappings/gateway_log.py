"""A gateway's log: in each row, a request to OpenAI's chat completions and its response, as objects or as JSON text.

| written by | the request | the response |
|---|---|---|
| NVIDIA's data flywheel | `request` | `response` |
| LiteLLM, spend logs | `proxy_server_request` | `response` |
| LiteLLM, standard logging payload | `messages`, and the tools in `model_parameters` | `response` |
| OpenAI's batch input, joined with its output | `body` | `response.body` |

A log also records what went wrong. Such a row is no bad row: it is left out, and counted by its reason.
"""

from __future__ import annotations

import json
import re
from ast import literal_eval
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeGuard

from lmray.data.bad_rows import UnusableRowError
from lmray.data.base import ChatMapping, DataRow, Example, Prompt
from lmray.data.chat.contents import read_content
from lmray.data.chat.conversations import is_same_turn
from lmray.data.chat.tool_calls import read_calls
from lmray.data.chat.turn_weights import Turn, strip_weights
from lmray.data.chat.turns import get_tools, prepend_system, read_column, read_turns, strip_completion
from lmray.data.reasoning import split_reasoning
from lmray.data.values import describe_type, parse_list
from lmray.errors import DataError

# Why a row is left out. These are keys in `plan.json`.
FAILED = "failed"
CUT_OFF = "cut off"
FILTERED = "stopped by a content filter"
REFUSED = "refused"
EMPTY = "with an empty response"
REDACTED = "redacted or shortened in the log"
NOT_CHAT = "not a chat completion"
MALFORMED_CALL = "with a malformed tool call"
PREFILLED = "with a prefilled response"

_OTHER_REQUEST_COLUMNS = ("proxy_server_request", "body")
_OTHER_INPUTS = ("input", "prompt", "query")
"""What the requests of other endpoints have in place of `messages`."""
_OTHER_OBJECTS = ("list", "response", "text_completion")
"""The `object` of those endpoints' responses."""
_CHAT_CALL_TYPE = re.compile(r"a?completion|.*chat.*")
_FAILED_STATUS = re.compile(r"failure|failed|error|[45]\d\d(\.0)?")
_BLANK_TEXTS = ("", "null", "none", "nan", "false", "{}", "[]")
_COMPLETE = ("stop", "tool_calls", "function_call", "eos", "eos_token", "end_turn", "stop_sequence", "tool_use")
"""The finish reasons of a response that the model ended itself. Any other, also null, means that it is incomplete."""
_REDACTION = re.compile(
    r"redacted-by-litellm|REDACTED_BY_LITELM|\.\.\.truncated by litellm|\[base64_data truncated: "
    r"|\.\.\. \((?:litellm_)?truncated (?:skipped )?\d+ chars"
    r'|(?<!\\)"(?:\[|<|\*+)(?i:redacted)(?:\]|>|\*+)"'
)
"""In JSON text: LiteLLM's marks anywhere, or a string that is only a placeholder such as `[REDACTED]`."""
Tools = tuple[dict[str, Any], ...] | None


class GatewayLog(ChatMapping):
    """Requests and responses in OpenAI's format, as LiteLLM and NVIDIA's data flywheel log them. Failed and incomplete
    responses are left out, and so is a row whose conversation another row continues."""

    request: str = "request"
    """Column with the request. If a row has no `request`: LiteLLM's `proxy_server_request`, a batch file's `body`, or
    `messages` with `model_parameters`."""
    response: str = "response"
    """Column with the chat completion, or with `{status_code, body}`."""

    def fits(self, row: DataRow) -> bool:
        """Whether `row` is certainly from a log. Other data has columns named `request` and `response` too."""
        cells = row.value
        if self.response not in cells:
            return "messages" not in cells and _is_request(cells.get(self.request))
        if any(_is_request(cells.get(column)) for column in (self.request, *_OTHER_REQUEST_COLUMNS)):
            return True
        if "messages" not in cells and self.request not in cells:
            return False
        is_litellm = "call_type" in cells and not cells.keys().isdisjoint(("model_parameters", "proxy_server_request"))
        return is_litellm or _has_choices(_unwrap(_parse_or_keep(cells[self.response])))

    def has_request(self, row: DataRow) -> bool:
        """Whether `row`, among those of a log, has a column for the request."""
        return self._find_request_column(row) in row.value

    def to_example(self, row: DataRow) -> Example:
        """Raises UnusableRowError for a row that has no complete response."""
        request, where = self._find_request(row)
        if _is_blank(request) and not _has_failed(row.value):  # LiteLLM's spend logs keep no content by default
            raise UnusableRowError(where, REDACTED)
        response = self._read_response(row)
        turns, tools = _read_request(request, where)
        prompt = strip_completion(turns, where)

        where = row.locate(self.response)
        choice = _select_choice(response, where)
        if reason := _find_flaw(choice):
            raise UnusableRowError(where, reason, turns=_read_flawed(prompt, choice), tools=tools)
        message = _read_message(choice, where)
        if not message.get("tool_calls") and not split_reasoning(message["content"])[1].strip():
            raise UnusableRowError(where, EMPTY, turns=(*prompt, message), tools=tools)

        # An app may log its list of messages after it has appended the response. Any other assistant turn at the end
        # is a prefill, and servers differ in whether the response continues or repeats it.
        if turns != prompt and not is_same_turn(turns[-1], message):
            raise UnusableRowError(where, PREFILLED)
        return Example((*prompt, message), row.where, columns=row.value, tools=tools)

    def to_prompt(self, row: DataRow) -> Prompt:
        """The request, whatever became of it."""
        request, where = self._find_request(row)
        turns, tools = _read_request(request, where)
        return Prompt(strip_weights(strip_completion(turns, where)), row.where, tools=tools)

    def to_prompt_example(self, row: DataRow) -> Example:
        """A reward may compare with the logged response, so only a row that logs no outcome goes without one."""
        if self.response in row.value or _has_failed(row.value):
            return self.to_example(row)
        return super().to_prompt_example(row)

    def list_unread(self, row: DataRow) -> list[str]:
        """What a readable row has that shaped or belongs to its response, and that the model does not see."""
        request, _ = self._find_request(row)
        response = _unwrap(_parse_or_keep(row.value.get(self.response)))
        response_format = request.get("response_format")
        unread = []
        if _has_choices(response) and len(response["choices"]) > 1:
            unread.append("further `choices`")
        if isinstance(response_format, dict) and response_format.get("type") != "text":
            unread.append("`response_format`")
        if (request.get("tool_choice") or request.get("function_call") or "auto") != "auto":
            unread.append("`tool_choice`")
        return unread

    def _find_request(self, row: DataRow) -> tuple[dict[str, Any], str]:
        """The request's fields and its location. Raises UnusableRowError for a call of another endpoint."""
        cells = row.value
        column = self._find_request_column(row)
        where = row.locate(column)

        # LiteLLM logs the input of any endpoint as `messages`, also that of embeddings.
        call_type = cells.get("call_type")
        response = _unwrap(_parse_or_keep(cells.get(self.response)))
        is_other_call = not _is_blank(call_type) and not _CHAT_CALL_TYPE.fullmatch(str(call_type))
        if is_other_call or (isinstance(response, dict) and response.get("object") in _OTHER_OBJECTS):
            raise UnusableRowError(where, NOT_CHAT)

        request = _parse_cell(read_column(row, column), where)
        if column == "messages":
            return _join_parameters(row, request), where
        request = _unwrap(request) or {}
        if not isinstance(request, dict):
            raise DataError(where, f"holds {describe_type(request)}", allowed="a request with `messages`")
        return request, where

    def _find_request_column(self, row: DataRow) -> str:
        if self.request != "request":
            return self.request
        columns = [self.request, *_OTHER_REQUEST_COLUMNS]
        if self.response in row.value or _has_failed(row.value):  # or it is a plain conversation
            columns.append("messages")
        present = [column for column in columns if column in row.value] or [self.request]
        return next((column for column in present if not _is_blank(row.value.get(column))), present[0])

    def _read_response(self, row: DataRow) -> object:
        """The response's body. Raises UnusableRowError if the request failed."""
        where = row.locate(self.response)
        if _has_failed(row.value):
            raise UnusableRowError(where, FAILED)

        # A logger may omit the response of a failed request, but a column that the job names may be misspelled.
        cell = row.value.get(self.response) if self.response == "response" else read_column(row, self.response)
        response = _parse_cell(cell, where)
        body = _unwrap(response)
        if _is_blank(body) or _has_failed(response) or _has_failed(body):
            raise UnusableRowError(where, FAILED)
        return body


def _parse_cell(cell: object, where: str) -> object:
    """The value of a cell that may be JSON text; None if it is blank. Raises DataError for malformed JSON."""
    if not isinstance(cell, str):
        return cell
    if _is_blank(cell):
        return None
    if not isinstance(value := _parse_or_keep(cell), str):
        return value
    _check_not_redacted(cell, where)  # LiteLLM cuts the JSON text itself for some loggers
    return parse_list(cell, where)


def _parse_or_keep(cell: Any) -> Any:
    """The value of JSON text, or of the Python literal that pandas writes into a CSV file; else `cell`."""
    with suppress(DataError):
        return parse_list(cell, "")
    with suppress(DataError, ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return parse_list(json.dumps(literal_eval(cell.strip())), "")
    return cell


def _unwrap(value: object) -> object:
    """The `body` of an HTTP request or response that is logged with its status or URL; anything else unchanged."""
    if isinstance(value, dict) and value.get("body") is not None:
        return _parse_or_keep(value["body"])
    return value


def _is_blank(value: object) -> bool:
    """Also true for how tables write a missing value: as a word in CSV, or as a struct of nulls in Parquet."""
    if isinstance(value, str):
        return value.strip().casefold() in _BLANK_TEXTS
    if isinstance(value, dict):
        return all(map(_is_blank, value.values()))
    return not value


def _is_request(cell: object) -> bool:
    request = _unwrap(_parse_or_keep(cell))
    if not isinstance(request, dict):
        return False
    has_other_input = "model" in request and any(key in request for key in _OTHER_INPUTS)
    return isinstance(request.get("messages"), list) or has_other_input


def _has_choices(response: object) -> TypeGuard[dict[str, Any]]:
    return isinstance(response, dict) and isinstance(response.get("choices"), list)


def _has_failed(record: object) -> bool:
    """Whether a row, an HTTP response or its body reports an error."""
    if not isinstance(record, dict):
        return False
    if not _is_blank(record.get("error")) or not _is_blank(record.get("error_str")):
        return True
    statuses = (str(record.get(key)).casefold() for key in ("status", "status_code", "object"))
    return any(map(_FAILED_STATUS.fullmatch, statuses))


def _check_not_redacted(value: object, where: str) -> None:
    if _REDACTION.search(json.dumps(value, default=str)):
        raise UnusableRowError(where, REDACTED)


def _join_parameters(row: DataRow, messages: object) -> dict[str, Any]:
    """The request of a row that has its `messages` in a column of their own."""
    where = row.locate("model_parameters")
    parameters = _parse_cell(row.value.get("model_parameters"), where) or {}
    if not isinstance(parameters, dict):
        raise DataError(where, f"holds {describe_type(parameters)}", allowed="an object")
    columns = {name: row.value[name] for name in ("system", "tools", "functions") if not _is_blank(row.value.get(name))}
    return parameters | columns | {"messages": messages}


def _read_request(request: dict[str, Any], where: str) -> tuple[tuple[Turn, ...], Tools]:
    """The conversation and its tools. Raises UnusableRowError if the log does not have them whole."""
    if _is_blank(request.get("messages")):
        raise UnusableRowError(where, REDACTED if _is_blank(request) else NOT_CHAT)
    _check_not_redacted([request.get(key) for key in ("system", "messages", "tools", "functions")], where)

    tools = get_tools(DataRow(where, request), "tools")
    turns = _read_turns(request["messages"], where)
    return prepend_system(turns, read_content(request.get("system") or "", where)), tools


def _select_choice(response: object, where: str) -> dict[str, Any]:
    """The first complete choice, else the first. Raises UnusableRowError if `response` is no chat completion."""
    if _has_choices(response) and not response["choices"]:
        raise UnusableRowError(where, EMPTY)
    listed = response["choices"] if _has_choices(response) else []
    choices = [choice for choice in listed if isinstance(choice, dict) and isinstance(choice.get("message"), dict)]
    if not choices:
        _check_not_redacted(response, where)
        raise UnusableRowError(where, NOT_CHAT)
    return next((choice for choice in choices if _find_flaw(choice) is None), choices[0])


def _find_flaw(choice: dict[str, Any]) -> str | None:
    finish_reason = str(choice.get("finish_reason", "stop")).casefold()
    if choice["message"].get("refusal") or finish_reason == "refusal":
        return REFUSED
    if finish_reason == "content_filter":
        return FILTERED
    if finish_reason == "error" or _has_failed(choice):
        return FAILED
    return None if finish_reason in _COMPLETE else CUT_OFF


def _read_message(choice: dict[str, Any], where: str) -> Turn:
    message = choice["message"]
    _check_not_redacted(message, where)
    content = message.get("content") or message.get("refusal") or ""
    return _read_turns([message | {"role": "assistant", "content": content}], where)[-1]


def _read_flawed(prompt: tuple[Turn, ...], choice: dict[str, Any]) -> tuple[Turn, ...]:
    """The conversation through a response that is left out; empty if that cannot be read, as a cut-off call."""
    try:
        return (*prompt, _read_message(choice, ""))
    except DataError:
        return ()


def _read_turns(value: object, where: str) -> tuple[Turn, ...]:
    """Like `read_turns`, but a call that the logged model got wrong raises UnusableRowError."""
    try:
        return read_turns(value, where)
    except DataError:
        if isinstance(value, list) and any(map(_has_malformed_call, value)):
            raise UnusableRowError(where, MALFORMED_CALL) from None
        raise


def _has_malformed_call(turn: object) -> bool:
    if isinstance(turn, dict) and (calls := turn.get("tool_calls") or turn.get("function_call")):
        try:
            read_calls(calls, "")
        except DataError:
            return True
    return False


def describe_unread(counts: Mapping[str, int]) -> list[str]:
    """The plan's notes on the results of `list_unread`, from the number of rows with each."""
    return [f"{count} with unread {name}" for name, count in sorted(counts.items())]
