"""Reads the cells of a `ClassLabel` of the library `datasets`: indices into the names that their own file declares."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import pairwise

from lmray.data.base import DataRow
from lmray.data.fields import get_field
from lmray.errors import DataError


def parse_class_names(metadata: Mapping[bytes, bytes] | None) -> dict[str, tuple[str, ...]]:
    """The class names by column, from the metadata of an Arrow schema. Raises ValueError if it is malformed."""
    described = json.loads((metadata or {}).get(b"huggingface", b"{}"))
    return list_class_names(get_field(described, "info.features"))


def list_class_names(feature: object, column: str = "") -> dict[str, tuple[str, ...]]:
    """The names of each `ClassLabel`, or list of them, in a dataset's features. A nested one is `COLUMN.FIELD`."""
    if isinstance(feature, list) and feature:
        return list_class_names(feature[0], column)
    if not isinstance(feature, dict):
        return {}
    if feature.get("_type") == "ClassLabel":
        names = tuple(str(name).strip() for name in feature.get("names") or ())
        return {column: names} if names else {}
    if isinstance(feature.get("_type"), str):
        return list_class_names(feature.get("feature"), column)

    found = {}
    for key, inner in feature.items():
        found |= list_class_names(inner, f"{column}.{key}" if column else key)
    return found


def name_class(row: DataRow, column: str, index: int, rename: Mapping[str, str | None]) -> str | None:
    """Returns the label that `index` stands for in the `ClassLabel` `column` of `row`, or None for a hidden label.

    Args:
        rename: The mapping's field. Its keys may be names, or indices as long as those fit the row's file.

    Raises:
        DataError: The file has no name for `index`.
    """
    names = row.class_names[column]
    if index < 0:
        return rename.get(str(index))
    if index >= len(names):
        allowed = f"0 to {len(names) - 1}, or -1 for no label"
        raise DataError(row.locate(column), f"is {index}, for which its `ClassLabel` has no name", allowed=allowed)

    name = names[index] or str(index)
    renamed = rename.get(str(index), name)
    if renamed != name and not _has_other_order(names, rename):
        return renamed
    if name.isdecimal() and int(name) < len(names):  # in `rename`, this key is an index
        return name
    return rename.get(name, name)


def _has_other_order(names: Sequence[str], rename: Mapping[str, str | None]) -> bool:
    """Whether `rename` was written for another file: it gives one of `names` to other indices than the name's own."""
    by_index = {key: label for key, label in rename.items() if key.isdecimal()}
    labels = set(by_index.values())
    is_complete = len(labels) == len(by_index) > 1  # else it only merges classes into another
    for index, name in enumerate(names):
        own = by_index.get(str(index), None if is_complete and index >= len(by_index) else name)
        if name in labels and own != name:
            return True
    return False


def describe_renamed_class(row: DataRow, column: str, rename: Mapping[str, str | None] | None) -> str | None:
    """A note if the indices in `rename` and the names of the row's file disagree."""
    names = row.class_names.get(column, ())
    if not rename:
        return None
    if _has_other_order(names, rename):
        return "its `ClassLabel` has other indices than those in `rename`, so its own names are read"
    for index, name in enumerate(names):
        if (label := rename.get(str(index), name)) not in (name, None):
            return f"its class `{name}` is read as `{label}`, which `rename` gives to the index {index}"
    return None


def find_choice_index(row: DataRow, column: str) -> int | None:
    """The index of the choice that a `ClassLabel` points to, if its names are marks like `B, A, C`, in any order."""
    names = row.class_names.get(column)
    index = get_field(row.value, column)
    if not names or type(index) is not int or not 0 <= index < len(names) or any(len(name) != 1 for name in names):
        return None
    marks = sorted(names)
    if any(ord(second) - ord(first) != 1 for first, second in pairwise(marks)):
        return None
    return marks.index(names[index])
