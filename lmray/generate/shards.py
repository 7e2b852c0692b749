"""Shards: groups of rows that are generated together and written atomically.

The data file goes to the output folder, then a record to the run folder. A shard without a valid record is redone.
"""

from __future__ import annotations

import io
import json
import os
import platform
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from lmray.common.folders import make_folder
from lmray.common.logs import get_logger
from lmray.errors import CheckpointError, LmrayError
from lmray.store.storage.files import keep_if_edited, remove_abandoned, sha256_file, write_atomic, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record

_CHOICE = pa.struct([("index", pa.int64()), ("text", pa.string()), ("finish_reason", pa.string())])
SCHEMA = pa.schema(
    [
        ("index", pa.int64()),
        ("id", pa.string()),
        ("adapter", pa.string()),
        ("choices", pa.list_(_CHOICE)),
        ("usage", pa.struct([("prompt_tokens", pa.int64()), ("completion_tokens", pa.int64())])),
        ("error", pa.string()),
    ]
)
"""The schema of an output row."""
_IMAGES = pa.field("images", pa.list_(pa.string()))
"""A further column of every row, if any prompt of the run has an image."""
OutputRow = dict[str, Any]
logger = get_logger(__name__)


@dataclass(frozen=True)
class ShardRecord:
    """The record of a finished shard."""

    index: int
    rows: int
    errors: int
    prompt_tokens: int
    completion_tokens: int
    began: float
    """The Unix time at which work on the shard began."""
    ended: float
    files: Mapping[str, Mapping[str, Any]]
    """`{name: {sha256, bytes}}`."""


class ShardStore:
    """The shards of a run on disk."""

    def __init__(self, run: Path, answers: Path, *, num_rows: int, size: int, suffixes: Sequence[str] = ("jsonl",)):
        self.folder = run / "shards"
        self.output_folder = answers
        self.num_rows = num_rows
        self.size = size
        self.suffixes = tuple(suffixes)

    def __len__(self) -> int:
        return -(-self.num_rows // self.size)

    def rows(self, index: int) -> range:
        """The row indices of shard `index`."""
        return range(index * self.size, min((index + 1) * self.size, self.num_rows))

    def find_finished(self) -> dict[int, ShardRecord]:
        """The records of all shards whose files match them, by index."""
        return {index: record for index in range(len(self)) if (record := self._read_record(index)) is not None}

    def read_rows(self) -> Iterator[OutputRow]:
        """The output rows of all shards. Raises like `read_shard`."""
        for index in range(len(self)):
            yield from self.read_shard(index)

    def read_shard(self, index: int) -> Iterator[OutputRow]:
        """The output rows of a shard, from its JSON lines. Raises CheckpointError if it is not finished."""
        path = self.output_folder / f"part-{index:06d}.jsonl"
        if self._read_record(index) is None:
            raise CheckpointError(str(path), "is missing or was changed", hint="run the same command again")
        return map(json.loads, path.read_bytes().splitlines())

    def clean_up(self) -> None:
        """Reset attempt counts and remove leftovers of killed writers. The caller must be the only active run."""
        for folder in (self.folder, self.output_folder):
            make_folder(folder)
            remove_abandoned(folder)
        for path in self.folder.glob("*.attempts"):
            path.unlink(missing_ok=True)

    def record_attempt(self, index: int, *, max_failures: int) -> None:
        """Record an attempt at shard `index`. Raises LmrayError once more than `max_failures` workers died on it."""
        path = self._path(index, "attempts")
        attempts = path.read_text(encoding="utf-8") if path.is_file() else ""
        failed = attempts.count("\n")
        if failed > max_failures:
            rows = self.rows(index)
            where = f"shard {index} (rows {rows.start} to {rows.stop - 1})"
            hint = "if out of memory, lower `engine.max_batch_size`; `resources.max_failures` allows more attempts"
            raise LmrayError(where, f"{failed} workers died while generating it", hint=hint)
        write_atomic(path, f"{attempts}{platform.node()} {os.getpid()}\n")

    def write(self, index: int, outputs: Sequence[OutputRow], *, began: float, ended: float) -> ShardRecord:
        """Write the output rows of shard `index`, then its record, which marks it as finished."""
        files = {}
        for suffix in self.suffixes:
            path = self.output_folder / f"part-{index:06d}.{suffix}"
            self._keep_if_edited(index, path)
            write_atomic(path, _WRITERS[suffix](outputs))
            files[path.name] = _describe_file(path)
        record = ShardRecord(
            index=index,
            rows=len(outputs),
            errors=sum(row["error"] is not None for row in outputs),
            prompt_tokens=sum(row["usage"]["prompt_tokens"] for row in outputs),
            completion_tokens=sum(row["usage"]["completion_tokens"] for row in outputs),
            began=began,
            ended=ended,
            files=files,
        )
        write_json(self._path(index, "json"), with_format(asdict(record)))
        self._path(index, "attempts").unlink(missing_ok=True)
        return record

    def _keep_if_edited(self, index: int, path: Path) -> None:
        """Copies an output file of shard `index` that has changed since the shard finished, before it is replaced."""
        try:
            digest = json.loads(self._path(index, "json").read_bytes())["files"][path.name]["sha256"]
        except (FileNotFoundError, ValueError, TypeError, KeyError):  # the shard has never finished
            return
        if copy := keep_if_edited(path, digest):
            logger.warning(f"{path} was changed, and is written again; the changed file is kept as {copy.name}")

    def _path(self, index: int, suffix: str) -> Path:
        return self.folder / f"{index:06d}.{suffix}"

    def _read_record(self, index: int) -> ShardRecord | None:
        """The shard's record, if it is valid."""
        names = {f"part-{index:06d}.{suffix}" for suffix in self.suffixes}
        path = self._path(index, "json")
        try:
            record = ShardRecord(**upgrade_record(json.loads(path.read_text(encoding="utf-8")), str(path)))
            actual = {name: _describe_file(self.output_folder / name) for name in names}
        except (OSError, ValueError, TypeError):
            return None
        return record if record.index == index and record.files == actual else None


def busy_seconds(records: Sequence[ShardRecord]) -> float:
    """Wall-clock time during which at least one shard was running, over all attempts and workers."""
    total = 0.0
    until = float("-inf")
    for began, ended in sorted((record.began, record.ended) for record in records):
        total += max(0.0, ended - max(began, until))
        until = max(until, ended)
    return total


def _describe_file(path: Path) -> dict[str, Any]:
    return {"sha256": sha256_file(path), "bytes": path.stat().st_size}


def _to_jsonl(outputs: Sequence[OutputRow]) -> bytes:
    lines = (json.dumps(row, ensure_ascii=False, separators=(",", ":")) + "\n" for row in outputs)
    return "".join(lines).encode("utf-8", "replace")


def _to_parquet(outputs: Sequence[OutputRow]) -> bytes:
    schema = SCHEMA.append(_IMAGES) if any(_IMAGES.name in row for row in outputs) else SCHEMA
    table = pa.Table.from_pylist(list(outputs), schema=schema)
    file = io.BytesIO()
    pq.write_table(table, file)
    return file.getvalue()


_WRITERS = {"jsonl": _to_jsonl, "parquet": _to_parquet}
