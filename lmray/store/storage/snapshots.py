"""Snapshots: data from a program's memory, as a file of the store that is named by its content.

A snapshot is `snapshots/DIGEST/rows.jsonl` or `rows.parquet`. The empty file `used` beside it is rewritten whenever the
snapshot is taken again. The rows are not, because their modification time is a part of the keys of cached tokens.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from lmray.store.storage.files import sha256_file
from lmray.store.storage.store import Store

FOLDER = "snapshots"
JSON_FILE = "rows.jsonl"
PARQUET_FILE = "rows.parquet"
USED_FILE = "used"
DIGEST_LENGTH = 32
_KEY = re.compile(rf"{FOLDER}/([0-9a-f]{{{DIGEST_LENGTH}}})/(?:rows\.jsonl|rows\.parquet|{USED_FILE})")


def store_snapshot(store: Store, file: Path) -> str:
    """Copies `file`, a JSON_FILE or PARQUET_FILE, into `store`. Returns its path or URL there."""
    digest = sha256_file(file)
    folder = f"{FOLDER}/{digest[:DIGEST_LENGTH]}"
    key = f"{folder}/{file.name}"
    store.put(f"{folder}/{USED_FILE}", b"")  # first, so that a garbage collection spares the rows from now on
    if store.digest(key) != digest:
        store.put(key, file)
    return f"{store.location}/{key}"


def find_snapshots(text: str) -> list[str]:
    """The digests of the snapshots that a path or a whole document names."""
    return _KEY.findall(text)


def choose_unused(stamps: Mapping[str, Sequence[int | str]], *, before: float, needed: Collection[str]) -> list[str]:
    """The keys of the snapshots that were last taken `before`, and are not `needed`. `stamps`: those below FOLDER."""
    keys_by_digest = defaultdict[str, list[str]](list)
    for key in stamps:
        if match := _KEY.fullmatch(key):  # a store may lie in a folder with a user's own `snapshots`
            keys_by_digest[match[1]].append(key)

    unused = []
    for digest, keys in keys_by_digest.items():
        taken_at = max(int(stamps[key][0]) for key in keys) / 1e9
        if taken_at < before and digest not in needed:
            unused += keys
    return unused
