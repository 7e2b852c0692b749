"""Opens compressed or differently encoded files as UTF-8.

The encoding is never guessed: it comes from a byte order mark or UTF-16's zero bytes, or the job names it.
"""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import json
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import pyarrow as pa

from lmray.data.limits import read_lines
from lmray.errors import DataError

BLANK = b" \t\r\n"
COMPRESSION_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")
"""Suffixes of compressed files; they follow the suffix of the format."""
DECOMPRESSION_ERRORS = (EOFError, lzma.LZMAError, zlib.error)
"""Errors other than OSError from decompressing a truncated or corrupt file."""
_WESTERN = ("cp1252", "cp1250", "cp1251", "gb18030")
_EASTERN = ("gb18030", "cp932", "cp949", "big5", "cp1251")
_OLD_MAC = re.compile(rb"[^\r\n]*\r[^\n]")
"""Matches if the first line ends in a bare carriage return, as in spreadsheets' "Macintosh" CSV."""
_WORD = re.compile(rb"[\s\"',;:]")
_MAX_SHOWN_CHARS = 16
"""Maximum characters of a word shown in a hint."""
_CHUNK = 1 << 16
_DECOMPRESSORS: dict[bytes, Callable[[Any], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": lambda file: pa.CompressedInputStream(pa.PythonFile(file, "r"), "zstd"),
}


def get_file_type(path: str | Path) -> str:
    """The lowercase format suffix of `path`: `.jsonl` for `x.JSONL.gz`."""
    path = Path(path)
    return Path(path.stem if path.suffix.lower() in COMPRESSION_SUFFIXES else path).suffix.lower()


def open_utf8(path: Path, encoding: str | None = None) -> BinaryIO:
    """Opens `path` decompressed, as UTF-8 with line feeds and without a byte order mark.

    `encoding` applies if the file declares none and is not valid UTF-8.
    """
    detected = detect_encoding(path)
    if detected == "utf-8" and encoding and not _is_utf8(path):
        detected = encoding
    file = _open_decompressed(path)
    head = file.peek(_CHUNK)
    if _OLD_MAC.match(head) or not detected.startswith("utf-8"):
        return io.BufferedReader(_Transcoder(file, detected))
    if detected == "utf-8-sig":
        file.read(len(codecs.BOM_UTF8))
    return file


def detect_encoding(path: Path) -> str:
    """The encoding that the file's first bytes declare; `utf-8` by default."""
    with _open_decompressed(path) as file:
        return json.detect_encoding(file.peek(4)[:4])


def _open_decompressed(path: Path) -> io.BufferedReader:
    """Detects compression by magic bytes, because browsers decompress `x.csv.gz` and keep the name."""
    file = open(path, "rb")  # noqa: SIM115
    head = file.peek(6)
    decompress = next((decompress for magic, decompress in _DECOMPRESSORS.items() if head.startswith(magic)), None)
    return io.BufferedReader(decompress(file)) if decompress else file


class _Transcoder(io.RawIOBase):
    """Transcodes `file` from `encoding` to UTF-8 with line feeds. Raises UnicodeError for invalid input."""

    def __init__(self, file: BinaryIO, encoding: str):
        decoder = codecs.getincrementaldecoder(encoding)()
        self._file = file
        self._decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
        self._buffer = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray | memoryview) -> int:
        at_end = False
        while not self._buffer and not at_end:
            chunk = self._file.read(_CHUNK)
            at_end = not chunk
            self._buffer = self._decoder.decode(chunk, final=at_end).encode("utf-8", "surrogatepass")
        data = self._buffer[: len(buffer)]
        self._buffer = self._buffer[len(buffer) :]
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        self._file.close()
        super().close()


def _is_utf8(path: Path) -> bool:
    decoder = codecs.getincrementaldecoder("utf-8")()
    with _open_decompressed(path) as file:
        try:
            while chunk := file.read(_CHUNK):
                decoder.decode(chunk)
            decoder.decode(b"", final=True)
        except UnicodeDecodeError:
            return False
    return True


def iter_lines(file: BinaryIO, name: str) -> Iterator[str]:
    return (decode_line(line, f"{name}:{number}") for number, line in read_lines(file, name))


def decode_line(line: bytes, where: str) -> str:
    """Decodes `line`. Raises DataError with a hint that shows it in likely encodings."""
    try:
        return line.decode("utf-8")
    except UnicodeDecodeError as error:
        found = f"is not UTF-8 at byte {error.start} of the line"
        raise DataError(where, found, hint=_suggest_encodings(line, error.start)) from None


def decode_file(content: bytes, name: str) -> str:
    """Decodes a whole file. Raises DataError like `decode_line`."""
    try:
        return content.decode("utf-8")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        found = f"is not UTF-8 at byte {error.start}"
        hint = _suggest_encodings(content, error.start)
        raise DataError(f"{name}:{line}", found, hint=hint) from None


def _suggest_encodings(content: bytes, offset: int) -> str:
    """A hint that shows the word at `offset` in each plausible encoding, so that the user can pick one."""
    before = content[max(0, offset - _CHUNK) : offset]
    after = content[offset : offset + _CHUNK]
    word = _WORD.split(before)[-1] + _WORD.split(after)[0]
    is_eastern = 2 * sum(byte > 127 for byte in word) > len(word)
    readings: dict[str, str] = {}
    candidates = _EASTERN if is_eastern else _WESTERN
    for codec in candidates:
        with suppress(UnicodeDecodeError):
            text = word.decode(codec)
            if text.isprintable():
                readings.setdefault(text[:_MAX_SHOWN_CHARS], codec)
    shown = [f"`encoding: {codec}` for `{text}`" for text, codec in readings.items()]
    advice = "save it as UTF-8"
    return f"{advice}, or set its encoding next to `source`: {', '.join(shown)}" if shown else advice
