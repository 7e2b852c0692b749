"""Prompts for batch inference, in a fixed order.

Sources are streamed once into a cache entry. One offset per row stays in memory; prompts are loaded lazily.
"""

from __future__ import annotations

import hashlib
import json
import os
from array import array
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import Any

import numpy as np

from lmray.common.redaction import shorten_url
from lmray.config import dump
from lmray.data.bad_rows import BadRowCollector, UnusableRowError, describe_counts, make_all_unusable_error
from lmray.data.base import DataRow, Example, Prompt
from lmray.data.base import Mapping as RowMapping
from lmray.data.caching.entries import load_or_build, map_arrays, save_arrays
from lmray.data.caching.lazy import LazySequence
from lmray.data.chat.contents import get_digest
from lmray.data.chat.template import find_features
from lmray.data.chat.turns import describe_type, read_column
from lmray.data.examples import code_digest
from lmray.data.images.columns import find_named_columns
from lmray.data.images.files import ImageFiles, check_unchanged, dump_turns, load_turns
from lmray.data.images.reader import ImageReader, list_key_inputs
from lmray.data.mappings.gateway_log import GatewayLog, describe_unread
from lmray.data.readers.sources import OpenedSource, open_source
from lmray.data.readers.unused_columns import UnusedColumns, check_cells
from lmray.data.reasoning import split_reasoning
from lmray.data.sources.detect import HEAD_ROWS, check_format, detect
from lmray.data.spec import READER_FIELDS, PromptSource, PromptSpec
from lmray.errors import DataError
from lmray.store.metrics.counter import ProgressCounter
from lmray.store.storage.files import sha256_json

ROWS_FILE = "prompts.jsonl"
OFFSETS_FILE = "starts.safetensors"


@dataclass(frozen=True)
class PromptRow:
    """One row to generate a completion for."""

    prompt: Prompt
    id: str | None = None
    adapter: str | None = None
    """The adapter that the row names. None: the job's adapter."""


class PromptDataset(LazySequence[PromptRow]):
    """All prompts of a job, in order."""

    def __init__(self, folder: Path, metadata: Mapping[str, Any]):
        check_unchanged(folder)
        self._file = open(folder / ROWS_FILE, "rb", buffering=0)  # noqa: SIM115
        self._starts = map_arrays(folder / OFFSETS_FILE)["starts"]
        self.digest: str = metadata["digest"]
        """Digest of the prompts in order, independent of their location."""
        self.has_chats: bool = metadata["has_chats"]
        """True if any prompt is a conversation and so needs a chat template."""
        self.first_image: str | None = metadata["first_image"]
        """Location of the first row with an image."""
        self.has_images = self.first_image is not None
        self.features = frozenset[str](metadata["held"])
        """The input of `lmray.data.chat.template.add_template_shims`."""
        self.formats: tuple[str, ...] = tuple(metadata["formats"])
        """One line per source, for the plan."""
        self.source_rows: dict[str, int] = metadata["source_rows"]
        self.adapters: dict[str, str] = metadata["adapters"]
        """Adapter name -> location of the first row that names it."""
        self.longest_reference: str = metadata["longest_reference"]
        """The longest completion that a row brings, with its reasoning. Empty if the rows have only prompts."""

    def __len__(self) -> int:
        return len(self._starts) - 1

    def item(self, index: int) -> PromptRow:
        start, stop = map(int, self._starts[index : index + 2])
        record = json.loads(os.pread(self._file.fileno(), stop - start, start))
        fields = record["asked"]
        tools = tuple(fields["tools"]) if fields["tools"] else None
        prompt = Prompt(load_turns(fields["messages"]), record["where"], tools, fields["text"])
        return PromptRow(prompt, fields["id"], fields["adapter"])


def read_prompts(spec: PromptSpec, *, takes_images: bool = False) -> PromptDataset:
    """Reads the prompts of `spec`. Raises DataError for missing, malformed or empty data, with the file, row and
    column, and for an image unless the model `takes_images`; CapacityError if the cache cannot be written."""
    columns = tuple(filter(None, (spec.id, spec.adapter)))  # a sheet may hide them
    opened = []
    for source in spec.sources:
        options = source.model_dump(include=READER_FIELDS)
        opened.append(open_source(source.source, source.mapping, **options, columns=columns, keeps_bad_cells=True))
    images = list_key_inputs(spec.sources, takes_images=takes_images)
    key = sha256_json([code_digest(), dump(spec), [source.inputs for source in opened], images])
    reader = _PromptReader(spec, opened, ImageFiles() if takes_images else None)
    return load_or_build("prompts", key, make=reader.make, read=PromptDataset)


class _PromptReader:
    """Reads the sources of one job."""

    def __init__(self, spec: PromptSpec, opened: list[OpenedSource], image_files: ImageFiles | None):
        self.spec = spec
        self.opened = opened
        self.image_files = image_files
        self.first_image: str | None = None
        self.bad_rows = BadRowCollector("error", can_skip=False)
        self.starts = array("q", [0])
        self.digest = hashlib.sha256()
        self.has_chats = False
        self.features = set[str]()
        self.adapters = dict[str, str]()
        self.source_rows = dict[str, int]()
        self.longest_reference = ""

    def make(self, folder: Path) -> dict[str, Any]:
        """Fills `folder` and returns the metadata that `PromptDataset` needs."""
        with ProgressCounter("read", None, unit="rows") as self.counter, open(folder / ROWS_FILE, "wb") as self.file:
            formats = [self._read_source(*source) for source in zip(self.spec.sources, self.opened, strict=True)]
        save_arrays({"starts": np.array(self.starts, dtype=np.int64)}, folder / OFFSETS_FILE)
        metadata = {"digest": self.digest.hexdigest(), "has_chats": self.has_chats, "held": sorted(self.features)}
        metadata["source_rows"] = self.source_rows
        metadata["longest_reference"] = self.longest_reference
        if self.image_files is not None:
            self.image_files.save(folder)
        return metadata | {"formats": formats, "adapters": self.adapters, "first_image": self.first_image}

    def _read_source(self, source: PromptSource, opened: OpenedSource) -> str:
        before = len(self.starts)
        where = f"data source `{source.source}`"
        head = list(islice(opened.rows, HEAD_ROWS))
        if not head:
            raise DataError(where, "is empty: it has no rows")
        mapping = opened.mapping or detect(head, require_completion=False).mapping
        images = ImageReader(mapping, head, source=source, opened=opened, files=self.image_files)
        named = dict[str, None]()
        columns = UnusedColumns(mapping.to_prompt, used=filter(None, (self.spec.id, self.spec.adapter)))
        unusable = Counter[str]()
        unread_fields = Counter[str]()
        num_empty = 0
        has_references = any(_read_reference(row, mapping) for row in head if mapping.accepts(row))

        for row in chain(head, opened.rows):
            if self._is_full():
                break
            check_cells(row, mapping.to_prompt, used=(self.spec.id, self.spec.adapter, *images.used_columns))
            if not mapping.accepts(row):
                continue
            try:
                prompt = _map_row(row, mapping, is_detected=opened.mapping is None)
            except UnusableRowError as error:
                unusable[error.reason] += 1
                continue
            named |= {column: None for column in find_named_columns(row) if row.value[column]}
            prompt = self._add(row, prompt, images)
            num_empty += _is_empty(prompt)
            columns.add(row)
            if has_references:
                self.longest_reference = find_longest([self.longest_reference, _read_reference(row, mapping)])
            if isinstance(mapping, GatewayLog):
                unread_fields.update(mapping.list_unread(row))

        images.check_column_seen()
        self.bad_rows.check(num_good=len(self.starts) - 1)
        count = len(self.starts) - before
        if not count and not self._is_full():
            if unusable:
                raise make_all_unusable_error(source.source, unusable)
            found = f"has no row that the mapping `{mapping.name}` accepts"
            raise DataError(where, found, hint="check whether the rows are blank")
        name = shorten_url(source.source)
        self.source_rows[name] = self.source_rows.get(name, 0) + count

        left_out = [f"{unusable.total()} more left out ({describe_counts(unusable)})"] if unusable else []
        empty = [f"{num_empty} of them with an empty prompt"] if num_empty else []
        counts = ", ".join([f"{count} rows", *empty, *left_out, *describe_unread(unread_fields)])
        line = f"{name}: {mapping.name}{images.describe()}; {counts}{self._describe_unread(images, named)}"
        known = {*named, *images.used_columns, *(value for _, value in mapping if isinstance(value, str))}
        unused = [f"column `{name}`" for name in columns.names if name not in known] + opened.notes
        line = "; ".join([line, *images.describe_unseen()])
        return f"{line}; unused: {', '.join(unused)}" if unused else line

    def _describe_unread(self, images: ImageReader, columns: Iterable[str]) -> str:
        """A note on the image `columns` that are not read."""
        read = (*images.used_columns, *dict(images.mapping).values(), self.spec.id, self.spec.adapter)
        if not (unread := ", ".join(f"`{column}`" for column in columns if column not in read)):
            return ""
        note = f"; the model does not see the column {unread}"
        if self.image_files is None:
            note += ": it takes only text"
        return note

    def _is_full(self) -> bool:
        return self.spec.max_rows is not None and len(self.starts) + self.bad_rows.count > self.spec.max_rows

    def _add(self, row: DataRow, prompt: Prompt, images: ImageReader) -> Prompt:
        """Writes `prompt`, and returns it with its images."""
        try:
            prompt = images.attach(row, prompt)
        except DataError as error:
            self.bad_rows.add(error)
        else:
            self._write(row, prompt)
        return prompt

    def _write(self, row: DataRow, prompt: Prompt) -> None:
        adapter = _read_name(row, self.spec.adapter)
        if adapter is not None:
            self.adapters.setdefault(adapter, row.where)
        self.has_chats = self.has_chats or prompt.text is None
        self.first_image = self.first_image or (row.where if prompt.images else None)
        self.features |= find_features(prompt.messages, prompt.tools)
        fields = {"messages": prompt.messages, "tools": prompt.tools, "text": prompt.text}
        fields |= {"id": _read_name(row, self.spec.id), "adapter": adapter}
        self.digest.update(_encode_line(fields))
        fields["messages"] = dump_turns(prompt.messages)
        self.starts.append(self.starts[-1] + self.file.write(_encode_line({"where": row.where, "asked": fields})))
        self.counter.update(len(self.starts) - 1)


def _map_row(row: DataRow, mapping: RowMapping, *, is_detected: bool) -> Prompt:
    try:
        return mapping.to_prompt(row)
    except DataError:
        if is_detected:
            check_format(row, mapping, require_completion=False)
        raise


def _read_reference(row: DataRow, mapping: RowMapping) -> str:
    try:
        return format_reference(mapping.to_example(row))
    except DataError:  # the row has only a prompt
        return ""


def format_reference(example: Example) -> str:
    """What a model writes for the last turn of `example`: its reasoning and its completion."""
    if not example.messages:
        return ""
    answer = example.messages[-1]
    return (answer.get("reasoning_content") or split_reasoning(answer["content"])[0]) + example.completion


def find_longest(texts: Iterable[str]) -> str:
    """The text with the most bytes, which predict tokens better than characters do. It has no lone surrogates."""
    return max((text.encode(errors="replace") for text in texts), key=len, default=b"").decode()


def _is_empty(prompt: Prompt) -> bool:
    return prompt.text is None and not any(
        turn["content"].strip() for turn in prompt.messages if turn["role"] != "system"
    )


def _read_name(row: DataRow, column: str | None) -> str | None:
    """The value of `column` as a string; None if it is empty or `column` is None."""
    value = None if column is None else read_column(row, column)
    if isinstance(value, (dict, list, bool)):
        raise DataError(row.locate(str(column)), f"holds {describe_type(value)}", allowed="a string or a number")
    return None if value in (None, "") else str(value).encode("utf-8", "replace").decode()  # no lone surrogates


def _encode_line(value: object) -> bytes:
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=get_digest)
    return text.encode("utf-8", "surrogatepass") + b"\n"
