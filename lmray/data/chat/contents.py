"""Message content: a string, or a list of typed parts as in OpenAI's API."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeGuard

from lmray.data.values import describe_type
from lmray.errors import DataError
from lmray.models.vision.image import Image

IMAGE_MARK = "\ufdd1"
"""Stands for an image in a turn's `content`; the turn's `images` holds one `Image` for each. A Unicode noncharacter."""
IMAGE_ROLES = ("user", "tool")
"""The roles whose turns may have images."""
VISION_HINT = "use a vision-language model, such as `HuggingFaceTB/SmolVLM-256M-Instruct`"
NO_MEDIA_HINT = "lmray reads text and images only; remove the row, or describe the content in words"
_IMAGE_TYPES = ("image", "image_url", "input_image")
_IMAGE_FIELDS = ("image_url", "image", "url", "path", "source", "base64", "file_id")
_TEXT_FIELDS = {None: "text", "text": "text", "input_text": "text", "output_text": "text", "refusal": "refusal"}
"""Part type -> the field that holds its text."""
MEDIA_PLACEHOLDERS = {
    column: f"<{column.removesuffix('s')}>" for column in ("image", "images", "video", "videos", "audio", "audios")
}
"""Media column -> its placeholder in messages."""


def list_images(messages: Sequence[Mapping[str, Any]]) -> tuple[Image, ...]:
    """The images of a conversation, in order."""
    return tuple(image for turn in messages for image in turn.get("images", ()))


def get_digest(value: object) -> str:
    """A `default` of `json.dumps` that writes an image as its digest."""
    if not isinstance(value, Image):
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    return value.digest


def to_content_parts(turn: dict[str, Any]) -> dict[str, Any]:
    """`turn` as chat templates take images: its content as a list of `text` and `image` parts."""
    first, *rest = turn["content"].split(IMAGE_MARK) if turn.get("images") else [turn["content"]]
    parts = [{"type": "text", "text": first}] if first or not rest else []
    for text in rest:
        parts += [{"type": "image"}, *([{"type": "text", "text": text}] if text else [])]
    return {key: value for key, value in turn.items() if key != "images"} | {"content": parts}


def remove_marks(text: str) -> str:
    """`text` with the replacement character for each IMAGE_MARK of its own, so that it can stand beside images."""
    return text.replace(IMAGE_MARK, "\ufffd")


def read_content_with_images(content: object, listed: object, where: str) -> dict[str, Any]:
    """A turn's `content` and, if it has any, its `images` as references that `lmray.data.images.reader` loads. `listed`
    is the raw turn's own `images`, which precede the text unless it has their marks. Raises DataError."""
    parts = content if isinstance(content, list) else [content]
    if not listed and not any(map(_is_image, parts)):
        return {"content": read_content(content, where)}
    if isinstance(listed, list | tuple):
        images = list(listed)
    else:
        images = [listed] if listed else []
    if isinstance(content, str) and content.count(IMAGE_MARK) == len(images):
        return {"content": content, "images": tuple(images)}
    texts = [IMAGE_MARK if _is_image(part) else remove_marks(_read_part(part, content, where)) for part in parts]
    references = [_get_reference(part) for part in parts if _is_image(part)]
    return {"content": IMAGE_MARK * len(images) + "".join(texts), "images": (*images, *references)}


def _is_image(part: object) -> TypeGuard[dict[str, Any]]:
    return isinstance(part, dict) and part.get("type") in _IMAGE_TYPES


def _get_reference(part: dict[str, Any]) -> object:
    """The image of a part of OpenAI, Anthropic or `transformers`; None if it is in the row's image column."""
    name = next((name for name in _IMAGE_FIELDS if part.get(name)), None)
    value = None if name is None else part[name]
    encoded = None
    if name == "base64":
        encoded = value
    elif isinstance(value, dict):
        encoded = value.get("data")

    if isinstance(encoded, str) and not encoded.startswith("data:"):
        return {"bytes": encoded}
    return encoded or value


def read_content(content: object, where: str) -> str:
    """The text of `content`. Raises DataError for anything else, such as an image."""
    if isinstance(content, str):
        return content
    parts = content if isinstance(content, list) and content else [content]
    return "".join(_read_part(part, content, where) for part in parts)


def _read_part(part: object, content: object, where: str) -> str:
    if isinstance(part, dict):
        text = part.get(_TEXT_FIELDS.get(str(part.get("type")), ""))
        if isinstance(text, str):
            return text
        if isinstance(part.get("type"), str):
            found = f"content is {describe_type(content)} with a part `{part['type']}`"
            hint = "images belong in turns of `user`" if _is_image(part) else NO_MEDIA_HINT
            raise DataError(where, found, allowed="text", hint=hint)
    if not isinstance(part, str):
        raise DataError(where, f"content is {describe_type(content)}", allowed="text")
    return part


def check_text_only(columns: Mapping[str, Any], messages: Sequence[Mapping[str, Any]], where: str) -> None:
    """Raises DataError if a message has a placeholder for an image, audio or video column."""
    for column, placeholder in MEDIA_PLACEHOLDERS.items():
        if columns.get(column) and any(placeholder in turn["content"] for turn in messages):
            hint = VISION_HINT if placeholder == "<image>" else NO_MEDIA_HINT
            raise DataError(f"{where}: column `{column}`", f"holds the media for `{placeholder}` in a turn", hint=hint)
