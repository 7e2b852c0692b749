"""Message content: a string, or a list of typed parts as in OpenAI's API."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lmray.data.values import describe_type
from lmray.errors import DataError
from lmray.models.vision.image import Image

IMAGE_MARK = "\ufdd1"
"""Stands for an image in a turn's `content`; the turn's `images` holds one `Image` for each. A Unicode noncharacter."""
_TEXT_FIELDS = {None: "text", "text": "text", "input_text": "text", "output_text": "text", "refusal": "refusal"}
"""Part type -> the field that holds its text."""
MEDIA_PLACEHOLDERS = {
    column: f"<{column.removesuffix('s')}>" for column in ("image", "images", "video", "videos", "audio", "audios")
}
"""Media column -> its placeholder in messages."""


def list_images(messages: Sequence[Mapping[str, Any]]) -> tuple[Image, ...]:
    """The images of a conversation, in order."""
    return tuple(image for turn in messages for image in turn.get("images", ()))


def to_content_parts(turn: dict[str, Any]) -> dict[str, Any]:
    """`turn` as chat templates take images: its content as a list of `text` and `image` parts."""
    first, *rest = turn["content"].split(IMAGE_MARK) if turn.get("images") else [turn["content"]]
    parts = [{"type": "text", "text": first}] if first or not rest else []
    for text in rest:
        parts += [{"type": "image"}, *([{"type": "text", "text": text}] if text else [])]
    return {key: value for key, value in turn.items() if key != "images"} | {"content": parts}


def read_content(content: Any, where: str) -> str:
    """The text of `content`. Raises DataError for anything else, such as an image."""
    if isinstance(content, str):
        return content
    parts = content if isinstance(content, list) and content else [content]
    return "".join(_read_part(part, content, where) for part in parts)


def _read_part(part: Any, content: Any, where: str) -> str:
    if isinstance(part, dict):
        text = part.get(_TEXT_FIELDS.get(str(part.get("type")), ""))
        if isinstance(text, str):
            return text
        if isinstance(part.get("type"), str):
            found = f"content is {describe_type(content)} with a part `{part['type']}`"
            hint = "lmray trains on text only; remove the row, or describe the content in words"
            raise DataError(where, found, allowed="text", hint=hint)
    if not isinstance(part, str):
        raise DataError(where, f"content is {describe_type(content)}", allowed="text")
    return part


def check_text_only(columns: Mapping[str, Any], messages: Sequence[Mapping[str, Any]], where: str) -> None:
    """Raises DataError if a message has a placeholder for an image, audio or video column."""
    for column, placeholder in MEDIA_PLACEHOLDERS.items():
        if columns.get(column) and any(placeholder in turn["content"] for turn in messages):
            hint = "lmray trains on text only; remove such rows"
            raise DataError(f"{where}: column `{column}`", f"holds the media for `{placeholder}` in a turn", hint=hint)
