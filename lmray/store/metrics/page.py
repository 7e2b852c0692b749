"""Building blocks of self-contained HTML pages, which work offline, on a phone and in any script."""

from __future__ import annotations

import base64
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape

_STYLE = """
:root { color-scheme: light; --ink: #1c2530; --quiet: #66707c; --line: #dde3ea; --soft: #f5f7fa; --accent: #1f4e8c }
* { box-sizing: border-box }
body { font: 16px/1.55 system-ui, "Hiragino Sans", "Noto Sans CJK JP", "Noto Sans JP", "Yu Gothic", sans-serif;
  max-width: 62rem; margin: 0 auto; padding: 1.2rem 1rem 4rem; color: var(--ink); background: #fff }
h1 { font-size: 1.6rem; line-height: 1.25; margin: .4rem 0 .2rem; overflow-wrap: anywhere }
h2 { font-size: 1.15rem; margin: 2.2rem 0 .6rem; color: var(--accent) }
h3 { font-size: 1rem; margin: 1.2rem 0 .4rem }
.scroll { overflow-x: auto; -webkit-overflow-scrolling: touch }
table { border-collapse: collapse; font-size: .94rem }
td, th { padding: .3rem .9rem .3rem 0; border-bottom: 1px solid var(--line); text-align: left; vertical-align: top }
td.number, th.number { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap }
td.text { white-space: pre-wrap; overflow-wrap: anywhere; min-width: 9rem } td.unwrapped { white-space: pre }
pre { background: var(--soft); border-radius: 6px; padding: .7rem .9rem; font-size: .84rem; line-height: 1.5; margin: 0;
  white-space: pre-wrap; overflow-wrap: anywhere }
img { width: 100%; height: auto; display: block }
.thumbnails { display: flex; flex-wrap: wrap; align-items: flex-start; gap: .5rem; margin: .2rem 0 .5rem }
.thumbnails img { width: auto; min-width: 6rem; max-width: 100%; max-height: 16rem; object-fit: contain;
  image-rendering: pixelated; border: 1px solid var(--line); border-radius: 4px }
.grid { display: grid; grid-template-columns: repeat(auto-fill, minmax(19rem, 1fr)); gap: .8rem 1.4rem }
.cards { display: grid; grid-template-columns: repeat(auto-fit, minmax(9rem, 1fr)); gap: .7rem; margin: 1rem 0 }
.card { background: var(--soft); border-radius: 6px; padding: .6rem .8rem }
.card b { display: block; font-size: 1.25rem; font-variant-numeric: tabular-nums }
.cards.lead { grid-template-columns: repeat(auto-fit, minmax(9rem, 15rem)) }
.lead .card b { font-size: 1.9rem; line-height: 1.3; color: var(--accent) }
.split { display: flex; height: 1.1rem; border-radius: 4px; overflow: hidden; background: var(--line) }
.split span { min-width: 2px } .key { display: inline-block; width: .8em; height: .8em; border-radius: 2px }
.answer { border: 1px solid var(--line); border-radius: 6px; padding: .7rem .9rem; margin: .7rem 0 }
:where(.answer dt) { color: var(--quiet); font-size: .84rem } .answer dd { margin: 0 0 .5rem; overflow-wrap: anywhere }
.answer dd pre { padding: .4rem .6rem }
.good { color: #23702a } .bad { color: #b03a2e } .quiet, small { color: var(--quiet) }
.alarm { border-left: 4px solid #b03a2e; background: #fbefed; padding: .7rem .9rem; overflow-wrap: anywhere }
"""


@dataclass(frozen=True)
class Cell:
    """A table cell with styling."""

    text: str
    style: str = ""
    """CSS classes, like `number good`."""
    title: str = ""
    """Tooltip."""
    note: str = ""
    """Small text below the content."""
    note_style: str = ""


def number_cell(text: str, style: str = "", **fields: str) -> Cell:
    """A right-aligned cell; `fields` are further fields of `Cell`."""
    return Cell(text, f"number {style}".strip(), **fields)


def render_page(title: str, body: Iterable[str], *, style: str = "") -> str:
    """A complete document. `body` holds HTML fragments; `style` is added to the shared CSS."""
    viewport = '<meta name="viewport" content="width=device-width, initial-scale=1">'
    head = f'<!doctype html><html lang="en"><head><meta charset="utf-8">{viewport}<title>{escape(title)}</title>'
    return f"{head}<style>{_STYLE}{style}</style></head><body>\n" + "\n".join(body) + "\n</body></html>\n"


def render_table(
    rows: Iterable[Sequence[str | Cell]], head: Sequence[str | Cell] = (), names: Sequence[str] = ()
) -> str:
    """A table of text or cells that scrolls if it is wide. `names` become the rows' `data-name`, for scripts."""
    lines = ["<tr>" + "".join(_cell(cell, "th") for cell in head) + "</tr>"] if head else []
    for index, row in enumerate(rows):
        name = f' data-name="{escape(names[index])}"' if names else ""
        lines.append(f"<tr{name}>" + "".join(_cell(cell, "td") for cell in row) + "</tr>")
    return '<div class="scroll"><table>' + "\n".join(lines) + "</table></div>"


def _cell(content: str | Cell, tag: str) -> str:
    cell = content if isinstance(content, Cell) else Cell(content)
    style = f' class="{cell.style}"' if cell.style else ""
    title = f' title="{escape(cell.title)}"' if cell.title else ""
    note = f'<br><small class="{cell.note_style}">{escape(cell.note)}</small>' if cell.note else ""
    return f"<{tag}{style}{title}>{escape(cell.text)}{note}</{tag}>"


def render_image(png: bytes, alt: str, *, format: str = "png") -> str:
    """An inline PNG, or a file of another `format`."""
    return f'<img alt="{escape(alt)}" src="data:image/{format};base64,{base64.b64encode(png).decode()}">'


def render_heading(text: str, level: int = 2) -> str:
    return f"<h{level}>{escape(text)}</h{level}>"


def render_preformatted(text: str) -> str:
    """Preformatted text with line wrapping."""
    return f"<pre>{escape(text)}</pre>"


def render_paragraph(text: str, style: str = "") -> str:
    return f'<p class="{style}">{escape(text)}</p>' if style else f"<p>{escape(text)}</p>"


def render_cards(figures: Iterable[tuple[str, str]], style: str = "") -> str:
    """Headline figures, from pairs of label and value. With the `style` `lead`, they are the page's answer."""
    items = (f'<div class="card"><b>{escape(value)}</b><small>{escape(name)}</small></div>' for name, value in figures)
    classes = f"cards {style}".strip()
    return f'<div class="{classes}">{"".join(items)}</div>'


def render_stacked_bar(parts: Sequence[tuple[str, float, str]]) -> str:
    """A stacked bar with its legend, from triples of name, size and formatted size."""
    colors = ("#9bb8d9", "#1f4e8c", "#c8502d", "#c9d0d8")
    total = sum(size for _, size, _ in parts) or 1.0
    segments = []
    legend = []
    for (name, size, text), color in zip(parts, colors, strict=False):
        segments.append(f'<span style="width:{size / total:.2%};background:{color}" title="{escape(name)}"></span>')
        legend.append(f'<span class="key" style="background:{color}"></span> {escape(name)} {escape(text)}')
    return f'<div class="split">{"".join(segments)}</div><p>{"&ensp; ".join(legend)}</p>'
