"""An image of an example or a request: checked against limits before it is decoded, and identified by its digest."""

from __future__ import annotations

import hashlib
import warnings
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.errors import DataError

if TYPE_CHECKING:
    import PIL.Image

FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP")
_TRANSPOSING_ORIENTATIONS = (5, 6, 7, 8)
"""EXIF orientations that swap width and height."""
_DECODE_ERRORS = (OSError, ValueError, SyntaxError, EOFError)


@dataclass(frozen=True)
class ImageLimits:
    """The largest image that is accepted."""

    max_bytes: int = 50 * 2**20
    max_pixels: int = 50_000_000


DEFAULT_LIMITS = ImageLimits()


@dataclass(frozen=True)
class Image:
    """A valid image. Two images are equal if their files' bytes are."""

    digest: str
    """SHA-256 of the file's bytes."""
    width: int
    """The width in pixels, with the EXIF orientation applied."""
    height: int
    source: Path | bytes = field(compare=False, repr=False)
    """The file, or its bytes."""

    def read_bytes(self) -> bytes:
        """The file's bytes. Raises DataError if the file is gone or has changed."""
        if isinstance(self.source, bytes):
            return self.source
        data = read_image_bytes(self.source, str(self.source), DEFAULT_LIMITS)
        if hashlib.sha256(data).hexdigest() != self.digest:
            raise DataError(str(self.source), "has changed since the data was read", hint="run the job again")
        return data

    def decode(self) -> PIL.Image.Image:
        """The pixels in RGB: upright, and on white where they are transparent."""
        import PIL.Image
        from PIL import ImageOps

        image = ImageOps.exif_transpose(PIL.Image.open(BytesIO(self.read_bytes()), formats=FORMATS))
        if image.mode.startswith("I"):  # 16 bits, which a conversion would clip
            image = image.point(lambda value: value / 257).convert("L")
        if image.has_transparency_data:
            image = PIL.Image.alpha_composite(PIL.Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
        return image.convert("RGB")


def read_image(source: Path | bytes, where: str, limits: ImageLimits = DEFAULT_LIMITS) -> Image:
    """Checks a file or its bytes. Raises DataError, naming `where`, if it is missing, too large or damaged."""
    import PIL.Image
    from PIL import ExifTags

    data = read_image_bytes(source, where, limits) if isinstance(source, Path) else source
    name = f"image {source}" if isinstance(source, Path) else "the image"
    _check_bytes(len(data), name, where, limits)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", PIL.Image.DecompressionBombWarning)
            image = PIL.Image.open(BytesIO(data), formats=FORMATS)  # reads only the header
    except PIL.Image.DecompressionBombError:
        raise _make_pixels_error(f"{name} has too many pixels", where, limits) from None
    except _DECODE_ERRORS:
        found = f"{name} is not an image file ({len(data)} bytes)"
        raise DataError(where, found, allowed=", ".join(FORMATS), hint="convert it to PNG or JPEG") from None
    width, height = image.size
    if width * height > limits.max_pixels:
        raise _make_pixels_error(f"{name} has {width} x {height} pixels", where, limits)
    try:
        image.draft("L", (1, 1))  # a JPEG is then decoded at an eighth of its size, which still reads all of it
        image.load()
        is_transposed = image.getexif().get(ExifTags.Base.Orientation) in _TRANSPOSING_ORIENTATIONS
    except _DECODE_ERRORS as error:
        raise DataError(where, f"{name} is truncated or damaged: {error}", hint="copy the file again") from None
    return Image(hashlib.sha256(data).hexdigest(), *((height, width) if is_transposed else (width, height)), source)


def read_image_bytes(path: Path, where: str, limits: ImageLimits) -> bytes:
    try:
        if not path.is_file():
            raise DataError(where, f"image {path} does not exist", hint="paths are relative to the data file")
        _check_bytes(path.stat().st_size, f"image {path}", where, limits)
        return path.read_bytes()
    except OSError as error:
        raise DataError(where, f"image {path} cannot be read: {error.strerror}") from None


def _check_bytes(size: int, name: str, where: str, limits: ImageLimits) -> None:
    if size > limits.max_bytes:
        allowed = f"up to {limits.max_bytes:,} bytes"
        raise DataError(where, f"{name} has {size:,} bytes", allowed=allowed, hint="scale it down, or save it as JPEG")


def _make_pixels_error(found: str, where: str, limits: ImageLimits) -> DataError:
    return DataError(where, found, allowed=f"up to {limits.max_pixels / 1e6:g} megapixels", hint="scale it down")
