"""Reading images: limits before decoding, damaged files, orientation and color modes."""

from __future__ import annotations

from io import BytesIO

import numpy as np
import PIL.Image
import PIL.ImageFile
import pytest

from lmray.errors import DataError
from lmray.models.vision.image import ImageLimits, read_image
from lmray.testing.families import make_image_bytes


def encode(image, format="PNG", **options) -> bytes:
    file = BytesIO()
    image.save(file, format, **options)
    return file.getvalue()


def test_an_image_is_identified_by_its_bytes_wherever_they_are(tmp_path):
    (tmp_path / "a.png").write_bytes(make_image_bytes(1, (5, 3)))
    image = read_image(tmp_path / "a.png", "row 1")
    assert (image.width, image.height) == (5, 3)
    assert image == read_image(make_image_bytes(1, (5, 3)), "row 2") != read_image(make_image_bytes(2, (5, 3)), "row 3")


def test_a_file_that_changes_after_it_was_read_is_not_used(tmp_path):
    (tmp_path / "a.png").write_bytes(make_image_bytes(1))
    image = read_image(tmp_path / "a.png", "row 1")
    (tmp_path / "a.png").write_bytes(make_image_bytes(2))
    with pytest.raises(DataError, match=r"a\.png.*changed"):
        image.decode()


@pytest.mark.parametrize("format", ["PNG", "JPEG", "WEBP", "GIF", "BMP"])
def test_a_truncated_file_is_rejected(format):
    data = make_image_bytes(0, (64, 64), format)
    assert read_image(data, "row 7").decode().size == (64, 64)
    with pytest.raises(DataError, match="row 7"):
        read_image(data[: len(data) * 2 // 3], "row 7")


def test_a_missing_file_and_another_format_are_named(tmp_path):
    with pytest.raises(DataError, match=r"row 1.*none\.png does not exist"):
        read_image(tmp_path / "none.png", "row 1")
    with pytest.raises(DataError, match=r"(?s)not an image.*PNG, JPEG"):
        read_image(make_image_bytes(0, format="TIFF"), "row 1")


@pytest.mark.parametrize("side", [10_000, 14_000])  # the second is beyond Pillow's own limit
def test_too_many_pixels_are_rejected_before_decoding(side, monkeypatch):
    data = encode(PIL.Image.new("1", (side, side)), compress_level=1)
    monkeypatch.setattr(PIL.ImageFile.ImageFile, "load", lambda _: pytest.fail("decoded"))
    with pytest.raises(DataError, match=r"(?s)pixels.*50 megapixels"):
        read_image(data, "row 1")


def test_too_many_bytes_are_rejected():
    with pytest.raises(DataError, match=r"(?s)bytes.*up to 100 bytes"):
        read_image(make_image_bytes(0), "row 1", ImageLimits(max_bytes=100))


def test_the_exif_orientation_is_applied():
    stored, exif = PIL.Image.new("RGB", (40, 20), "black"), PIL.Image.Exif()
    stored.paste("white", (0, 0, 20, 20))
    exif[0x0112] = 6  # to be turned clockwise, which brings the left half to the top
    image = read_image(encode(stored, "JPEG", exif=exif), "row 1")
    assert (image.width, image.height) == image.decode().size == (20, 40)
    assert np.asarray(image.decode())[:16].min() > 200 > np.asarray(image.decode())[24:].max()


def test_transparency_is_white_and_16_bits_are_scaled():
    assert read_image(encode(PIL.Image.new("RGBA", (2, 2))), "").decode().getpixel((0, 0)) == (255, 255, 255)
    gray = PIL.Image.fromarray(np.full((2, 2), 100 * 257, dtype=np.uint16))
    assert read_image(encode(gray), "").decode().getpixel((0, 0)) == (100, 100, 100)
