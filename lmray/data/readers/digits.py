"""The `sklearn:digits` source: the 1,797 handwritten digits that scikit-learn ships, as questions about images.

The data is Alpaydin and Kaynak's "Optical Recognition of Handwritten Digits" (UCI Machine Learning Repository, 1998,
CC BY 4.0): 8 x 8 pixels of 17 levels.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from io import BytesIO

import numpy as np
import PIL.Image

from lmray.data.base import DataRow
from lmray.errors import DataError

SOURCE = "sklearn:digits"
PROMPT = "Which digit is this? Answer with the digit alone."
MAX_LEVEL = 16


def find_version() -> str:
    """The version of scikit-learn, which supplies the digits. Raises DataError if that is not installed."""
    try:
        return version("scikit-learn")
    except PackageNotFoundError:
        found = "needs the library scikit-learn, which is not installed"
        raise DataError(SOURCE, found, hint="pip install scikit-learn") from None


def read_digits() -> Iterator[DataRow]:
    """One row per digit, with the columns `prompt`, `completion` and `image`: a PNG, dark on white."""
    digits = import_module("sklearn.datasets").load_digits()  # lazy: it is slow to import
    for number, (levels, label) in enumerate(zip(digits.images, digits.target, strict=True), 1):
        file = BytesIO()
        PIL.Image.fromarray((255 - levels * 255 / MAX_LEVEL).astype(np.uint8)).save(file, "PNG")
        row = {"prompt": PROMPT, "completion": str(label), "image": {"bytes": file.getvalue(), "path": None}}
        yield DataRow(f"{SOURCE}:{number}", row)
