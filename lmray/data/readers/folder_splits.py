"""Folders whose files or subfolders are named after splits, as on the Hugging Face Hub and from `save_to_disk`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

Split = Literal["train", "validation"]
_SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}


def select_split(folder: Path, files: Sequence[Path], split: Split) -> list[Path]:
    """The files of `split`. `validation` falls back to `test`, and files without a split name belong to `train`.
    Returns all files unless the folder has both training and held-out files."""
    splits = {file: find_split(file.relative_to(folder)) for file in files}
    present = set(splits.values())
    if "train" not in present or not present & {"validation", "test"}:
        return list(files)
    wanted = ("train", None) if split == "train" else ("validation" if "validation" in present else "test",)
    return [file for file in files if splits[file] in wanted]


def find_split(path: Path) -> str | None:
    """The last split name in the path wins: `training-data/test.jsonl` is a test file."""
    words = re.findall(r"[a-z]+", path.as_posix().lower())
    return next((_SPLITS[word] for word in reversed(words) if word in _SPLITS), None)
