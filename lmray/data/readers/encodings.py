"""Files as UTF-8 lines, however they were packed and encoded: what a file says of itself is followed, and nothing is
guessed. A byte order mark says it, or the zeros between the letters of UTF-16; a code page has to be named.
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
PACKINGS = (".gz", ".bz2", ".xz", ".zst")
"""What a packed file's name ends with, after what it would end with unpacked."""
BROKEN = (EOFError, lzma.LZMAError, zlib.error)
"""What unpacking raises besides OSError where a file is cut off or damaged."""
_WESTERN = ("cp1252", "cp1250", "cp1251", "gb18030")
_EASTERN = ("gb18030", "cp932", "cp949", "big5", "cp1251")
_OLD_MAC = re.compile(rb"[^\r\n]*\r[^\n]")
"""The first line ends with a carriage return alone, as spreadsheets still write it for old Macs."""
_WORD = re.compile(rb"[\s\"',;:]")
_SHOWN = 16
"""Characters of a word that are shown."""
_CHUNK = 1 << 16
_UNPACK: dict[bytes, Callable[[Any], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": lambda file: pa.CompressedInputStream(pa.PythonFile(file, "r"), "zstd"),
}


def kind_of(path: str | Path) -> str:
    """What kind of file `path` is by its name: the suffix in small letters, `.jsonl` for `x.JSONL.gz`."""
    path = Path(path)
    return Path(path.stem if path.suffix.lower() in PACKINGS else path).suffix.lower()


def open_utf8(path: Path, encoding: str | None = None) -> BinaryIO:
    """`path` unpacked, as UTF-8 without a byte order mark, each line with a line feed at its end.

    `encoding` is that of a file that does not say its own and is not UTF-8 throughout."""
    found = own_encoding(path)
    if found == "utf-8" and encoding and not _is_utf8(path):
        found = encoding
    file = _unpacked(path)
    head = file.peek(_CHUNK)
    if _OLD_MAC.match(head) or not found.startswith("utf-8"):
        return io.BufferedReader(_Recoded(file, found))
    if found == "utf-8-sig":
        file.read(len(codecs.BOM_UTF8))
    return file


def own_encoding(path: Path) -> str:
    """What the file says of itself by its first bytes; `utf-8` where it says nothing."""
    with _unpacked(path) as file:
        return json.detect_encoding(file.peek(4)[:4])


def _unpacked(path: Path) -> io.BufferedReader:
    """What is packed is told by its first bytes: a browser unpacks `x.csv.gz` and keeps the name."""
    file = open(path, "rb")  # noqa: SIM115
    head = file.peek(6)
    unpack = next((unpack for begin, unpack in _UNPACK.items() if head.startswith(begin)), None)
    return io.BufferedReader(unpack(file)) if unpack else file


class _Recoded(io.RawIOBase):
    """What `file` holds in `encoding`, as UTF-8 with line feeds. Raises UnicodeError where it is something else."""

    def __init__(self, file: BinaryIO, encoding: str):
        decoder = codecs.getincrementaldecoder(encoding)()
        self._file, self._decoder, self._ready = file, io.IncrementalNewlineDecoder(decoder, translate=True), b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        at_end = False
        while not self._ready and not at_end:
            chunk = self._file.read(_CHUNK)
            at_end = not chunk
            self._ready = self._decoder.decode(chunk, final=at_end).encode("utf-8", "surrogatepass")
        given, self._ready = self._ready[: len(buffer)], self._ready[len(buffer) :]
        buffer[: len(given)] = given
        return len(given)

    def close(self) -> None:
        self._file.close()
        super().close()


def _is_utf8(path: Path) -> bool:
    decoder = codecs.getincrementaldecoder("utf-8")()
    with _unpacked(path) as file:
        try:
            while chunk := file.read(_CHUNK):
                decoder.decode(chunk)
            decoder.decode(b"", final=True)
        except UnicodeDecodeError:
            return False
    return True


def lines(file: BinaryIO, name: str) -> Iterator[str]:
    """Every line of `file`, which stands in messages as `name`."""
    return (utf8(line, f"{name}:{number}") for number, line in read_lines(file, name))


def utf8(line: bytes, where: str) -> str:
    """`line` as text. Raises DataError that shows what it would be in code pages."""
    try:
        return line.decode("utf-8")
    except UnicodeDecodeError as error:
        found = f"is not UTF-8 at byte {error.start} of the line"
        raise DataError(where, found, hint=_code_pages(line, error.start)) from None


def decoded(content: bytes, name: str) -> str:
    """`content`, a whole file, as text. Raises DataError as `utf8` does."""
    try:
        return content.decode("utf-8")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        found, hint = f"is not UTF-8 at byte {error.start}", _code_pages(content, error.start)
        raise DataError(f"{name}:{line}", found, hint=hint) from None


def _code_pages(content: bytes, place: int) -> str:
    """How the word around `place` reads in the code pages that it may be in; which is right, people see."""
    before, after = content[max(0, place - _CHUNK) : place], content[place : place + _CHUNK]
    word = _WORD.split(before)[-1] + _WORD.split(after)[0]
    is_eastern = 2 * sum(byte > 127 for byte in word) > len(word)
    readings: dict[str, str] = {}
    for page in _EASTERN if is_eastern else _WESTERN:
        with suppress(UnicodeDecodeError):
            text = word.decode(page)
            if text.isprintable():
                readings.setdefault(text[:_SHOWN], page)
    shown = [f"`encoding: {page}` for `{text}`" for text, page in readings.items()]
    say = "save it as UTF-8"
    return f"{say}, or name its code page beside `source`: {', '.join(shown)}" if shown else say
