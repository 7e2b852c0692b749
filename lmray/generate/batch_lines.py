"""The lines of OpenAI's batch files: `custom_id`, `method`, `url` and `body` in; `response` or `error` out."""

from __future__ import annotations

import json
import uuid
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import count, islice, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from lmray.config.endpoint import HttpLimits
from lmray.errors import DataError
from lmray.inference.protocol.failures import HttpError
from lmray.inference.protocol.json_text import MAX_DEPTH, parse_strict_json
from lmray.inference.protocol.openai import MAX_NAME
from lmray.serve.http.body import check_text_length

FIELDS = ("custom_id", "method", "url", "body")
# Only the start of a file is read to tell its model.
HEAD_LINES = 1000
HEAD_BYTES = 4 * 2**20
MAX_QUOTED = 200


class RawLine(NamedTuple):
    number: int
    """Counted from 1."""
    offset: int
    content: bytes | None
    """The line's bytes; None if it is longer than any request may be."""


class LineError(NamedTuple):
    code: str
    message: str


@dataclass(frozen=True)
class RequestLine:
    """A line of an input file. It has a `body` or an `error`; its `custom_id` is kept whenever it can be read."""

    number: int
    offset: int
    size: int
    custom_id: str | None = None
    body: Mapping[str, Any] | None = None
    error: LineError | None = None

    def refuse(self, code: str, message: str) -> RequestLine:
        return replace(self, body=None, error=LineError(code, message))


def split_lines(path: Path, limits: HttpLimits) -> Iterator[RawLine]:
    """All lines, blank ones too, in bounded memory."""
    max_bytes = limits.max_body_bytes + limits.max_image_bytes * 7 // 5
    with open(path, "rb") as file:
        for number in count(1):
            offset = file.tell()
            content = file.readline(max_bytes + 1)
            if not content:
                return
            is_too_long = len(content) > max_bytes
            while is_too_long and content and not content.endswith(b"\n"):
                content = file.readline(max_bytes)
            yield RawLine(number, offset, None if is_too_long else content)


def is_blank(raw: RawLine) -> bool:
    return raw.content is not None and not raw.content.strip()


def parse_line(raw: RawLine, endpoint: str, limits: HttpLimits) -> RequestLine:
    """Checks all of a line but its `body`'s fields, which is left to the route."""
    line = RequestLine(raw.number, raw.offset, len(raw.content or b""))
    if raw.content is None:
        return line.refuse("request_too_large", "the line is longer than the endpoint's limit for a request")
    try:
        check_text_length(raw.content, limits)
        fields = parse_strict_json(raw.content.decode("utf-8-sig"), max_depth=MAX_DEPTH)
    except HttpError as error:
        return line.refuse("request_too_large", error.body["error"]["message"])
    except ValueError as error:
        return line.refuse("invalid_json_line", f"the line is not JSON in UTF-8: {str(error)[:MAX_QUOTED]}")
    if not isinstance(fields, dict):
        return line.refuse("invalid_json_line", f"the line is not a JSON object with {', '.join(FIELDS)}")
    if not isinstance(custom_id := fields.get("custom_id"), str) or not 1 <= len(custom_id) <= MAX_NAME:
        return line.refuse("invalid_custom_id", f"`custom_id` must be a string of 1 to {MAX_NAME} characters")
    line = replace(line, custom_id=custom_id)
    problem = _check_request(fields, endpoint)
    return line.refuse(*problem) if problem else replace(line, body=fields["body"])


def _check_request(fields: Mapping[str, Any], endpoint: str) -> LineError | None:
    body = fields.get("body")
    if unknown := [name for name in fields if name not in FIELDS]:
        return LineError("unknown_parameter", f"unknown field {_quote(unknown[0])}; allowed: {', '.join(FIELDS)}")
    if fields.get("method") != "POST":
        return LineError("invalid_method", f'`method` is {_quote(fields.get("method"))}; allowed: "POST"')
    if fields.get("url") != endpoint:
        return LineError("mismatched_url", f"`url` is {_quote(fields.get('url'))}, but the batch's is {endpoint}")
    if not isinstance(body, dict) or not isinstance(body.get("model"), str) or len(body["model"]) > MAX_NAME:
        return LineError("invalid_body", "`body` must be an object with the name of a `model`")
    if body.get("stream") not in (None, False):
        return LineError("invalid_body", "a batch cannot be streamed; remove `body.stream`")
    return None


def find_model_name(path: Path, endpoint: str, limits: HttpLimits, *, where: str) -> str:
    """The batch's model: the most frequent one at the start of the file, so that a mistyped name costs only its line.
    Raises DataError if no request there is valid."""
    head = takewhile(lambda raw: raw.offset < HEAD_BYTES, islice(split_lines(path, limits), HEAD_LINES))
    models = Counter[str]()
    first_problem = ""
    for line in (parse_line(raw, endpoint, limits) for raw in head if not is_blank(raw)):
        if line.body is not None:
            models[line.body["model"]] += 1
        elif line.error is not None:
            first_problem = first_problem or f"; line {line.number}: {line.error.message}"
    if not models:
        example = {"custom_id": "1", "method": "POST", "url": endpoint, "body": {"model": "..."}}
        raise DataError(where, f"starts with no valid request{first_problem}", allowed=f"lines like {_quote(example)}")
    return models.most_common(1)[0][0]


def read_lines(path: Path, endpoint: str, limits: HttpLimits, *, model: str) -> Iterator[RequestLine]:
    """The lines that are not blank. Of several valid ones with one `custom_id`, the first counts."""
    first_numbers: dict[str | None, int] = {}
    for line in (parse_line(raw, endpoint, limits) for raw in split_lines(path, limits) if not is_blank(raw)):
        if line.body is None:
            yield line
        elif line.body["model"] != model:
            message = f"`body.model` is {_quote(line.body['model'])}, but a batch has one model, here {_quote(model)}"
            yield line.refuse("mismatched_model", message)
        elif (first := first_numbers.setdefault(line.custom_id, line.number)) != line.number:
            yield line.refuse("duplicate_custom_id", f"line {first} has the same `custom_id`")
        else:
            yield line


def make_output_line(line: RequestLine, response: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """The line of an output or error file for `line`, with its `response` or its error."""
    head = {"id": f"batch_req_{uuid.uuid4().hex}", "custom_id": line.custom_id, "line": line.number}
    return {**head, "response": response, "error": line.error and line.error._asdict()}


def _quote(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)[:MAX_QUOTED]
