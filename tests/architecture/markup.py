"""Pieces of Markdown that render alike on GitHub and on the site."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def to_line(text: str) -> str:
    """`text` on one line. Outside of code, `<` and `*` are escaped, which would begin a tag or emphasis."""
    parts = re.split(r"(`[^`]+`)", " ".join(text.split()))
    parts[::2] = [re.sub(r"<(?=[\w/])", "&lt;", part).replace("*", "\\*") for part in parts[::2]]
    return "".join(parts)


def render_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Empty if there are no rows."""
    lines = ["| " + " | ".join(to_line(cell).replace("|", "\\|") for cell in row) + " |\n" for row in rows]
    return f"| {' | '.join(head)} |\n{'|---' * len(head)}|\n{''.join(lines)}" if lines else ""


def join_blocks(*blocks: str) -> str:
    """Paragraphs, headings and tables with a blank line between them. Empty ones are left out."""
    return "\n".join(block.rstrip("\n") + "\n" for block in blocks if block)
