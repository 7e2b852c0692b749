"""Builds a job's dataset: reads every source, maps rows to examples, splits off the validation set, applies weights.

Sources are streamed once into a cache entry; about fifty bytes per row stay in memory. Large ones are mapped in
shards: see `lmray.data.caching.parallel`.
"""

from __future__ import annotations

import hashlib
import math
import pickle
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

import numpy as np

from lmray.common.redaction import shorten_url
from lmray.config import dump
from lmray.config.writer import to_inline_yaml
from lmray.data.bad_rows import BadRowCollector, SkippedRows, describe_counts, make_all_unusable_error
from lmray.data.base import DataRow, Example
from lmray.data.caching import parallel
from lmray.data.caching.digests import hash_splits
from lmray.data.caching.entries import get_shard_folder, load_or_build, map_arrays, save_arrays
from lmray.data.caching.examples import ExampleStore, ExampleStoreWriter, StoredExamples, deduplicate
from lmray.data.cells.row_filter import FilteredRows
from lmray.data.chat.conversations import is_among
from lmray.data.chat.template import find_features
from lmray.data.chat.turn_weights import find_label_columns
from lmray.data.columns.kinds import GUESS_ROWS, Column
from lmray.data.columns.marks import is_named_split, marks_split, read_split
from lmray.data.images.files import check_unchanged
from lmray.data.images.reader import ImageReader, TakesImages, list_key_inputs, make_image_files
from lmray.data.label_counts import count_labels
from lmray.data.mappings.gateway_log import GatewayLog, describe_unread
from lmray.data.provenance import COLUMN as PROVENANCE
from lmray.data.readers.blocks import Piece, ReadFailure, iter_batches, measure_piece, parse_pieces
from lmray.data.readers.folder_splits import Split, find_held_out_files
from lmray.data.readers.sources import OpenedSource, open_source
from lmray.data.readers.unused_columns import UnusedColumns
from lmray.data.sources.detect import HEAD_ROWS, DetectedFormat, find_format
from lmray.data.sources.row_mapper import MAX_LISTED, RowMapper, RowOptions, SourceState, SourceStats, map_shard
from lmray.data.sources.sampling import draw_sample, is_sampling
from lmray.data.sources.source_rows import inherit_mappings
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec
from lmray.data.splitting.content_split import NO_ID
from lmray.data.splitting.fingerprints import NO_FINGERPRINTS, join_fingerprints
from lmray.data.splitting.group_ids import hash_group
from lmray.data.splitting.split import apply_weight, find_relatives, select_fraction, select_real_validation
from lmray.errors import ConfigError, DataError
from lmray.store.metrics.counter import ProgressCounter
from lmray.store.storage.files import sha256_file, sha256_json

SPLITS_FILE = "parts.safetensors"


@dataclass(frozen=True)
class DatasetSummary:
    """Dataset properties that are available without loading the examples."""

    digest: str
    has_chats: bool
    features: frozenset[str] = frozenset()
    """Conversation features that a chat template may not support; see `lmray.data.chat.template`."""
    has_images: bool = False


@dataclass(frozen=True)
class DatasetSplits:
    """The disjoint training and validation examples of a job."""

    train: Sequence[Example]
    eval: Sequence[Example]
    formats: tuple[str, ...]
    """One line per source for the plan: its format, its row count and how the rows are used."""
    mixture: tuple[tuple[str, int], ...] = ()
    """Each source with its number of distinct examples in `train`, in the order of `train`."""
    summary: DatasetSummary | None = None
    skipped_rows: SkippedRows | None = None
    """Unreadable rows that were skipped."""
    num_read: int = 0
    """Total rows in all sources."""
    dropped: Mapping[str, int] = field(default_factory=dict)
    """Number of rows that are in neither split, by reason."""
    findings: Mapping[str, Any] = field(default_factory=dict)
    """`unused_columns` by source, `empty_rows`, `notes` on unread files, `commits` of Hub datasets by source,
    `overlap`: the number of validation rows whose input also occurs in training, and that of `generated` rows;
    `is_split_by_position` if such a split has caused an overlap;
    warnings of `unseen_images`, of training rows that are `marked` as test data, and of the rows of logs that are
    `left_out`; the first rows `without_input`, and the `promptless` sources, which have only such rows."""
    samples: Sequence[Mapping[str, Any]] = ()
    """Empty unless the rows are a sample. For each `source`: its `rows`, those `sampled`, and its `files`."""
    fingerprints: np.ndarray = field(default_factory=NO_FINGERPRINTS.copy, compare=False, repr=False)
    """The distinct fingerprints of the turns in `train`; see `lmray.data.splitting.fingerprints`."""
    source_rows: Mapping[str, int] = field(default_factory=dict)
    """The rows of each source, by which a changed job says what has grown."""
    omitted_twins: np.ndarray = field(default_factory=NO_FINGERPRINTS.copy, compare=False, repr=False)
    """The fingerprints of the rows of `eval` whose twins only `train_fraction` or a weight keeps out of `train`."""

    @property
    def digest(self) -> str:
        """Digest of the JSON content of both splits, in order. Part of the run key."""
        return self.summary.digest if self.summary else hash_splits((self.train, self.eval))

    @cached_property
    def label_counts(self) -> tuple[Counter[str], Counter[str]]:
        """The rows of each label in `train` and in `eval`. A row counts once, whatever its weight."""
        return count_labels(deduplicate(self.train)[0]), count_labels(self.eval)

    @property
    def has_chats(self) -> bool:
        """True if any example is a conversation and so needs a chat template."""
        if self.summary:
            return self.summary.has_chats
        return any(example.text is None for example in chain(self.train, self.eval))

    @property
    def has_images(self) -> bool:
        if self.summary:
            return self.summary.has_images
        return any(example.images for example in chain(self.train, self.eval))

    @property
    def features(self) -> frozenset[str]:
        """The input of `lmray.data.chat.template.add_template_shims`."""
        if self.summary:
            return self.summary.features
        features = (find_features(example.messages, example.tools) for example in chain(self.train, self.eval))
        return frozenset(chain.from_iterable(features))


def read_examples(
    spec: DataSpec,
    *,
    preferences: bool = False,
    require_completion: bool = True,
    takes_images: TakesImages = False,
    max_rows: int | None = None,
) -> DatasetSplits:
    """Reads all examples of `spec`. `preferences` allows preference rows; without `require_completion`, rows may be
    prompts only. Unless the model `takes_images`, a row with an image is a bad row. `max_rows` limits each source.

    The validation split is taken first, then each source's weight is applied to the rest. Raises DataError for missing,
    malformed or empty data, with the file, row and column; CapacityError if the cache cannot be written.
    """
    reader = _DatasetReader(
        inherit_mappings(spec),
        preferences=preferences,
        require_completion=require_completion,
        takes_images=takes_images,
        max_rows=max_rows,
    )
    return load_or_build(*reader.entry, make=reader.make, read=_load_splits)


def _load_splits(folder: Path, metadata: Mapping[str, Any]) -> DatasetSplits:
    check_unchanged(folder)
    store = ExampleStore(folder, metadata)
    splits = map_arrays(folder / SPLITS_FILE)
    train, validation = (StoredExamples(store, splits[name]) for name in ("train", "eval"))
    mixture = tuple((name, count) for name, count in metadata["mixture"])
    summary = DatasetSummary(
        metadata["digest"], metadata["has_chats"], frozenset(metadata["held"]), metadata["has_images"]
    )
    skipped_rows = SkippedRows.from_dict(metadata["bad_rows"]) if metadata["bad_rows"]["count"] else None
    accounting = metadata["read"], metadata["dropped"], metadata["findings"], metadata["samples"]
    formats = tuple(metadata["formats"])
    fingerprints = splits["fingerprints"].view(np.uint64)
    source_rows = metadata["source_rows"]
    omitted_twins = splits["omitted_twins"].view(np.uint64)
    return DatasetSplits(
        train,
        validation,
        formats,
        mixture,
        summary,
        skipped_rows,
        *accounting,
        fingerprints,
        source_rows,
        omitted_twins,
    )


class _DatasetReader:
    """Reads the sources of one `data` section: first the training sources, then the validation sources."""

    def __init__(
        self,
        spec: DataSpec,
        *,
        preferences: bool,
        require_completion: bool,
        takes_images: TakesImages = False,
        max_rows: int | None = None,
    ):
        self.train = spec.train
        self.eval_sources = spec.eval.sources if spec.eval is not None else ()
        self.split = spec.eval if spec.eval is not None and spec.eval.split is not None else None
        self.options = RowOptions(preferences, require_completion, spec.eval, spec.bad_rows == "skip")
        self.shard_rows = parallel.IMAGE_SHARD_ROWS if takes_images else parallel.SHARD_ROWS
        self.reads_pieces = parallel.has_pool() or is_sampling()
        self.unreadable = list[DataError]()
        self.num_shards = 0
        self.samples = list[dict[str, Any]]()
        self.promptless = list[str]()
        """The sources in which every prompt is empty."""
        self.redundant = np.zeros(0, dtype=np.int64)
        self.omitted = np.zeros(0, dtype=np.int64)
        """The indices of the examples that only `train_fraction` or a weight keeps out of training."""
        self.fraction = spec.train_fraction
        self.seed = spec.seed
        self.max_rows = max_rows
        self.bad_rows = BadRowCollector(spec.bad_rows)
        self.image_files = make_image_files(takes_images)
        self.takes_images = takes_images
        parts: dict[Split, Sequence[DataSource]] = {"train": self.train, "validation": self.eval_sources}
        self.add_bad_row = self.unreadable.append if self.reads_pieces else self.bad_rows.add
        open_rows = partial(open_source, bad_row=self.add_bad_row)
        self.opened = [
            open_rows(
                source.source,
                source.mapping,
                **source.model_dump(include=READER_FIELDS),
                columns=tuple(source.filter or ()),
                split=part,
            )
            for part, sources in parts.items()
            for source in sources
        ]
        self.entry = "samples" if is_sampling() else "examples", self.key()

    def key(self) -> str:
        """The cache key: a digest of everything that determines the result."""
        sources = [[dump(source) for source in part] for part in (self.train, self.eval_sources)]
        split = dump(self.split) if self.split else None
        inputs = [opened.inputs for opened in self.opened]
        options = (
            self.options.preferences,
            self.options.require_completion,
            self.bad_rows.policy,
            self.fraction,
            self.seed,
            self.max_rows,
        )
        images = list_key_inputs((*self.train, *self.eval_sources), takes_images=self.takes_images)
        return sha256_json([code_digest(), sources, inputs, split, *options, images])

    def make(self, folder: Path) -> dict[str, Any]:
        """Fills `folder` and returns the metadata that `_load_splits` needs."""
        with ProgressCounter("read", None, unit="rows") as self.counter, ExampleStoreWriter(folder) as writer:
            self.mapper = RowMapper(self.options, writer, self.bad_rows)
            counts = self._read_part(self.opened[: len(self.train)], self.train)
            counts += self._read_validation()
            self.counter.update(len(writer))
            self.bad_rows.check(num_good=len(writer), note=self.mapper.describe_empty_rows())
            metadata = writer.finish()
            self.fingerprints = self.mapper.fingerprints.finish(writer.digests)
            parts, summary = self._split(counts, partial(ExampleStore, folder, metadata))
            self.trained = self._list_fingerprints(parts["train"])
            summary |= self._account_for_rows(counts, parts, ExampleStore(folder, metadata))
            train = StoredExamples(ExampleStore(folder, metadata), parts["train"])
            if marked := _describe_marked_rows(train, counts[: len(self.train)]):
                summary["findings"]["marked"] = marked
            digest = writer.digest(parts.values())
        held_out = self.fingerprints.rows[parts["eval"]]
        twins = held_out[is_among(held_out, self._list_fingerprints(self.omitted))]
        fingerprints = {"fingerprints": self.trained.view(np.int64), "omitted_twins": twins.view(np.int64)}
        save_arrays(parts | fingerprints, folder / SPLITS_FILE)
        content = {"digest": digest, "has_chats": self.mapper.has_chats, "held": sorted(self.mapper.features)}
        content["has_images"] = any(stats.images.num_images for stats in counts)
        if self.image_files is not None:
            self.image_files.save(folder)
        return metadata | summary | content | {"bad_rows": self.bad_rows.to_dict(), "samples": self.samples}

    def _list_fingerprints(self, indices: np.ndarray) -> np.ndarray:
        """The distinct fingerprints of the turns of the examples at `indices`."""
        is_selected = np.zeros(len(self.fingerprints.counts_M), dtype=bool)
        is_selected[indices] = True
        return join_fingerprints([self.fingerprints.select(is_selected).turns_T])

    def _read_part(self, opened: Sequence[OpenedSource], sources: Sequence[DataSource]) -> list[SourceStats]:
        """Reads the training or the validation sources. A logged conversation may grow from one into another."""
        start = len(self.mapper.writer)
        counts = [self._read_source(*source) for source in zip(opened, sources, strict=True)]
        bounds = np.cumsum([start, *(stats.accepted for stats in counts)])
        for reason, indices in self.mapper.take_redundant().items():
            self.redundant = np.concatenate([self.redundant, indices])
            for stats, count in zip(counts, np.diff(np.searchsorted(indices, bounds)).tolist(), strict=True):
                stats.redundant += Counter({reason: count})
        return counts

    def _read_validation(self) -> list[SourceStats]:
        """An evaluation names its data as both parts, and a bad row of it must count once."""
        train = self.opened[: len(self.train)]
        validation = self.opened[len(self.train) :]
        has_same_files = [one.inputs for one in train] == [one.inputs for one in validation]
        if not has_same_files or tuple(self.train) != tuple(self.eval_sources):
            return self._read_part(validation, self.eval_sources)

        self.bad_rows.check(num_good=len(self.mapper.writer), note=self.mapper.describe_empty_rows())
        with self.bad_rows.discarding_new():
            return self._read_part(validation, self.eval_sources)

    def _read_source(self, opened: OpenedSource, source: DataSource) -> SourceStats:
        num_bad_before = self.bad_rows.count
        self.bad_rows.begin_source()
        max_rows = min(filter(None, (self.max_rows, source.max_rows)), default=None)
        filtered = FilteredRows(opened.rows, source.filter, source.source, self.add_bad_row)
        rows = islice(filtered, max_rows)
        if not self.reads_pieces:
            state = self._map_rows(rows, opened, source)
        else:
            unparsed = None if max_rows or source.filter else opened.pieces
            pieces = _iter_pieces(rows if unparsed is None else unparsed, self.unreadable)
            state = (self._map_sample if is_sampling() else self._map_shards)(pieces, opened, source)
        stats = state.stats
        stats.images.check_column_seen()
        stats.unreadable = self.bad_rows.count - num_bad_before
        stats.filtered = filtered.num_left_out
        used = [*stats.images.used_columns, *([PROVENANCE] if stats.generated else []), *(source.filter or ())]
        stats.unused_columns = [name for name in state.columns.names if name not in used]
        if stats.accepted == stats.empty:
            note = f"the source's other {stats.empty} row(s) have an empty completion" if stats.empty else None
            self.bad_rows.check_source(note=note)
            raise make_no_examples_error(source, stats)
        if stats.without_input == stats.accepted - stats.empty:  # a model may be meant to write without a prompt
            del self.mapper.without_input[-stats.without_input :]
            stats.without_input = 0
            self.promptless.append(shorten_url(source.source))
        return stats

    def _map_rows(self, rows: Iterator[DataRow], opened: OpenedSource, source: DataSource) -> SourceState:
        """Finds the format of the source from the first of `rows`, and maps all of them in this process."""
        head = list(islice(rows, HEAD_ROWS))
        require_completion = self.options.require_completion
        if not head:
            self.bad_rows.check_source()
            raise DataError(f"data source `{source.source}`", "is empty: it has no rows")
        detected = opened.mapping and DetectedFormat(opened.mapping)
        detected = detected or find_format(head, require_completion=require_completion)
        mapping = detected.mapping
        stats = SourceStats(detected, ImageReader(mapping, head, source=source, opened=opened, files=self.image_files))
        stats.unread = next(filter(None, map(mapping.describe_unused, head)), None)
        self.mapper.writer.begin_source(
            mapping, assistant_only_loss=source.assistant_only_loss, require_completion=require_completion
        )
        read = mapping.to_example if require_completion else mapping.to_prompt_example
        used = [*find_label_columns(head[0].value), *filter(None, [self.split and self.split.by])]
        state = SourceState(source, stats, UnusedColumns(read, used=used), is_detected=opened.mapping is None)
        self._add_rows(chain(head, rows), state)
        return state

    def _add_rows(self, rows: Iterable[DataRow], state: SourceState) -> None:
        for row in rows:
            self.mapper.add(row, state)
            self.counter.update(len(self.mapper.writer))

    def _map_shards(self, pieces: Iterator[Piece], opened: OpenedSource, source: DataSource) -> SourceState:
        """Maps the start of the source in this process, and the rest in the pool once the data proves large."""
        shards = iter_batches(pieces, measure_piece, max_rows=self.shard_rows, max_bytes=parallel.SHARD_BYTES)
        ahead = list(islice(shards, max(2, parallel.MAX_SMALL_SHARDS + 1 - self.num_shards)))
        self.num_shards += len(ahead)
        is_large = len(ahead) > 1 and self.num_shards > parallel.MAX_SMALL_SHARDS
        shards = chain(iter(ahead), shards)
        first = len(self.mapper.writer)
        del ahead

        def iter_start() -> Iterator[DataRow]:
            for shard in shards:
                yield from parse_pieces(shard, self.bad_rows.add)
                if is_large and len(self.mapper.writer) - first >= HEAD_ROWS:
                    return

        state = self._map_rows(iter_start(), opened, source)
        folder = get_shard_folder(*self.entry)

        def locate(shard: list[Piece]) -> Path:
            return folder / f"{first}-{hashlib.sha256(pickle.dumps(shard)).hexdigest()}"

        for shard, result in parallel.map_shards(partial(map_shard, self.options, state.fork()), shards, locate):
            if not self.mapper.merge(result, state):
                self._add_rows(parse_pieces(shard, self.bad_rows.add), state)
            self.counter.update(len(self.mapper.writer))
        return state

    def _map_sample(self, pieces: Iterator[Piece], opened: OpenedSource, source: DataSource) -> SourceState:
        sample, num_rows = draw_sample(pieces, shard_rows=self.shard_rows)
        files = sorted({row.where.rpartition(":")[0] for row in sample if isinstance(row, DataRow)})
        self.samples.append(
            {"source": shorten_url(source.source), "rows": num_rows, "sampled": len(sample), "files": files}
        )
        return self._map_rows(parse_pieces(sample, self.bad_rows.add), opened, source)

    def _account_for_rows(
        self, counts: Sequence[SourceStats], parts: Mapping[str, np.ndarray], store: ExampleStore
    ) -> dict[str, Any]:
        """Accounts for every row read. The reasons are keys in `plan.json`."""
        reasons = {"skipped": "not taken by the mapping", "undesirable": "labeled as bad", "unreadable": "unreadable"}
        dropped = {reason: sum(getattr(item, name) for item in counts) for name, reason in reasons.items()}
        for stats in counts:
            for reason, count in sorted(stats.left_out.items()):
                dropped[reason] = dropped.get(reason, 0) + count
        num_accepted = sum(stats.accepted for stats in counts) - len(self.redundant)
        num_used = _count_distinct(parts["train"]) + len(parts["eval"])
        read = num_accepted + sum(dropped.values())
        dropped["empty completion"] = len(self.mapper.empty)
        if self.mapper.without_input:
            dropped["empty prompt"] = len(self.mapper.without_input)
        num_empty = len(self.mapper.empty) + len(self.mapper.without_input)
        if excluded := sum(stats.excluded for stats in counts):
            dropped["model-generated, of the validation set"] = excluded
        if omitted := sum(stats.omitted for stats in counts):
            dropped["by `train_fraction`"] = omitted
        dropped["by a weight below 1"] = num_accepted - num_empty - excluded - omitted - num_used
        overlap = is_among(self.fingerprints.rows[parts["eval"]], self.trained).sum()
        names = [shorten_url(item.source) for item in (*self.train, *self.eval_sources)]
        unused = {name: item.unused_columns for name, item in zip(names, counts, strict=True) if item.unused_columns}
        findings: dict[str, Any] = {
            "unused_columns": unused,
            "empty_rows": self.mapper.empty_rows,
            "notes": list(dict.fromkeys(note for item in self.opened for note in item.notes)),
            "commits": {name: item.commit for name, item in zip(names, self.opened, strict=True) if item.commit},
            "overlap": int(overlap),
        }
        if overlap and self.split and not self.split.by_content:
            findings["is_split_by_position"] = True
        warnings = (
            f"{name}: {text}"
            for name, item in zip(names, counts, strict=True)
            for text in item.images.describe_unseen()
        )
        findings |= {"unseen_images": unseen} if (unseen := list(warnings)) else {}
        for name, stats in zip(names, counts, strict=True):
            if stats.left_out:
                note = f"{name}: {stats.left_out.total()} rows are left out ({describe_counts(stats.left_out)})"
                findings.setdefault("left_out", []).append(note)
        findings |= {"generated": len(self.mapper.parents)} if self.mapper.parents else {}
        if self.mapper.without_input:
            findings["without_input"] = [store.locations[index] for index in self.mapper.without_input[:MAX_LISTED]]
        if self.promptless:
            findings["promptless"] = self.promptless

        source_rows = Counter[str]()  # a folder with splits is a source of both parts
        for name, stats in zip(names, counts, strict=True):
            source_rows[name] += stats.accepted - stats.redundant.total()
        return {"read": read, "dropped": dropped, "findings": findings, "source_rows": dict(source_rows)}

    def _split(
        self, counts: Sequence[SourceStats], open_store: Callable[[], ExampleStore]
    ) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
        """The example indices of `train` and `eval`, and each source's plan line and example count."""
        ends = np.cumsum([stats.accepted for stats in counts])
        num_eval = sum(stats.accepted for stats in counts[len(self.train) :])
        is_eval = np.zeros(ends[-1] - num_eval, dtype=bool)
        generated = np.array([*self.mapper.parents], dtype=np.int64)
        dropped = np.concatenate(
            [np.array(self.mapper.empty + self.mapper.without_input, dtype=np.int64), self.redundant]
        )
        groups = np.array(self.mapper.groups, dtype=np.uint64)
        if self.split:
            labels = np.array(self.mapper.labels, dtype=np.uint64) if self.split.stratify else None
            self._check_group_column(groups, open_store)
            left_out = np.append(generated, self.redundant)
            is_eval = select_real_validation(groups, left_out, self.split, labels, self.fingerprints)
        held_out = np.concatenate([np.flatnonzero(is_eval), np.arange(len(is_eval), ends[-1])])
        eval_indices = np.setdiff1d(held_out, np.union1d(dropped, generated))
        unused = dropped
        if self.mapper.parents:
            relatives = find_relatives(
                self.mapper.parents, eval_indices, open_store().__getitem__, len(self.mapper.writer)
            )
            in_group = self._find_in_held_out_group(generated, eval_indices, groups) if self.split else relatives
            excluded = np.setdiff1d(np.concatenate([relatives, in_group, np.intersect1d(generated, held_out)]), dropped)
            for stats, end in zip(counts, ends, strict=True):
                stats.excluded = int(((end - stats.accepted <= excluded) & (excluded < end)).sum())
            unused = np.union1d(dropped, excluded)
        train = []
        formats = []
        mixture = []
        available = np.setdiff1d(np.flatnonzero(~is_eval), unused, assume_unique=True)
        selected = self._select_fraction(available, open_store)
        for stats, source, end in zip(counts, self.train, ends, strict=False):
            bounds = end - stats.accepted, end
            remaining = selected[slice(*np.searchsorted(selected, bounds))]
            stats.omitted = int(np.ptp(np.searchsorted(available, bounds))) - len(remaining)
            train.append(apply_weight(remaining, source))
            mixture.append((shorten_url(source.source), _count_distinct(train[-1])))
            num_held_out = stats.usable - len(remaining)
            formats.append(describe_source(stats, source, num_held_out=num_held_out, num_seen=len(train[-1])))
        if not sum(map(len, train)):
            raise DataError("data.train", "no example is left to train on", hint="lower `eval.split` or add data")
        for stats, source in zip(counts[len(self.train) :], self.eval_sources, strict=True):
            formats.append(describe_source(stats, source, num_held_out=stats.usable, num_seen=0))
        if self.eval_sources and not len(eval_indices):
            found = "every row is model-generated; evaluation uses real rows only"
            raise DataError("data.eval.sources", found, hint="name real rows, or set `data.eval=null`")
        if self.split and not len(eval_indices):
            found = "every validation row has an empty completion or prompt"
            hint = "raise `split`, or change `seed`"
            raise DataError("data.eval", found, hint=hint)
        trained = np.concatenate(train)
        self.omitted = available[np.bincount(trained, minlength=len(is_eval))[available] == 0]
        return {"train": trained, "eval": eval_indices}, {"formats": formats, "mixture": mixture}

    def _check_group_column(self, groups: np.ndarray, open_store: Callable[[], ExampleStore]) -> None:
        """A split by content lets a row lack its group id, so a misspelled column would otherwise pass."""
        assert self.split is not None
        if not self.split.by_content or self.split.by is None or (groups != NO_ID).any():
            return
        columns = open_store()[0].columns
        if self.split.by not in columns:
            found = f"no row has a value in a column `{self.split.by}`"
            raise ConfigError("data.eval.by", found, allowed=", ".join(columns))

    def _find_in_held_out_group(self, generated: np.ndarray, held_out: np.ndarray, groups: np.ndarray) -> np.ndarray:
        """The indices among `generated` of the examples that belong to a group of those at the indices `held_out`."""
        assert self.split is not None
        is_in_group = np.isin(groups[generated], groups[held_out])
        if self.split.by_content:
            rows = self.fingerprints.rows
            is_in_group &= groups[generated] != NO_ID
            is_in_group |= is_among(rows[generated], rows[held_out])
        return generated[is_in_group]

    def _select_fraction(self, indices: np.ndarray, open_store: Callable[[], ExampleStore]) -> np.ndarray:
        """The `train_fraction` of the examples at `indices`, without those that were made from an omitted real one."""
        if self.fraction == 1.0 or not len(indices):
            return indices
        store = open_store()
        ids = (hash_group(store[index], self.split) for index in indices.tolist())
        groups = np.fromiter(ids, np.uint64, len(indices))
        is_selected = select_fraction(groups, self.fraction, self.seed)
        if not self.mapper.parents:
            return indices[is_selected]
        omitted = np.setdiff1d(indices[~is_selected], [*self.mapper.parents])
        relatives = find_relatives(self.mapper.parents, omitted, store.__getitem__, len(self.mapper.writer))
        return np.setdiff1d(indices[is_selected], relatives)


def _describe_marked_rows(train: StoredExamples, counts: Sequence[SourceStats]) -> list[str]:
    """Warnings of training rows that their file's name or an unread column marks as validation or test data."""
    warnings = []
    locations = train.store.locations
    files = [locations.names[index] for index in np.flatnonzero(np.bincount(locations.files_M[train.indices]))]
    if held_out := find_held_out_files(files):
        hint = "name only training files in `data.train`, and validation files in `data.eval.sources`"
        warnings.append(f"{next(iter(held_out))} is named as validation or test data, but is trained on; {hint}")

    unused = dict.fromkeys(name for stats in counts for name in stats.unused_columns)
    names = [name for name in unused if is_named_split(Column(name, ()))]
    sample = list(train[:: math.ceil(len(train) / GUESS_ROWS)]) if names else []
    for name in names:
        column = Column(name, [example.columns.get(name) for example in sample])
        trained = next((text for text in column.texts if read_split(column, text) == "train"), None)
        has_training_rows = trained is not None or "" in column.texts  # only the held-out rows may be marked
        if has_training_rows and marks_split(column, set(column.texts)):
            hint = f"give the source `filter: {to_inline_yaml({name: trained})}`"
            warnings.append(f"rows that the column `{name}` marks as validation or test data are trained on; {hint}")
    return warnings


def _count_distinct(indices: np.ndarray) -> int:
    """The number of distinct `indices`. It avoids `np.unique`, whose hash table takes 60 bytes an element."""
    return int(np.count_nonzero(np.bincount(indices)))


@cache
def code_digest() -> str:
    """Digest of this package's source, so that a code change invalidates the cache."""
    files = sorted(Path(__file__).parent.rglob("*.py"))
    return sha256_json([sha256_file(file) for file in files])


def _iter_pieces(rows: Iterable[Piece], unreadable: list[DataError]) -> Iterator[Piece]:
    """`rows`, with the errors that their reader adds to `unreadable` in their places, and its fatal error last."""
    last: list[Piece] = []
    try:
        for row in rows:
            yield from unreadable
            unreadable.clear()
            yield row
    except DataError as error:
        last.append(ReadFailure(error))
    yield from (*unreadable, *last)
    unreadable.clear()


def make_no_examples_error(source: DataSource, stats: SourceStats) -> DataError:
    if stats.unusable:
        return make_all_unusable_error(source.source, stats.unusable)
    if stats.empty:
        found = f"has an empty completion in all {stats.empty} rows"
        hint = "name the completion column in `mapping`"
    elif stats.undesirable:
        found = f"labels all {stats.undesirable} completions as undesirable"
        hint = "add rows whose label is true"
    else:
        found = f"has no row that the mapping `{stats.detected.mapping.name}` accepts"
        hint = "check whether the rows are blank"
    return DataError(f"data source `{source.source}`", found, hint=hint)


def describe_source(stats: SourceStats, source: DataSource, *, num_held_out: int, num_seen: int) -> str:
    notes = (
        (stats.empty, "of them dropped for an empty completion"),
        (stats.without_input, "of them dropped for an empty prompt"),
        (stats.generated, "of them model-generated"),
        (stats.excluded, "of those dropped, as they or their parents are in the validation set"),
        (stats.omitted, "omitted by `train_fraction`"),
        (stats.filtered, "more left out by `filter`"),
        (stats.skipped, "more skipped by the mapping"),
        (stats.undesirable, "more dropped as labeled undesirable"),
        (stats.unreadable, "unreadable skipped"),
    )
    parts = [f"{stats.accepted - stats.redundant.total()} rows"]
    parts += [f"{count} {note}" for count, note in notes if count]
    if left_out := stats.left_out:
        parts.append(f"{left_out.total()} more left out ({describe_counts(left_out)})")
    if is_sampling() and isinstance(stats.detected.mapping, GatewayLog):
        parts.append("a sample misses most rows that a longer one continues")
    parts += describe_unread(stats.unread_fields)
    if stats.unread:
        parts.append(stats.unread)
    if num_held_out:
        parts.append(f"{num_held_out} held out")
    if num_seen:
        parts.append(f"{num_seen} per epoch" + (f" (weight {source.weight})" if source.weight != 1.0 else ""))
    return f"{shorten_url(source.source)}: {stats.format}; {', '.join(parts)}"
