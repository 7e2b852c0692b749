"""Converts HTML and Word documents to Markdown with markdownify and mammoth, and mends what these lose or shift.

Needs the extra `documents`.
"""

from __future__ import annotations

import re
import zipfile
from io import BytesIO
from pathlib import Path
from typing import Any

import mammoth
from bs4 import BeautifulSoup, Tag
from bs4.dammit import EncodingDetector
from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]
from markdownify import MarkdownConverter

HIDDEN = "head, script, style, template, noscript, svg, annotation, [hidden]:not([hidden=until-found])"
BLOCKS = ("header", "footer", "nav", "aside", "main", "address", "details", "summary", "figure", "fieldset", "option")
STYLES = {"sup": r"vertical-align:\s*super", "sub": r"vertical-align:\s*sub", "del": "line-through"}
MAX_SPAN = 1000
_WORD = "{http://schemas.openxmlformats.org/wordprocessingml/2006/main}"
_MATH = "{http://schemas.openxmlformats.org/officeDocument/2006/math}"
_WRAPPERS = [_WORD + name for name in ("fldSimple", "dir", "bdo", "ruby", "rubyBase")]
"""Elements whose text mammoth would skip."""
_MATH_FORMS = {"num": "({})/", "den": "({})", "sup": "^({})", "sub": "_({})", "lim": "_({})", "rad": "√({})"}
_MATH_FORMS |= {"deg": "index {}: ", "fName": "{} ", "mr": "[{}]", "oMath": " {} "}


def read_declared_encoding(html: bytes) -> str | None:
    return EncodingDetector.find_declared_encoding(html, is_html=True)


def convert_html(html: str) -> str:
    """The visible text of `html`, without links, pictures and emphasis."""
    soup = BeautifulSoup(html, "lxml")
    for tag in [*soup.select(HIDDEN), *soup(style=re.compile(r"display:\s*none"))]:
        tag.extract()
    for name, style in STYLES.items():
        for tag in soup("span", style=re.compile(style)):
            tag.name = name
    for tag in soup(BLOCKS):
        tag.name = "div"
    for table in soup("table"):
        _unwrap_layout(table)
    converter = _Converter(
        strip=["a", "img", "video", "b", "strong", "i", "em"],
        heading_style="atx",
        bullets="-",
        wrap=True,
        wrap_width=None,
        escape_asterisks=False,
        escape_underscores=False,
    )
    return converter.convert_soup(soup)


class _Converter(MarkdownConverter):
    def convert_sup(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        return f"^({text.strip()})" if text.strip() else text

    def convert_sub(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        return f"_({text.strip()})" if text.strip() else text

    def convert_strike(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        return f"~~{text}~~"

    def convert_input(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        if el.get("type") not in ("checkbox", "radio"):
            return ""
        return "[x] " if el.has_attr("checked") else "[ ] "

    def convert_table(self, el: Tag, text: str, parent_tags: set[str]) -> str:
        """One line per row and one cell per column; a table within a cell is a part of that line."""
        caption = el.find("caption", recursive=False)
        title = self._convert_cell(caption) if caption else ""
        rows = _list_rows(el)
        grid = self._fill_grid(rows)
        if not any(map(any, grid)):
            return f"\n\n{title}\n\n"
        if el.find_parent("table"):
            return f" {title} ({'; '.join(', '.join(row) for row in grid)}) "
        depth = _count_header_rows(rows)
        header = [" ".join(dict.fromkeys(column)).strip() for column in zip(*grid[:depth], strict=True)]
        lines = (f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *filter(any, grid[depth:])))
        return f"\n\n{title}\n\n" + "\n".join(lines) + "\n\n"

    def _fill_grid(self, rows: list[Tag]) -> list[list[str]]:
        """The cells' texts; a merged cell is in each of its places."""
        grid = [dict[int, str]() for _ in rows]
        for number, row in enumerate(rows):
            column = 0
            for cell in _list_cells(row):
                while column in grid[number]:
                    column += 1
                columns = range(column, column + _read_span(cell, "colspan"))
                texts = dict.fromkeys(columns, self._convert_cell(cell))
                for spanned in grid[number : number + _read_span(cell, "rowspan")]:
                    spanned.update(texts)
        width = max((column + 1 for row in grid for column in row), default=0)
        return [[row.get(column, "") for column in range(width)] for row in grid]

    def _convert_cell(self, cell: Tag) -> str:
        process = self.process_element  # pyright: ignore[reportAttributeAccessIssue]  # its stub omits it
        text = "".join(process(child, parent_tags={"td", "_inline"}) for child in cell.children)
        return re.sub(r"(?<!\\)\|", r"\\|", " ".join(text.split()))


def _list_rows(table: Tag) -> list[Tag]:
    return [row for row in table("tr") if row.find_parent("table") is table]


def _list_cells(row: Tag) -> list[Tag]:
    return [cell for cell in row(("td", "th")) if cell.find_parent("tr") is row]


def _read_span(cell: Tag, name: str) -> int:
    value = str(cell.get(name, "")).strip()
    return min(max(int(value), 1), MAX_SPAN) if value.isdecimal() else 1


def _count_header_rows(rows: list[Any]) -> int:
    """The first row is the header, and so are those after it that are marked as such."""
    is_marked = (all(cell.name == "th" for cell in _list_cells(row)) or row.parent.name == "thead" for row in rows)
    return max(1, next((number for number, is_header in enumerate(is_marked) if not is_header), 1))


def _unwrap_layout(table: Tag) -> None:
    """Turns a table that only arranges the page into blocks: one of a single column, or a single row of blocks."""
    rows = _list_rows(table)
    cells = [cell for row in rows for cell in _list_cells(row)]
    holds_blocks = len(rows) == 1 and table.find(("table", "h1", "h2", "h3", "ul", "ol")) is not None
    if len(cells) <= len(rows) or holds_blocks or table.get("role") == "presentation":
        for tag in (table, *rows, *cells):
            tag.name = "div"


def convert_docx(path: Path) -> str:
    """The body of a Word document as Word shows it with all changes accepted, and then its footnotes and endnotes."""
    mended = BytesIO()
    with zipfile.ZipFile(path) as source, zipfile.ZipFile(mended, "w") as target:
        for name in source.namelist():
            is_text = re.fullmatch(r"word/(document\d*|footnotes|endnotes)\.xml", name)
            if is_text or name.endswith((".xml", ".rels")):
                target.writestr(name, _mend_word_xml(source.read(name)) if is_text else source.read(name))
    html = mammoth.convert_to_html(mended, convert_image=lambda image: [], include_embedded_style_map=False).value
    return convert_html(re.sub(r'<a href="#(?:foot|end)note-ref-\d+">↑</a>', "", html))


def _mend_word_xml(xml: bytes) -> bytes:
    root = etree.fromstring(xml, etree.XMLParser(resolve_entities=False))
    etree.strip_elements(root, f"{_WORD}rt", f"{_WORD}rubyPr")
    etree.strip_tags(root, *_WRAPPERS, f"{_MATH}oMathPara")
    for mark in root.findall(f".//{_WORD}r/{_WORD}rPr/{_WORD}vanish"):
        if mark.get(f"{_WORD}val") not in ("0", "false", "off"):
            mark.getparent().getparent().clear()
    for old, new in (("dstrike", "strike"), ("cr", "br"), ("ptab", "tab")):
        for element in root.findall(f".//{_WORD}{old}"):
            element.tag = _WORD + new
    for gap in root.findall(f".//{_WORD}trPr/{_WORD}gridBefore"):  # a row that starts in a later column
        for _ in range(min(int(gap.get(f"{_WORD}val", 0)), MAX_SPAN)):
            gap.getparent().addnext(etree.Element(f"{_WORD}tc"))
    for formula in root.findall(f".//{_MATH}oMath"):
        text = _write_formula(formula)
        formula.clear()
        formula.tag = f"{_WORD}r"
        etree.SubElement(formula, f"{_WORD}t").text = text
    return etree.tostring(root)


def _write_formula(element: Any) -> str:
    """An equation on one line, such as `(a)/(b)+x^(2)`."""
    name = etree.QName(element).localname
    if name == "t":
        return element.text or ""
    parts = [text for child in element.iterchildren("*") if (text := _write_formula(child))]
    signs = {etree.QName(sign).localname: sign.get(f"{_MATH}val") for sign in element.findall(f"{_MATH}{name}Pr/*")}
    if name == "d":
        return f"{signs.get('begChr', '(')}{(signs.get('sepChr') or '|').join(parts)}{signs.get('endChr', ')')}"
    if name == "nary":
        parts.insert(0, signs.get("chr") or "∫")
    text = (", " if name in ("mr", "eqArr") else "").join(parts)
    return _MATH_FORMS.get(name, "{}").format(text) if text and name != "del" else ""
