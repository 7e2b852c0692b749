"""Reads Markdown, text, HTML, PDF and Word files as passages of plain text."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from lmray.config.paths import JOB_FOLDER, glob_files
from lmray.data.readers.encodings import decode_file, open_utf8
from lmray.data.readers.files import TEXTS
from lmray.errors import ConfigError, DataError, LmrayError

HIDDEN_TAGS = ("head", "script", "style", "template", "noscript", "svg")
BLOCK_TAGS = re.compile(r"^(p|div|section|article|header|footer|nav|aside|h[1-6]|[uod]l|table|pre|blockquote|hr)$")
LINE_TAGS = ("br", "li", "dt", "dd", "tr")
SEPARATORS = (r"(?<=\n\n)", r"(?<=[.!?]\s)|(?<=[。！？])", r"(?<=\n)", r"(?<=\s)", r"")
"""Where a text that is too long is split, best first: paragraphs, sentences, lines, words, characters."""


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
    """The passages of a document, and the locations of its pages without text. `encoding` applies to text that is not
    UTF-8. Raises DataError if it cannot be read or has no text, and ConfigError if its parser is not installed."""
    suffix = path.suffix.lower()
    try:
        pages = _READERS[suffix](path, encoding)
    except LmrayError:
        raise
    except Exception as error:  # parsers raise anything for a damaged file
        found = f"is not a readable {suffix} file: {type(error).__name__}: {error}"
        raise DataError(str(path), found, hint="save it again, without a password") from None
    passages, blank = list[Passage](), list[str]()
    for number, page in enumerate(pages, start=1):
        where = f"{path}, page {number}" if suffix == ".pdf" else str(path)
        texts = [text.strip() for text in split_text(_clean(page), max_chars) if text.strip()]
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


def _clean(text: str) -> str:
    """Without trailing spaces, runs of blank lines, and the lone surrogates that some PDF fonts decode to."""
    lines = (line.rstrip() for line in text.encode("utf-8", "replace").decode().splitlines())
    return re.sub(r"\n{3,}", "\n\n", "\n".join(lines))


def _import_parser(name: str, path: Path) -> Any:
    try:
        return import_module(name)
    except ImportError:
        found, hint = f"needs the package `{name}`, which is not installed", "install `lmray[documents]`"
        raise ConfigError(str(path), found, hint=hint) from None


def _read_text(path: Path, encoding: str | None) -> list[str]:
    with open_utf8(path, encoding) as file:
        return [decode_file(file.read(), str(path))]


def _read_html(path: Path, encoding: str | None) -> list[str]:
    bs4, content = _import_parser("bs4", path), path.read_bytes()
    declared = bs4.dammit.EncodingDetector.find_declared_encoding(content, is_html=True)
    soup = bs4.BeautifulSoup(_read_text(path, encoding or declared)[0], "lxml")
    for tag in soup(HIDDEN_TAGS):
        tag.extract()
    for text in soup(string=True):
        if type(text) is bs4.NavigableString and text.find_parent("pre") is None:
            text.replace_with(re.sub(r"\s+", " ", text))
    for tags, gap in ((BLOCK_TAGS, "\n\n"), (LINE_TAGS, "\n")):
        for tag in soup(tags):
            tag.insert_before(gap)
    for tag in soup(BLOCK_TAGS):
        tag.insert_after("\n\n")
    for tag in soup(("td", "th")):
        if tag.find_previous_sibling(("td", "th")) is not None:
            tag.insert_before(" | ")
    return [soup.get_text()]


def _read_pdf(path: Path, encoding: str | None) -> list[str]:
    logging.getLogger("pypdf").setLevel(logging.ERROR)  # it warns of every flaw that it repairs
    return [page.extract_text() for page in _import_parser("pypdf", path).PdfReader(path).pages]


def _read_docx(path: Path, encoding: str | None) -> list[str]:
    return ["\n\n".join(_list_blocks(_import_parser("docx", path).Document(str(path))))]


def _list_blocks(container: Any) -> Iterator[str]:
    """The paragraphs and tables of a Word document or of a cell, in order."""
    for block in container.iter_inner_content():
        if hasattr(block, "rows"):
            yield "\n".join(" | ".join(" ".join(_list_blocks(cell)) for cell in row.cells) for row in block.rows)
        else:
            yield block.text


_READERS: dict[str, Callable[[Path, str | None], list[str]]] = {
    **dict.fromkeys((*TEXTS, ".markdown"), _read_text),
    **dict.fromkeys((".html", ".htm"), _read_html),
    ".pdf": _read_pdf,
    ".docx": _read_docx,
}
