"""Thumbnails of the prompts' images, kept in the run folder so that its pages can be rebuilt without the data."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from io import BytesIO
from pathlib import Path

from lmray.common.heartbeat import HEARTBEAT
from lmray.data.base import Example
from lmray.data.chat.contents import list_images
from lmray.models.vision.image import Image
from lmray.store.metrics.page import render_image, render_paragraph
from lmray.store.storage.files import write_atomic

THUMBNAILS = "thumbnails"
"""Subfolder of a run, with a file `DIGEST.png` or `DIGEST.jpeg` per image."""
MAX_SIDE = 256
"""The longest side of a thumbnail, in pixels."""
_FORMATS = ("png", "jpeg")


def save_thumbnails(examples: Iterable[Example], run: Path) -> None:
    """Write the missing thumbnails of the prompts of `examples` into the run folder `run`."""
    for image in (image for example in examples for image in list_images(example.prompt)):
        if _find_thumbnail(run, image.digest) is None:
            HEARTBEAT.beat("thumbnails")
            format, content = _make_thumbnail(image)
            write_atomic(run / THUMBNAILS / f"{image.digest}.{format}", content)


def render_thumbnails(digests: Sequence[str], run: Path | None, *, max_images: int | None = None) -> str:
    """The images with `digests` in a row, embedded. Those beyond `max_images` or without a thumbnail are named."""
    parts = []
    for number, digest in enumerate(digests[:max_images], 1):
        name = f"image {number}, {digest[:12]}"
        path = run and _find_thumbnail(run, digest)
        if path is None:
            parts.append(render_paragraph(f"{name}: no thumbnail", "quiet"))
        else:
            parts.append(render_image(path.read_bytes(), name, format=path.suffix[1:]))
    if len(parts) < len(digests):
        parts.append(render_paragraph(f"and {len(digests) - len(parts)} more", "quiet"))
    return f'<div class="thumbnails">{"".join(parts)}</div>' if parts else ""


def _find_thumbnail(run: Path, digest: str) -> Path | None:
    return next(filter(Path.is_file, (run / THUMBNAILS / f"{digest}.{format}" for format in _FORMATS)), None)


def _make_thumbnail(image: Image) -> tuple[str, bytes]:
    """The format that gives the smaller file, and that file: PNG for icons and diagrams, JPEG for photos."""
    pixels = image.decode()
    files = {format: BytesIO() for format in _FORMATS}
    pixels.thumbnail((MAX_SIDE, MAX_SIDE))
    pixels.info = {}  # color profiles and comments can outweigh the pixels
    for format, file in files.items():
        pixels.save(file, format)
    return min(((format, file.getvalue()) for format, file in files.items()), key=lambda item: len(item[1]))
