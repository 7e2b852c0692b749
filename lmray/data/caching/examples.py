"""Examples on disk: JSON lines plus a small index. Loaded lazily, so a dataset may exceed memory.

A row is mapped once. Only a plug-in's rows are stored as they are, and mapped whenever they are read, since its
examples may have values that JSON would change, such as a set.
"""

from __future__ import annotations

import hashlib
import json
import os
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import Any, cast

import numpy as np

from lmray.component_types import MAPPINGS
from lmray.config import Component
from lmray.config.plugins import allow_loaded_plugins
from lmray.data.base import ClassNames, DataRow, Example
from lmray.data.base import Mapping as RowMapping
from lmray.data.caching.digests import DIGEST_BYTES, ContentSpool, hash_conversation, hash_tokenizer_input
from lmray.data.caching.entries import map_arrays, save_arrays
from lmray.data.caching.lazy import LazySequence
from lmray.data.caching.parallel import decode_json, encode_json
from lmray.data.caching.row_locations import RowLocations, RowLocationsBuilder
from lmray.data.chat.contents import list_images
from lmray.data.images.files import drop_embedded, dump_turns, load_turns
from lmray.data.limits import MAX_ROW_BYTES, make_size_error
from lmray.data.question import Question

ROWS_FILE = "rows.jsonl"
INDEX_FILE = "numbers.safetensors"
_DEFAULTS = {one.name: one.default for one in fields(Example) if one.name not in ("messages", "where", "columns")}
"""The optional fields of an example. A line leaves out those that have these values."""
_dump_json = json.JSONEncoder(
    ensure_ascii=False, separators=(",", ":"), default=lambda value: str(drop_embedded(value))
).encode


class ExampleStore:
    """Random access to a folder written by `ExampleStoreWriter`, in insertion order."""

    def __init__(self, folder: Path, metadata: Mapping[str, Any]):
        self._file = open(folder / ROWS_FILE, "rb", buffering=0)  # noqa: SIM115
        arrays = map_arrays(folder / INDEX_FILE)
        self._starts = arrays["starts"]
        self.digests = arrays["digests"]
        self.locations = RowLocations(tuple(metadata["names"]), arrays["files"], arrays["rows"])
        self.decoder = RowDecoder(metadata)

    def __getitem__(self, index: int) -> Example:
        return self.decoder.decode(self.read_line(index), index, self.locations[index])

    def read_line(self, index: int) -> bytes:
        start, stop = self._starts[index : index + 2].tolist()
        return os.pread(self._file.fileno(), stop - start, start)

    def measure_lines(self, indices: np.ndarray) -> np.ndarray:
        """The bytes of each row at `indices`."""
        return self._starts[indices + 1] - self._starts[indices]


class RowDecoder:
    """Turns the lines of a store into examples. It can be pickled."""

    def __init__(self, metadata: Mapping[str, Any]):
        sources = metadata["sources"]
        self._class_names = metadata["class_names"]
        self._questions = {digest: _load_question(values) for digest, values in metadata["questions"].items()}
        self._source_starts = [source["first"] for source in sources]
        self._mappings = [_load_mapping(source["mapping"]) for source in sources]
        self._require_completion = [source.get("answered", True) for source in sources]
        self._assistant_only_loss = [source["assistant_only_loss"] for source in sources]

    def decode(self, line: bytes, index: int, where: str) -> Example:
        value = json.loads(line)
        if isinstance(value, list):
            return _load_example(value, where, self._questions)
        source = bisect_right(self._source_starts, index) - 1
        mapping = self._mappings[source]
        make = mapping.to_example if self._require_completion[source] else mapping.to_prompt_example
        row = DataRow(where, value, self.get_class_names(where))
        return set_loss_mask(make(row), assistant_only_loss=self._assistant_only_loss[source])

    def get_class_names(self, where: str) -> ClassNames:
        """The names of the `ClassLabel` columns in the file of the row at `where`."""
        return self._class_names.get(_get_file(where), {})

    def list_mappings(self, indices: np.ndarray) -> list[RowMapping]:
        """The mapping, named or detected, of each source that has a row at `indices`."""
        sources = np.unique(self.find_sources(indices))
        return [self._mappings[source] for source in sources.tolist()]

    def find_sources(self, indices: np.ndarray) -> np.ndarray:
        """The index of the source of each row at `indices`. The training sources come before the validation sources."""
        return np.searchsorted(self._source_starts, indices, side="right") - 1


def _get_file(where: str) -> str:
    return where.rpartition(":")[0]


def _dump_example(example: Example) -> list[Any]:
    optional = {name: value for name, default in _DEFAULTS.items() if (value := getattr(example, name)) != default}
    if example.rejected is not None:
        optional["rejected"] = dump_turns(example.rejected)
    if example.question is not None:  # it may have hundreds of choices, and is stored once
        optional["question"] = example.question.digest

    columns = dict(example.columns)
    if _has_images(example):  # their bytes are in files by now
        columns = drop_embedded(columns)
    return [columns, dump_turns(example.messages), optional]


def _load_example(record: list[Any], where: str, questions: Mapping[str, Question]) -> Example:
    columns, messages, optional = record
    for name, value in optional.items():
        if name == "rejected":
            optional[name] = load_turns(value)
        elif name == "question":
            optional[name] = questions[value]
        elif name == "other_documents":
            optional[name] = tuple(map(tuple, value))
        elif name in ("tools", "negatives"):
            optional[name] = tuple(value)
    return Example(load_turns(messages), where, columns, **optional)


def _load_question(values: Mapping[str, Any]) -> Question:
    choices = tuple(values["choices"])
    return Question(values["instructions"], choices, tuple(values["descriptions"]), values["list_choices"])


def _has_images(example: Example) -> bool:
    return bool(example.images or list_images(example.rejected or ()))


def _encode_line(value: object) -> bytes:
    return _dump_json(value).encode("utf-8", "surrogatepass") + b"\n"


def set_loss_mask(example: Example, *, assistant_only_loss: bool) -> Example:
    if example.assistant_only_loss == assistant_only_loss:
        return example
    return replace(example, assistant_only_loss=assistant_only_loss)


class StoredExamples(LazySequence[Example]):
    """A view of `store` at `indices`, which may repeat or omit examples."""

    def __init__(self, store: ExampleStore, indices: np.ndarray):
        self.store = store
        self.indices = indices

    def __len__(self) -> int:
        return len(self.indices)

    def item(self, index: int) -> Example:
        return self.store[int(self.indices[index])]

    def deduplicate(self) -> tuple[StoredExamples, np.ndarray | None]:
        if np.all(np.diff(self.indices) > 0):
            return self, None
        distinct, order = np.unique(self.indices, return_inverse=True)
        return StoredExamples(self.store, distinct), order


class CopiedExamples(LazySequence[Example]):
    """Examples with their lines in memory, for a process that cannot open the store."""

    def __init__(self, store: ExampleStore, indices: np.ndarray):
        self._decoder = store.decoder
        self._indices = indices.tolist()
        self._locations = store.locations.select(indices)
        self._lines = [store.read_line(index) for index in self._indices]

    def __len__(self) -> int:
        return len(self._lines)

    def item(self, index: int) -> Example:
        return self._decoder.decode(self._lines[index], self._indices[index], self._locations[index])


def copy_examples(examples: Sequence[Example], start: int, stop: int) -> Sequence[Example]:
    """A slice of `examples` that can be pickled."""
    if isinstance(examples, StoredExamples):
        return CopiedExamples(examples.store, examples.indices[start:stop])
    return examples[start:stop]


def select_examples(examples: Sequence[Example], is_selected: np.ndarray) -> Sequence[Example]:
    """The `examples` at which the Boolean mask `is_selected` is true. Stored examples stay on disk."""
    if isinstance(examples, StoredExamples):
        return StoredExamples(examples.store, examples.indices[is_selected])
    return [examples[index] for index in np.flatnonzero(is_selected).tolist()]


def deduplicate(examples: Sequence[Example]) -> tuple[Sequence[Example], np.ndarray | None]:
    """The distinct examples, and the inverse indices that restore the original order (None if nothing repeats)."""
    return examples.deduplicate() if isinstance(examples, StoredExamples) else (examples, None)


def get_locations(examples: Sequence[Example]) -> RowLocations:
    if isinstance(examples, StoredExamples):
        return examples.store.locations.select(examples.indices)
    return RowLocations.from_strings(example.where for example in examples)


def find_duplicates(others: Sequence[Example], examples: Sequence[Example]) -> np.ndarray:
    """Boolean mask of the `examples` that also occur verbatim in `others`, ignoring location and loss mask."""
    if not others:
        return np.zeros(len(examples), bool)  # avoids loading the examples
    known = {hash_conversation(example) for example in others}
    return np.fromiter((hash_conversation(example) in known for example in examples), bool, len(examples))


def hash_examples(examples: Sequence[Example]) -> str:
    """Digest of the tokenizer inputs of `examples`, in order."""
    digest = hashlib.sha256()
    if isinstance(examples, StoredExamples):
        for first in range(0, len(examples), 1 << 16):
            digest.update(examples.store.digests[examples.indices[first : first + (1 << 16)]].tobytes())
    else:
        for example in examples:
            digest.update(hash_tokenizer_input(example))
    return digest.hexdigest()


class ExampleStoreWriter:
    """Streams examples into `folder`."""

    def __init__(self, folder: Path):
        self.folder = folder
        self.sources = list[dict[str, Any]]()
        self._class_names = dict[str, ClassNames]()
        """By file, since the cells of a stored row are still indices."""
        self._questions = dict[str, dict[str, Any]]()
        """By digest."""
        self._locations = RowLocationsBuilder()
        self._has_plugin_mapping = False
        self._starts = array("q", [0])
        self._digests = bytearray()
        self._file = open(folder / ROWS_FILE, "wb")  # noqa: SIM115
        self._contents = ContentSpool(folder)

    def __enter__(self) -> ExampleStoreWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._contents.close()

    def __len__(self) -> int:
        return len(self._starts) - 1

    def begin_source(
        self, mapping: RowMapping, *, assistant_only_loss: bool = True, require_completion: bool = True
    ) -> None:
        """Starts a source whose rows `mapping` converts. Without `require_completion`, rows may be prompts only."""
        source = {"mapping": mapping.model_dump(mode="json"), "assistant_only_loss": assistant_only_loss}
        self.sources.append({"first": len(self), **source, "answered": require_completion})
        self._has_plugin_mapping = not type(mapping).__module__.startswith("lmray.")

    def add(self, row: DataRow, example: Example) -> None:
        keeps_row = self._has_plugin_mapping and not _has_images(example)  # reading an example must open no image
        line = _encode_line(row.value if keeps_row else _dump_example(example))
        # The limit is that of the row, whose text the line has twice.
        if len(line) > MAX_ROW_BYTES and len(_encode_line(drop_embedded(row.value))) > MAX_ROW_BYTES:
            raise make_size_error(row.where)
        self._file.write(line)
        self._starts.append(self._starts[-1] + len(line))
        self._locations.add(row.where)
        if row.class_names:
            self._class_names[_get_file(row.where)] = row.class_names
        if example.question is not None and example.question.digest not in self._questions:
            self._questions[example.question.digest] = asdict(example.question)
        self._digests += hash_tokenizer_input(example)
        self._contents.add(example)

    def export(self) -> dict[str, np.ndarray]:
        """All examples, for `extend`."""
        self._file.flush()
        locations = self._locations.build()
        return self._contents.export() | {
            "lines": np.fromfile(self.folder / ROWS_FILE, dtype=np.uint8),
            "line_ends": np.array(self._starts[1:]),
            "digests": np.array(self._digests, dtype=np.uint8),
            "names": encode_json(locations.names),
            "class_names": encode_json(self._class_names),
            "questions": encode_json(self._questions),
            "files": locations.files_M,
            "rows": locations.rows_M,
        }

    def extend(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Adds the examples that another writer exported."""
        self._file.write(arrays["lines"].data)
        self._starts.extend((arrays["line_ends"] + self._starts[-1]).tolist())
        self._locations.extend(RowLocations(decode_json(arrays["names"]), arrays["files"], arrays["rows"]))
        self._digests += arrays["digests"].tobytes()
        self._contents.extend(arrays)
        self._class_names |= decode_json(arrays["class_names"])
        self._questions |= decode_json(arrays["questions"])

    @property
    def digests(self) -> np.ndarray:
        """The `hash_tokenizer_input` of each example, as a row of bytes."""
        return np.frombuffer(self._digests, dtype=np.uint8).reshape(-1, DIGEST_BYTES)

    def digest(self, parts: Iterable[np.ndarray]) -> str:
        """Content digest of the examples at these indices, in order."""
        return self._contents.digest(parts)

    def finish(self) -> dict[str, Any]:
        """Writes the index and returns the metadata that `ExampleStore` needs."""
        self._file.close()
        locations = self._locations.build()
        arrays = {
            "starts": np.array(self._starts, dtype=np.int64),
            "digests": self.digests,
            "files": locations.files_M,
            "rows": locations.rows_M,
        }
        save_arrays(arrays, self.folder / INDEX_FILE)
        return {
            "names": list(locations.names),
            "sources": self.sources,
            "class_names": self._class_names,
            "questions": self._questions,
        }


def _load_mapping(values: Mapping[str, Any]) -> RowMapping:
    with allow_loaded_plugins():
        return cast(RowMapping, Component(MAPPINGS).decode(values))
