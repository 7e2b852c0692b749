"""Maps the rows of a source to examples and counts the others: row by row, or by merging shards from workers."""

from __future__ import annotations

import os
import tempfile
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from lmray.common.redaction import shorten_url
from lmray.config.places import data_cache_root
from lmray.data.bad_rows import BadRowCollector, UnusableRowError, describe_first_rows
from lmray.data.base import DataRow, Example, check_pair_differs
from lmray.data.base import Mapping as RowMapping
from lmray.data.caching.examples import ExampleStoreWriter, set_loss_mask
from lmray.data.caching.parallel import Arrays, decode_json, encode_json
from lmray.data.cells.row_choices import read_choices
from lmray.data.cells.text import list_names
from lmray.data.chat.conversations import ConversationIndex
from lmray.data.chat.template import TOOL_CALLS, TOOL_RESULT, TOOLS, find_features
from lmray.data.chat.turn_weights import has_false_label
from lmray.data.chat.turns import CHAT, has_null_content, parse_list
from lmray.data.fields import get_field, has_field
from lmray.data.images.reader import ImageReader
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.gateway_log import GatewayLog
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.provenance import read_parents
from lmray.data.readers.blocks import Piece, parse_pieces
from lmray.data.readers.unused_columns import UnusedColumns
from lmray.data.sources.detect import HEAD_ROWS, DetectedFormat, check_format
from lmray.data.spec import DataSource, EvalData
from lmray.data.splitting.fingerprints import FingerprintCollector
from lmray.data.splitting.split import get_group_id, get_label_id
from lmray.errors import DataError

MAX_LISTED = 3
_COUNTS = ("accepted", "skipped", "undesirable", "empty", "without_input", "generated")
"""The fields of `SourceStats` that are sums over its shards."""


@dataclass(frozen=True)
class RowOptions:
    """What the job needs of every row."""

    preferences: bool
    require_completion: bool
    eval: EvalData | None
    skips_bad_rows: bool = False


@dataclass(frozen=True)
class SourceState:
    """A source whose first rows have been read, with what is known of it so far."""

    source: DataSource
    stats: SourceStats
    columns: UnusedColumns
    is_detected: bool
    """The mapping was detected, not named."""

    def fork(self) -> SourceState:
        """The state from which a shard of the source starts. It can be pickled."""
        stats = SourceStats(self.stats.detected, self.stats.images.fork(), num_rows=HEAD_ROWS)
        return replace(self, stats=stats, columns=self.columns.fork())


class RowMapper:
    """Writes the examples of rows to `writer`, and keeps a few bytes of each for the split."""

    def __init__(self, options: RowOptions, writer: ExampleStoreWriter, bad_rows: BadRowCollector):
        self.options = options
        self.writer = writer
        self.bad_rows = bad_rows
        self.split = options.eval if options.eval is not None and options.eval.split is not None else None
        self.groups = array("Q")
        self.labels = array("Q")
        """Empty unless the split is stratified."""
        self.fingerprints = FingerprintCollector()
        self.empty = array("q")
        self.has_chats = False
        self.features = set[str]()
        self.empty_rows = list[str]()
        self.without_input = array("q")
        """The examples that have a completion and an empty prompt."""
        self.parents = dict[int, tuple[int, ...]]()
        """The parents of each model-generated example, by its index."""
        self.conversations = ConversationIndex()
        """The rows of logs since the last `take_redundant`."""

    def add(self, row: DataRow, state: SourceState) -> None:
        stats = state.stats
        stats.num_rows += 1
        if not stats.detected.mapping.accepts(row):
            stats.skipped += 1
            return
        try:
            example = self._to_example(row, state)
        except UnusableRowError as error:
            stats.unusable[error.reason] += 1
            self.conversations.add_flawed(error.turns, error.tools)
            return
        except DataError as error:
            self.bad_rows.add(error)
            if stats.num_rows >= HEAD_ROWS and not stats.accepted:
                self.bad_rows.check_head()
            return
        if example is None:
            stats.undesirable += 1
            return
        example = set_loss_mask(example, assistant_only_loss=state.source.assistant_only_loss)
        state.columns.add(row)
        self._track_example(row, example, stats)
        if isinstance(stats.detected.mapping, GatewayLog):
            stats.unread_fields.update(stats.detected.mapping.list_unread(row))
            self.conversations.add(len(self.writer), example)
        self.writer.add(row, example)

    def describe_empty_rows(self) -> str | None:
        """Names the first rows with an empty completion, and counts the others. None if there is no such row."""
        if not self.empty:
            return None
        named = describe_first_rows(self.empty_rows, len(self.empty))
        return f"rows with an empty completion would be dropped: {named}"

    def take_redundant(self) -> dict[str, np.ndarray]:
        """The indices of the logs' examples that add nothing to others, by reason. Later rows are compared anew."""
        redundant = self.conversations.find_redundant()
        self.conversations = ConversationIndex()
        return redundant

    def _to_example(self, row: DataRow, state: SourceState) -> Example | None:
        """The example of `row`; None for a row that is labeled as undesirable."""
        mapping = state.stats.detected.mapping
        require_completion = self.options.require_completion
        if state.is_detected and state.stats.num_rows <= HEAD_ROWS:
            check_format(row, mapping, require_completion=require_completion)
        example = _map_row(row, mapping, is_detected=state.is_detected, require_completion=require_completion)
        if self.options.skips_bad_rows:
            _check_null_contents(row, mapping)
        example = state.stats.images.attach(row, example)
        if example.has_empty_completion or _lacks_input(row, example, mapping):
            self._check_empty_row(row, example, state)
        if self.options.preferences:
            check_pair_differs(example)
        elif has_false_label(example, mapping):
            return None
        else:
            _check_supervised(example)
        self.groups.append(get_group_id(example, self.split) if self.split else 0)
        if self.split and self.split.stratify:
            self.labels.append(get_label_id(example))
        return example

    def _check_empty_row(self, row: DataRow, example: Example, state: SourceState) -> None:
        """Raises DataError if `row`, whose prompt or completion is empty, is a bad row instead."""
        mapping = state.stats.detected.mapping
        require_completion = self.options.require_completion
        if state.is_detected and None in row.value.values():  # a table's row in another format has nulls here
            check_format(row, mapping, require_completion=require_completion)

        # Stored runs have skipped these rows before the split. To drop them after it would move their validation sets.
        if self.options.skips_bad_rows:
            inputs, answers = _list_text_columns(row, mapping)
            if len(inputs) > 1 and _lacks_input(row, example, mapping):
                raise DataError(row.where, f"has no text in the columns {', '.join(inputs)}")
            columns = [*(inputs if len(inputs) == 1 else ()), *(answers if require_completion else ())]
            for column in columns:
                if has_field(row.value, column) and get_field(row.value, column) is None:
                    raise DataError(row.locate(column), "holds nothing")

    def _track_example(self, row: DataRow, example: Example, stats: SourceStats) -> None:
        index = len(self.writer)
        features = find_features(example.messages, example.tools)
        stats.accepted += 1
        stats.has_tools = stats.has_tools or not features.isdisjoint((TOOLS, TOOL_CALLS, TOOL_RESULT))
        self.has_chats = self.has_chats or example.text is None
        self.features |= features
        self.fingerprints.add(example)
        if (parents := read_parents(example.columns)) is not None:
            stats.generated += 1
            self.parents[index] = parents
        if self.options.require_completion and example.has_empty_completion:
            stats.empty += 1
            self.empty.append(index)
            self.empty_rows += [example.where][: MAX_LISTED - len(self.empty_rows)]
        elif _lacks_input(row, example, stats.detected.mapping):
            stats.without_input += 1
            self.without_input.append(index)

    def export(self, state: SourceState) -> Arrays:
        """All that was found in one shard, for `merge`."""
        facts = {
            "counts": {name: getattr(state.stats, name) for name in _COUNTS},
            "unusable": state.stats.unusable,
            "unread_fields": state.stats.unread_fields,
            "has_tools": state.stats.has_tools,
            "has_chats": self.has_chats,
            "features": sorted(self.features),
            "empty_rows": self.empty_rows,
            "parents": list(self.parents.items()),
            "bad_rows": self.bad_rows.export(),
            "columns": state.columns.names,
            "images": state.stats.images.export(),
            "folders": _list_folders(state.source),
        }
        arrays = {"groups": np.array(self.groups), "labels": np.array(self.labels), "empty": np.array(self.empty)}
        arrays["without_input"] = np.array(self.without_input)
        arrays |= self.fingerprints.export()
        return self.writer.export() | self.conversations.export() | arrays | {"facts": encode_json(facts)}

    def merge(self, shard: Arrays, state: SourceState) -> bool:
        """Adds the next `shard` of the source. False, and nothing is added, if its rows must be mapped here: the worker
        failed, met a new column, or did not see the image files that this process sees."""
        if not shard:
            return False
        facts = decode_json(shard["facts"])
        stats = state.stats
        first = len(self.writer)
        has_other_paths = facts["images"]["files"] and facts["folders"] != _list_folders(state.source)
        if has_other_paths or not state.columns.knows(facts["columns"]) or not stats.images.merge(facts["images"]):
            return False
        for name, count in facts["counts"].items():
            setattr(stats, name, getattr(stats, name) + count)
        stats.unusable.update(facts["unusable"])
        stats.unread_fields.update(facts["unread_fields"])
        stats.has_tools = stats.has_tools or facts["has_tools"]
        self.has_chats = self.has_chats or facts["has_chats"]
        self.features.update(facts["features"])
        self.empty_rows += facts["empty_rows"][: MAX_LISTED - len(self.empty_rows)]
        self.without_input.extend((first + shard["without_input"]).tolist())
        self.parents |= {first + index: tuple(parents) for index, parents in facts["parents"]}
        self.bad_rows.merge(facts["bad_rows"])
        self.groups.extend(shard["groups"].tolist())
        self.labels.extend(shard["labels"].tolist())
        self.fingerprints.merge(shard)
        self.empty.extend((first + shard["empty"]).tolist())
        self.conversations.merge(shard, first)
        self.writer.extend(shard)
        return True


def map_shard(options: RowOptions, start: SourceState, pieces: Iterable[Piece]) -> Arrays:
    """A worker's part: parses and maps one shard. `start` is a fork of the source's state."""
    state = start.fork()
    bad_rows = BadRowCollector("skip")
    with tempfile.TemporaryDirectory() as folder, ExampleStoreWriter(Path(folder)) as writer:
        writer.begin_source(state.stats.detected.mapping)
        mapper = RowMapper(options, writer, bad_rows)
        for row in parse_pieces(pieces, bad_rows.add):
            mapper.add(row, state)
        return mapper.export(state)


def _list_folders(source: DataSource) -> list[str]:
    """What the paths of image files start from in this process."""
    return [os.path.abspath(shorten_url(source.source)), os.path.expanduser("~"), str(data_cache_root())]


def _map_row(row: DataRow, mapping: RowMapping, *, is_detected: bool, require_completion: bool) -> Example:
    try:
        return mapping.to_example(row) if require_completion else mapping.to_prompt_example(row)
    except DataError:
        if is_detected:
            check_format(row, mapping, require_completion=require_completion)
        raise


def _lacks_input(row: DataRow, example: Example, mapping: RowMapping) -> bool:
    """Whether `example` has an answer to nothing. Only in a list of turns may a system message be the input."""
    if isinstance(mapping, GatewayLog):  # a log's rows are left out by its own rules
        return False
    turns = example.messages
    if isinstance(mapping, Columns | Alpaca | Preference):
        turns = [turn for turn in turns if turn["role"] != "system"]
    if len(turns) != 2 or example.tools:
        return False
    text = turns[0]["content"].strip()
    if isinstance(mapping, Columns) and mapping.choices is not None:  # they are listed below the question
        return text == read_choices(row, list_names(mapping.choices)).render()
    return not text


def _check_null_contents(row: DataRow, mapping: RowMapping) -> None:
    """Raises DataError for a turn with a null content, since stored runs have skipped such rows before the split."""
    if isinstance(mapping, Messages):
        column = mapping.column
        dialect = CHAT
    elif isinstance(mapping, Sharegpt):
        column = mapping.conversations
        dialect = mapping.dialect
    else:
        return
    where = row.locate(column)
    for number, turn in enumerate(parse_list(get_field(row.value, column), where), start=1):
        if has_null_content(turn, dialect):
            raise DataError(f"{where}, turn {number}", "content is nothing", allowed="text")


def _list_text_columns(row: DataRow, mapping: RowMapping) -> tuple[Sequence[str], Sequence[str]]:
    """The columns from which `mapping` reads the prompt of `row`, and those of a completion that is no label."""
    if isinstance(mapping, Columns):
        is_label = mapping.choices or mapping.rename or mapping.completion in row.class_names
        return mapping.input_columns, () if is_label else (mapping.completion,)
    if isinstance(mapping, Decision):
        return mapping.input_columns, ()
    if isinstance(mapping, Alpaca):
        return (mapping.instruction,), (mapping.output,)
    if isinstance(mapping, Preference):
        return (mapping.prompt,), (mapping.chosen, mapping.completion)
    return (), ()


def _check_supervised(example: Example) -> None:
    if example.is_preference:
        method = "`method: dpo` for pairs" if example.label is None else "`method: kto` for labeled rows"
        hint = f"use {method}, or train on the chosen ones: `mapping: {{name: preference, use: chosen}}`"
        label_note = "" if example.label is None else f" (`label: {str(example.label).lower()}`)"
        found = f"is a preference row{label_note}, which supervised training cannot use"
        raise DataError(example.where, found, allowed="conversations or text for supervised training", hint=hint)


@dataclass
class SourceStats:
    """Row counts and findings of one source."""

    detected: DetectedFormat
    images: ImageReader
    num_rows: int = 0
    """Rows that this process has parsed, which tells whether the next is among the first."""
    accepted: int = 0
    filtered: int = 0
    """Rows that the source's `filter` leaves out. They do not count as read, since another source may read them."""
    skipped: int = 0
    """Rows that the mapping does not accept."""
    undesirable: int = 0
    """Rows labeled as undesirable."""
    unreadable: int = 0
    unusable: Counter[str] = field(default_factory=Counter)
    """Rows that the mapping leaves out, by reason."""
    redundant: Counter[str] = field(default_factory=Counter)
    """Accepted rows of a log that add nothing to others, by reason. They are dropped before the split."""
    empty: int = 0
    """Accepted rows with an empty completion. They are dropped after the split, so that they do not shift it."""
    without_input: int = 0
    """Accepted rows with a completion and an empty prompt, which are dropped like the `empty` ones."""
    generated: int = 0
    """Accepted rows that are model-generated."""
    excluded: int = 0
    """Model-generated rows that are dropped, because they or their parents are in the validation set."""
    omitted: int = 0
    """Training rows outside `train_fraction`."""
    unused_columns: Sequence[str] = ()
    has_tools: bool = False
    unread: str | None = None
    """A note on content that the mapping ignores."""
    unread_fields: Counter[str] = field(default_factory=Counter)
    """The accepted rows of a log with a field that the model does not see, by field."""

    @property
    def left_out(self) -> Counter[str]:
        return self.unusable + self.redundant

    @property
    def usable(self) -> int:
        return self.accepted - self.redundant.total() - self.empty - self.without_input - self.excluded - self.omitted

    @property
    def format(self) -> str:
        """The source's format in words, for example `messages with tools, could also be read as text`."""
        tools = " with tools" if self.has_tools else ""
        also = f", could also be read as {', '.join(self.detected.alternatives)}" if self.detected.alternatives else ""
        return f"{self.detected.mapping.name}{tools}{self.images.describe()}{also}"
