"""Folders whose files or subfolders are named after splits, as on the Hugging Face Hub and from `save_to_disk`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile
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


def find_held_out_files(names: Sequence[str]) -> dict[str, str]:
    """The paths, URLs or Hub splits among `names` that are validation or test data, each with its split.

    A split name counts if another of `names` is called `train`, if it is a file's whole name, or if it is all that
    tells two files apart: `dev_tickets.csv` beside `ops_tickets.csv` is no validation set. None are returned if nothing
    would be left to train on.
    """
    # Folders that all share, like `test_run/`, say nothing of any file.
    folders = zip(*(Path(name).parent.parts for name in names), strict=False)
    num_shared = sum(1 for _ in takewhile(lambda parts: len(set(parts)) == 1, folders))
    splits = {name: find_split(Path(*Path(name).parts[num_shared:])) for name in names}
    words = {name: _list_words(name) for name in names}
    held_out = {}
    for name, split in splits.items():
        rest = [word for word in words[name] if word not in _SPLITS]
        is_meant = "train" in splits.values() or not rest or any(words[one] == rest for one in names if not splits[one])
        if split in ("validation", "test") and is_meant:
            held_out[name] = split
    return held_out if len(held_out) < len(splits) else {}


def find_whole_name(name: str) -> str | None:
    """`validation` or `test`, if the last part of the path `name` has no other word than a name of that split."""
    words = _list_words(name)
    split = _SPLITS.get(words[0]) if len(words) == 1 else None
    return None if split == "train" else split


def _list_words(name: str) -> list[str]:
    """The words of a file's name, without its suffixes and the numbers of a shard: `test-00001-of-00002.parquet`."""
    words = re.findall(r"[^\W\d_]+", Path(name).name.partition(".")[0].lower())
    return [word for word in words if word != "of"]


def find_split(path: Path) -> str | None:
    """The last split name in the path wins: `training-data/test.jsonl` is a test file."""
    words = re.findall(r"[a-z]+", path.as_posix().lower())
    return next((_SPLITS[word] for word in reversed(words) if word in _SPLITS), None)
