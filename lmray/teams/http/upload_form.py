"""Parses the multipart body of `POST /v1/files` as it arrives, and writes the file's part to disk."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, BinaryIO

from python_multipart.exceptions import FormParserError
from python_multipart.multipart import MultipartParser, parse_options_header

from lmray.inference.protocol.failures import RequestError
from lmray.teams.files import choose_suffix

PURPOSES = ("fine-tune", "batch")
ANCHOR = "expires_after[anchor]"
SECONDS = "expires_after[seconds]"
FIELDS = ("file", "purpose", ANCHOR, SECONDS)
MIN_EXPIRY_S = 3600
MAX_EXPIRY_S = 30 * 24 * 3600
MAX_FIELD_BYTES = 64
MAX_FILENAME_CHARS = 255


def parse_boundary(content_type: str) -> bytes:
    """Raises RequestError unless `content_type` is that of a form with files."""
    kind, options = parse_options_header(content_type)
    if kind != b"multipart/form-data" or not options.get(b"boundary"):
        hint = "curl -F purpose=fine-tune -F file=@train.jsonl"
        raise RequestError(None, f"the body is `{content_type}`", allowed="multipart/form-data", hint=hint)
    return options[b"boundary"]


class UploadParser:
    """One upload. Its methods block, and raise RequestError as soon as a part is wrong."""

    def __init__(self, boundary: bytes, file: BinaryIO, fields: tuple[str, ...] = FIELDS):
        """`fields`: those of the form, the first with the content. The first two are required."""
        self._known = fields
        self.filename = ""
        self.num_bytes = 0
        self._file = file
        self._fields = dict[str, bytes]()
        self._is_complete = False
        self._part = ""
        self._header = b""
        self._value = b""
        self._disposition = b""
        callbacks: Any = {
            "on_header_field": self._add_header_name,
            "on_header_value": self._add_header_value,
            "on_header_end": self._end_header,
            "on_headers_finished": self._begin_part,
            "on_part_data": self._add_data,
            "on_part_end": self._end_part,
            "on_end": lambda: setattr(self, "_is_complete", True),
        }
        self._parser: MultipartParser = _convert_errors(lambda: MultipartParser(boundary, callbacks))

    @property
    def purpose(self) -> str:
        return self._get_text("purpose")

    @property
    def expires_after_s(self) -> int | None:
        return int(self._get_text(SECONDS)) if SECONDS in self._fields else None

    def write(self, chunk: bytes) -> None:
        _convert_errors(lambda: self._parser.write(chunk))

    def finish(self) -> None:
        """Checks that the upload is whole, and flushes the file."""
        if not self._is_complete:
            raise RequestError(None, "the body ends before its last boundary", hint="upload the file again")
        has_expiry = ANCHOR in self._fields or SECONDS in self._fields
        required = self._known if has_expiry else self._known[:2]
        for name in required:
            if name not in self._fields:
                raise RequestError(name, "is missing")
        if not self.num_bytes:
            raise RequestError(self._known[0], "is empty")
        self._file.flush()

    def _add_header_name(self, data: bytes, start: int, end: int) -> None:
        self._header += data[start:end]

    def _add_header_value(self, data: bytes, start: int, end: int) -> None:
        self._value += data[start:end]

    def _end_header(self) -> None:
        if self._header.lower() == b"content-disposition":
            self._disposition = self._value
        self._header = b""
        self._value = b""

    def _begin_part(self) -> None:
        options = parse_options_header(self._disposition)[1]
        self._disposition = b""
        self._part = options.get(b"name", b"").decode(errors="replace")
        if self._part not in self._known or self._part in self._fields:
            found = "is given twice" if self._part in self._fields else "is not a field of this form"
            raise RequestError(self._part, found, allowed=", ".join(self._known))
        self._fields[self._part] = b""
        if self._part != "file":
            return
        if b"filename" not in options:
            raise RequestError("file", "is text, not a file", hint="send the content: curl -F file=@train.jsonl")
        name = re.split(r"[/\\]", options[b"filename"].decode(errors="replace"))[-1]
        self.filename = "".join(filter(str.isprintable, name))[-MAX_FILENAME_CHARS:] or "upload"
        choose_suffix(self.filename)

    def _add_data(self, data: bytes, start: int, end: int) -> None:
        if self._part == self._known[0]:
            self.num_bytes += self._file.write(memoryview(data)[start:end])
            return
        self._fields[self._part] += data[start:end]
        if len(self._fields[self._part]) > MAX_FIELD_BYTES:
            raise RequestError(self._part, f"is longer than {MAX_FIELD_BYTES} bytes")

    def _end_part(self) -> None:
        name = self._part
        text = self._get_text(self._part)
        if name == "purpose" and text not in PURPOSES:
            raise RequestError(name, f"is `{text}`", allowed=", ".join(PURPOSES))
        if name == ANCHOR and text != "created_at":
            raise RequestError(name, f"is `{text}`", allowed="created_at")
        if name == SECONDS and not (text.isascii() and text.isdecimal() and MIN_EXPIRY_S <= int(text) <= MAX_EXPIRY_S):
            raise RequestError(name, f"is `{text}`", allowed=f"{MIN_EXPIRY_S} to {MAX_EXPIRY_S}")

    def _get_text(self, name: str) -> str:
        return self._fields[name].decode(errors="replace")


def _convert_errors(parse: Callable[[], Any]) -> Any:
    try:
        return parse()
    except FormParserError as error:
        raise RequestError(None, f"the body is not valid multipart/form-data: {error}") from None
