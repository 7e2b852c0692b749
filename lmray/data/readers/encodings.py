"""Reads a text file, compressed or not. A byte order mark or the job names its encoding, else it is UTF-8.

The functions import their libraries, since an export and a report import this module on a cluster that lacks them.
"""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from lmray.data.limits import MAX_ROW_BYTES
from lmray.errors import DataError

BLANK = " \t\r\n"
COMPRESSION_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")
"""Suffixes of compressed files; they follow the suffix of the format."""
ENCODING_HINT = (
    "save it as UTF-8, or set its encoding next to `source`, such as `encoding: cp1252` for Windows in Western Europe, "
    "`encoding: cp932` in Japan or `encoding: gb18030` in China"
)
_UNDECODED_BYTE = re.compile("[\udc80-\udcff]")


def get_file_type(path: str | Path) -> str:
    """The lowercase format suffix of `path`: `.jsonl` for `x.JSONL.gz`."""
    path = Path(path)
    return Path(path.stem if path.suffix.lower() in COMPRESSION_SUFFIXES else path).suffix.lower()


def iter_text(path: Path, name: str, encoding: str | None = None, *, by_line: bool = True) -> Iterator[str]:
    """Yields the text of `path` in pieces: lines with their line breaks if `by_line`, unless one is too long for a row.

    Every piece that is used must pass `check_decoded`. That check is left to the caller, so that an invalid byte costs
    only its own row. Raises DataError, for the file `name`, and OSError.
    """
    try:
        codec = choose_codec(path, encoding)
        with _decompress(path) as file:
            text = io.TextIOWrapper(file, codec, errors="surrogateescape", newline="")
            read = text.readline if by_line else text.read
            piece = read(MAX_ROW_BYTES + 1).removeprefix("\ufeff")
            if "\0" in piece[:4]:  # UTF-16 and UTF-32 of Latin letters are valid UTF-8
                hint = "save it as UTF-8, or set its encoding next to `source`, such as `encoding: utf-16-le`"
                raise DataError(f"{name}:1", "is not UTF-8: it begins with zero bytes", hint=hint)
            while piece:
                yield piece
                piece = read(MAX_ROW_BYTES + 1)
    except (DataError, OSError):
        raise
    except UnicodeError as error:
        raise DataError(name, f"does not match its declared encoding: {error}", hint=ENCODING_HINT) from None
    except Exception as error:  # every decompressor has its own exception types
        raise DataError(name, f"cannot be decompressed: {error}", hint="copy or compress it again") from None


def check_decoded(text: str, name: str, line: int = 1) -> str:
    """Returns `text`, which begins on `line` of the file `name`. Raises DataError if a byte of it was not decoded."""
    invalid = None if text.isascii() else _UNDECODED_BYTE.search(text)
    if invalid is None:
        return text
    before = text[: invalid.start()]
    line += before.count("\n")
    offset = len(before.rpartition("\n")[2].encode())
    found = f"is not UTF-8 at byte {offset} of the line"
    raise DataError(f"{name}:{line}", found, hint=ENCODING_HINT)


@contextmanager
def _decompress(path: Path) -> Iterator[BinaryIO]:
    from xopen import xopen

    # Given no name, xopen goes by the content. Browsers decompress `x.csv.gz`, and keep its name.
    with (
        open(path, "rb") as named,
        open(named.fileno(), "rb", closefd=False) as nameless,
        xopen(nameless, "rb", threads=0) as file,
    ):
        yield file


def choose_codec(path: Path, encoding: str | None) -> str:
    """The name of the codec in which `path` is read, if its job gives `encoding`."""
    import webencodings

    # One `encoding` serves all files of a job, and most encodings would turn UTF-8 into other letters without an error.
    if encoding is None or _has_utf8_letters(path):
        encoding = "utf-8"
    codec = codecs.lookup(encoding)
    if codec.name.startswith("utf-32"):  # its mark begins like that of UTF-16
        return codec.name

    decoder = webencodings.IncrementalDecoder(webencodings.Encoding(codec.name, codec))
    with _decompress(path) as file:
        decoder.decode(file.read(len(codecs.BOM_UTF8)), final=True)
    assert decoder.encoding is not None
    return decoder.encoding.codec_info.name


def _has_utf8_letters(path: Path) -> bool:
    """Whether the file is valid UTF-8, and more than ASCII."""
    has_letters = False
    with _decompress(path) as file:
        try:
            for text in codecs.iterdecode(iter(lambda: file.read(2**16), b""), "utf-8"):
                has_letters |= not text.isascii()
        except UnicodeDecodeError:
            return False
    return has_letters
