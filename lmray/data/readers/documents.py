"""Reads Markdown, text, HTML, PDF and Word files as passages of text."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import import_module
from itertools import zip_longest
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from lmray.config.paths import JOB_FOLDER, glob_files
from lmray.data.readers.encodings import check_decoded, iter_text
from lmray.data.readers.files import TEXTS
from lmray.errors import ConfigError, DataError, LmrayError

if TYPE_CHECKING:
    from pypdf import PageObject

SEPARATORS = (r"(?<=\n\n)", r"(?<=[.!?]\s)|(?<=[。！？])", r"(?<=\n)", r"(?<=\s)", r"")
"""Where a text that is too long is split, best first: paragraphs, sentences, lines, words, characters."""
MIN_SCAN_COVERAGE = 0.5
"""A page is a scan if pictures cover this much of it, and its text is shorter than a line, or short and repeated."""
MIN_PAGE_CHARS = 60
"""A page with less text than this has less than a line."""
MAX_STAMP_CHARS = 400
"""A repeated text that is shorter than this counts as a stamp on a scan."""
_TABLE = re.compile(r"^(?P<header>.*\|.*\n *\|?(?: *:?-+:? *\|)+(?: *:?-+:?)?\n)(?P<rows>(?:.*\|.*\n)+)", re.MULTILINE)
_EMBEDDED = re.compile(
    r"data:[\w/+.;=-]*;base64,(?:[\w+/=%-]{40,}\n(?=[\w+/=]{40,}|[\w+/=]+[)>\"']))*[\w+/=%-]*"  # also if wrapped
    r"|data:image/svg\+xml[\w;=-]*,(?:<svg.{0,100000}?</svg>|[^\s)>\"']*)"
    r"|(?:^[A-Za-z0-9+/]{60,}\n){3,}(?:[A-Za-z0-9+/]*={0,2}$)?|[A-Za-z0-9+/]{400,}={0,2}",
    re.MULTILINE | re.DOTALL | re.ASCII,
)
_EMPTY_PICTURE = re.compile(
    r"!\[[^\]\n]*\]\(<?>?\)|^\[[^\]\n]*\]: *<?>?$|<img [^<>]*src=(\"\"|'')[^<>]*>", re.MULTILINE
)


@dataclass(frozen=True)
class Passage:
    """A part of a document."""

    text: str
    where: str


def find_documents(source: str) -> tuple[list[Path], list[Path]]:
    """The documents in a file, folder or glob, and its files of other types. Raises DataError without documents."""
    path = Path(source).expanduser()
    if path.is_dir():
        inside = (file.relative_to(path) for file in sorted(path.rglob("*")) if file.is_file())
        files = [path / file for file in inside if not any(part.startswith((".", "~$")) for part in file.parts)]
    else:
        files = [path] if path.is_file() else glob_files(path)
    documents = [file for file in files if file.suffix.lower() in _READERS]
    if not documents:
        found = "holds no documents" if files or path.is_dir() else f"no such file, in {Path.cwd()} or in {JOB_FOLDER}"
        raise DataError(f"documents `{source}`", found, allowed=" ".join(_READERS))
    return documents, [file for file in files if file.suffix.lower() not in _READERS]


def read_passages(path: Path, *, max_chars: int, encoding: str | None = None) -> tuple[list[Passage], list[str]]:
    """The passages of a document, and the locations of its blank or scanned pages. `encoding` applies to text that is
    not UTF-8. Raises DataError if it cannot be read or has no text, and ConfigError if its parser is not installed."""
    suffix = path.suffix.lower()
    try:
        pages = _READERS[suffix](path, encoding)
    except LmrayError:
        raise
    except Exception as error:  # parsers raise anything for a damaged file
        found = f"is not a readable {suffix} file: {type(error).__name__}: {error}"
        raise DataError(str(path), found, hint="save it again, without a password") from None
    passages = list[Passage]()
    blank = list[str]()
    for number, page in enumerate(pages, start=1):
        where = f"{path}, page {number}" if suffix == ".pdf" else str(path)
        pieces = split_text(_split_tables(_clean(page), max_chars), max_chars)
        texts = [text.strip() for text in pieces if text.strip()]
        passages += [Passage(text, f"{where}, passage {index}") for index, text in enumerate(texts, start=1)]
        blank += [] if texts else [where]
    if not passages:
        hint = "if it is a scan, add a text layer with an OCR program such as OCRmyPDF" if suffix == ".pdf" else None
        raise DataError(str(path), "has no text", hint=hint)
    return passages, blank


def split_text(text: str, max_chars: int, level: int = 0) -> Iterator[str]:
    """`text` in consecutive pieces of at most `max_chars`, split at the best of `SEPARATORS` from `level` on."""
    piece = ""
    for part in re.split(SEPARATORS[level], text):
        if len(part) > max_chars:
            *full, piece = split_text(piece + part, max_chars, level + 1)  # a heading stays with its paragraph
            yield from full
        elif len(piece) + len(part) > max_chars:
            yield piece
            piece = part
        else:
            piece += part
    yield piece


def _split_tables(text: str, max_chars: int) -> str:
    """`text` with each Markdown table as paragraphs that fit a passage, each under the table's header."""

    def split(table: re.Match[str]) -> str:
        header = table["header"]
        parts = [table["header"]]
        for row in table["rows"].splitlines(keepends=True):
            if len(header + row) >= max_chars:
                parts += [_name_cells(header.partition("\n")[0], row), header]
            elif len(parts[-1] + row) >= max_chars:
                parts.append(header + row)
            else:
                parts[-1] += row
        return "\n" + "".join(f"{part}\n" for part in parts if part != header)

    def isolate(paragraph: str) -> str:
        if len(paragraph) + 2 <= max_chars:
            return paragraph
        return _TABLE.sub(split, f"{paragraph}\n").strip("\n")

    return "\n\n".join(map(isolate, text.split("\n\n")))


def _name_cells(header: str, row: str) -> str:
    """A row that no passage holds with the header, as one line for each cell."""
    names, cells = (re.split(r"(?<!\\)\|", line.strip().removeprefix("|").removesuffix("|")) for line in (header, row))
    pairs = zip_longest(map(str.strip, names), map(str.strip, cells), fillvalue="")
    return "".join(f"{name}: {cell}\n" if name else f"{cell}\n" for name, cell in pairs if name or cell)


def _clean(text: str) -> str:
    """`text` without embedded data, trailing spaces, runs of blank lines, and the lone surrogates of some PDF fonts."""
    lines = (line.rstrip() for line in text.encode("utf-8", "replace").decode().splitlines())
    text, num_embedded = _EMBEDDED.subn("", "\n".join(lines))
    return re.sub(r"\n{3,}", "\n\n", _EMPTY_PICTURE.sub("", text) if num_embedded else text)


def _import_parser(name: str, path: Path) -> ModuleType:
    try:
        return import_module(name)
    except ImportError as error:
        found = f"needs the package `{error.name}`, which is not installed"
        hint = "install `lmray[documents]`"
        raise ConfigError(str(path), found, hint=hint) from None


def _read_text(path: Path, encoding: str | None) -> list[str]:
    return [check_decoded("".join(iter_text(path, str(path), encoding, by_line=False)), str(path))]


def _read_html(path: Path, encoding: str | None) -> list[str]:
    markup = _import_parser("lmray.data.readers.markup", path)
    return [markup.convert_html(_read_text(path, encoding or markup.read_declared_encoding(path.read_bytes()))[0])]


def _read_docx(path: Path, encoding: str | None) -> list[str]:
    return [_import_parser("lmray.data.readers.markup", path).convert_docx(path)]


def _read_pdf(path: Path, encoding: str | None) -> list[str]:
    """The text of each page. That of a scan is empty, even if the scanner has stamped it."""
    logging.getLogger("pypdf").setLevel(logging.ERROR)  # it warns of every flaw that it repairs
    pages = [_read_page(page) for page in _import_parser("pypdf", path).PdfReader(path).pages]
    stamps = [re.sub(r"[\d\s]+", " ", text).strip() for text, _ in pages]
    counts = Counter(stamps)
    texts = []
    for (text, coverage), stamp in zip(pages, stamps, strict=True):
        is_stamp = len(text) < MIN_PAGE_CHARS or (len(text) < MAX_STAMP_CHARS and counts[stamp] > 1)
        texts.append("" if is_stamp and coverage >= MIN_SCAN_COVERAGE else text)
    return texts


def _read_page(page: PageObject) -> tuple[str, float]:
    """The text of a PDF's page, and the fraction of its area that pictures cover."""
    areas = list[float]()

    def visit(operator: bytes, operands: object, matrix: list[float], text_matrix: list[float]) -> None:
        if operator in (b"Do", b"INLINE IMAGE"):  # a picture is drawn into the unit square
            areas.append(abs(matrix[0] * matrix[3] - matrix[1] * matrix[2]))

    text = page.extract_text(visitor_operand_before=visit)
    return text, sum(areas) / max(1.0, abs(float(page.mediabox.width * page.mediabox.height)))


_READERS: dict[str, Callable[[Path, str | None], list[str]]] = {
    **dict.fromkeys((*TEXTS, ".markdown"), _read_text),
    **dict.fromkeys((".html", ".htm"), _read_html),
    ".pdf": _read_pdf,
    ".docx": _read_docx,
}
