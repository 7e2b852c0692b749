"""Size limits for data files, so that a corrupt or malicious file is rejected before it exhausts memory."""

from __future__ import annotations

from typing import Any

from lmray.common.units import human_bytes
from lmray.errors import DataError

MAX_ROW_BYTES = 16 * 2**20
"""Maximum size of a line, cell or row after decompression."""
MAX_UNPACKED_BYTES = 512 * 2**20
"""Maximum size of a file that is decompressed into memory at once."""
MAX_DEPTH = 100
"""Maximum nesting of lists and objects."""


class LimitError(DataError):
    """A size limit was exceeded. `bad_rows: skip` does not apply, because the rest of the file is suspect."""


def make_size_error(where: str) -> LimitError:
    hint = "split it into several rows, or check for a missing line break or closing quote"
    return LimitError(where, "the row is too large", allowed=f"{human_bytes(MAX_ROW_BYTES)} per row", hint=hint)


def check_depth(value: dict[str, Any] | list[Any], where: str) -> None:
    level = [value]
    for _ in range(MAX_DEPTH):
        inner = (node.values() if type(node) is dict else node for node in level)
        if not (level := [item for items in inner for item in items if type(item) in (dict, list)]):
            return
    raise DataError(where, "is nested too deeply", allowed=f"{MAX_DEPTH} levels of lists and objects")
