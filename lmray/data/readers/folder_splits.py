"""Folders whose files or subfolders are named after splits, as the Hugging Face Hub and `save_to_disk` lay them out."""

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
    """The files of `split`; for `validation` those of `test` where there are none. Files that are named after no split
    belong to `train`. All files where the folder does not have both training and held-out ones."""
    splits = {file: _find_split(file.relative_to(folder)) for file in files}
    found = set(splits.values())
    if "train" not in found or not found & {"validation", "test"}:
        return list(files)
    wanted = ("train", None) if split == "train" else ("validation" if "validation" in found else "test",)
    return [file for file in files if splits[file] in wanted]


def _find_split(path: Path) -> str | None:
    """By the last such word in the path: `training-data/test.jsonl` is a test file."""
    words = re.findall(r"[a-z]+", path.as_posix().lower())
    return next((_SPLITS[word] for word in reversed(words) if word in _SPLITS), None)
