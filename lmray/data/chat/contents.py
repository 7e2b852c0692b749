"""What a turn says: a text, or a list of parts, as OpenAI's newer clients and others write it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lmray.data.values import kind
from lmray.errors import DataError

_TEXTS = {None: "text", "text": "text", "input_text": "text", "output_text": "text", "refusal": "refusal"}
"""Type of a part -> the field that holds its text."""
MEDIA = {
    column: f"<{column.removesuffix('s')}>" for column in ("image", "images", "video", "videos", "audio", "audios")
}
"""Column -> what stands in turns for what it holds."""


def read_content(content: Any, where: str) -> str:
    """The text of `content`. Raises DataError for what is none, an image among it."""
    if isinstance(content, str):
        return content
    parts = content if isinstance(content, list) and content else [content]
    return "".join(_read_part(part, content, where) for part in parts)


def _read_part(part: Any, content: Any, where: str) -> str:
    if isinstance(part, dict):
        said = part.get(_TEXTS.get(str(part.get("type")), ""))
        if isinstance(said, str):
            return said
        if isinstance(part.get("type"), str):
            found = f"content is {kind(content)} with a part `{part['type']}`"
            hint = "lmray learns from text; leave the row out, or say in words what is there"
            raise DataError(where, found, allowed="text", hint=hint)
    if not isinstance(part, str):
        raise DataError(where, f"content is {kind(content)}", allowed="text")
    return part


def check_text_alone(columns: Mapping[str, Any], messages: Sequence[Mapping[str, Any]], where: str) -> None:
    """Raises DataError where turns refer to images, sounds or films that stand in a column of their own."""
    for column, mark in MEDIA.items():
        if columns.get(column) and any(mark in turn["content"] for turn in messages):
            hint = "lmray learns from text; leave such rows out"
            raise DataError(f"{where}: column `{column}`", f"is what `{mark}` in a turn stands for", hint=hint)
