"""From a job's data section to examples: read every source, map its rows, hold some out, weigh the rest.

Sources are read once, row by row, into an entry of the cache; what is held in memory is some forty bytes a row.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import chain, islice
from pathlib import Path
from typing import Any

import numpy as np

from lmray.config import dump
from lmray.data.bad_rows import BadRows, BadRowsFound, LeftOut
from lmray.data.base import Example, Row, check_sides_differ
from lmray.data.base import Mapping as RowMapping
from lmray.data.caching.digests import whole
from lmray.data.caching.entries import entry, map_arrays, save_arrays
from lmray.data.caching.examples import Pool, PoolMaker, StoredExamples, learned
from lmray.data.chat.contents import check_text_alone
from lmray.data.chat.template import CALLED, OFFERED, RESULT, beyond_text
from lmray.data.chat.turn_weights import find_label_columns, is_unwanted
from lmray.data.detect import NUM_ROWS, Reading, check_alike, reading_of
from lmray.data.readers.folder_splits import Split
from lmray.data.readers.sources import OpenSource, open_source
from lmray.data.spec import DataSource, DataSpec, EvalData
from lmray.data.split import group_number, held_out, weighted
from lmray.data.unused_columns import UnusedColumns
from lmray.errors import DataError
from lmray.metrics.counter import Counter
from lmray.storage.files import sha256_file, sha256_json

PARTS = "parts.safetensors"
MAX_NAMED = 3


@dataclass(frozen=True)
class Summary:
    """What is known of all examples without reading them again."""

    digest: str
    has_chats: bool
    held: frozenset[str] = frozenset()
    """What conversations hold that a chat template may have no place for; see `lmray.data.chat.template`."""


@dataclass(frozen=True)
class Examples:
    """The examples of a job; nothing is in both parts."""

    train: Sequence[Example]
    eval: Sequence[Example]
    formats: tuple[str, ...]
    """For the plan, one line a source: what it was read as, how many rows it has, and what becomes of them."""
    mixture: tuple[tuple[str, int], ...] = ()
    """Each source, and how many different ones of `train` it gave; they are in this order."""
    summary: Summary | None = None
    left_out: LeftOut | None = None
    """Rows that cannot be read, where the job goes on without them."""
    num_read: int = 0
    """Rows in all sources."""
    dropped: Mapping[str, int] = field(default_factory=dict)
    """By reason, those of them that are in neither part."""
    findings: Mapping[str, Any] = field(default_factory=dict)
    """`unused_columns` by source, `empty_rows`, `notes` on what is not read, `commits` of Hub datasets by source, and
    `overlap`: held-out rows whose prompt occurs in training."""

    @property
    def digest(self) -> str:
        """Of all content, in order: another digest is another run. That of the JSON of both parts' contents."""
        return self.summary.digest if self.summary else whole((self.train, self.eval))

    @property
    def has_chats(self) -> bool:
        """Whether any example is a conversation, which needs a chat template."""
        if self.summary:
            return self.summary.has_chats
        return any(example.text is None for example in chain(self.train, self.eval))

    @property
    def held(self) -> frozenset[str]:
        """What conversations hold besides questions and answers, for `lmray.data.chat.template.make_room`."""
        if self.summary:
            return self.summary.held
        found = (beyond_text(example.messages, example.tools) for example in chain(self.train, self.eval))
        return frozenset(chain.from_iterable(found))


def read_examples(spec: DataSpec, *, preferences: bool = False, answered: bool = True) -> Examples:
    """All examples of `spec`; with `preferences` those that hold more than one good answer too, and without `answered`
    those whose answer is missing.

    The split is taken first, then the rest of each source is weighed (`weighted`). Raises DataError for missing,
    malformed or empty data, naming file, row and column; CapacityError where the cache cannot be written.
    """
    split = spec.eval if spec.eval is not None and spec.eval.split is not None else None
    own = spec.eval.sources if spec.eval is not None else ()
    told = {"preferences": preferences, "answered": answered, "bad_rows": spec.bad_rows}
    reader = _Reader(spec.train, own, split, **told)
    return entry("examples", reader.key(), make=reader.make, read=_read)


def _read(folder: Path, facts: Mapping[str, Any]) -> Examples:
    pool, parts = Pool(folder, facts), map_arrays(folder / PARTS)
    train, held = (StoredExamples(pool, parts[name]) for name in ("train", "eval"))
    mixture = tuple((name, count) for name, count in facts["mixture"])
    summary = Summary(facts["digest"], facts["has_chats"], frozenset(facts["held"]))
    left_out = LeftOut.of(facts["bad_rows"]) if facts["bad_rows"]["count"] else None
    return Examples(
        train,
        held,
        tuple(facts["formats"]),
        mixture,
        summary,
        left_out,
        facts["read"],
        facts["dropped"],
        facts["findings"],
    )


@dataclass
class _Count:
    """What one source holds."""

    reading: Reading
    taken: int = 0
    passed_over: int = 0
    """Rows that the mapping does not take."""
    unwanted: int = 0
    """Rows whose answer is marked as a bad one."""
    left_out: int = 0
    """Rows that cannot be read."""
    empty: int = 0
    """Of `taken`, rows without an answer. They take part in the split, which so stays the same, and go after it."""
    unused_columns: Sequence[str] = ()
    has_tools: bool = False
    unread: str | None = None
    """What the mapping leaves out, in words."""

    @property
    def format(self) -> str:
        """For people: `messages with tools, could also be read as text`."""
        tools = " with tools" if self.has_tools else ""
        also = f", could also be read as {', '.join(self.reading.also)}" if self.reading.also else ""
        return f"{self.reading.mapping.name}{tools}{also}"


class _Reader:
    """Reads the sources of one data section: those to train on, then held-out ones of their own."""

    def __init__(
        self,
        train: Sequence[DataSource],
        own: Sequence[DataSource],
        split: EvalData | None,
        *,
        preferences: bool,
        answered: bool = True,
        bad_rows: BadRows = "error",
    ):
        self.train, self.own, self.split = train, own, split
        self.preferences, self.answered = preferences, answered
        self.bad = BadRowsFound(bad_rows)
        parts: tuple[tuple[Sequence[DataSource], Split], ...] = ((train, "train"), (own, "validation"))
        self.opened = [
            open_source(
                one.source, one.mapping, encoding=one.encoding, bad_row=self.bad.add, sheet=one.sheet, split=part
            )
            for sources, part in parts
            for one in sources
        ]
        self.groups, self.has_chats, self.held = array("Q"), False, set[str]()
        self.prompts, self.empty, self.empty_rows = array("q"), array("q"), list[str]()

    def key(self) -> str:
        """Of all that decides what is read and what becomes of it."""
        sources = [[dump(source) for source in part] for part in (self.train, self.own)]
        split = dump(self.split) if self.split else None
        inputs = [one.inputs for one in self.opened]
        return sha256_json([code_digest(), sources, inputs, split, self.preferences, self.answered, self.bad.how])

    def make(self, folder: Path) -> dict[str, Any]:
        """Fills `folder`; what `_read` needs to know of it."""
        with Counter("read", None, unit="rows") as self.counter, PoolMaker(folder) as maker:
            counts = [
                self._add(opened, source, maker)
                for opened, source in zip(self.opened, (*self.train, *self.own), strict=True)
            ]
            self.counter.at(len(maker))
            self.bad.check(good=len(maker))
            parts, told = self._parts(counts)
            told |= self._account(counts, parts)
            facts, digest = maker.facts(), maker.digest(parts.values())
        save_arrays(parts, folder / PARTS)
        found = {"digest": digest, "has_chats": self.has_chats, "held": sorted(self.held)}
        return facts | told | found | {"bad_rows": self.bad.facts()}

    def _add(self, opened: OpenSource, source: DataSource, maker: PoolMaker) -> _Count:
        before = self.bad.count
        head = list(islice(opened.rows, NUM_ROWS))
        if not head:
            self.bad.check(good=0)
            raise DataError(f"data source `{source.source}`", "is empty: no row in it")
        count = _Count(Reading(opened.mapping) if opened.mapping else reading_of(head, answered=self.answered))
        mapping = count.reading.mapping
        count.unread = next(filter(None, map(mapping.unread, head)), None)
        maker.begin(mapping, assistant_only_loss=source.assistant_only_loss, answered=self.answered)
        read = mapping.example if self.answered else mapping.asked
        used = [*find_label_columns(head[0].value), *filter(None, [self.split and self.split.by])]
        columns = UnusedColumns(read, used=used)
        for row, example in self._good(chain(head, opened.rows), count, is_detected=opened.mapping is None):
            example = learned(example, assistant_only_loss=source.assistant_only_loss)
            count.taken += 1
            columns.add(row)
            self._note(example, len(maker), count)
            held = beyond_text(example.messages, example.tools)
            count.has_tools = count.has_tools or not held.isdisjoint((OFFERED, CALLED, RESULT))
            self.has_chats = self.has_chats or example.text is None
            self.held |= held
            maker.add(row, example)
            self.counter.at(len(maker))
        count.left_out, count.unused_columns = self.bad.count - before, columns.names
        if count.taken == count.empty:
            self.bad.check(good=0)
            raise _nothing(source, count)
        return count

    def _note(self, example: Example, place: int, count: _Count) -> None:
        if self.split or self.own:
            asked = (example.text, *((turn["content"] or "").strip() for turn in example.messages[:-1]))
            self.prompts.append(hash(asked))
        if self.answered and example.is_unanswered:
            count.empty += 1
            self.empty.append(place)
            self.empty_rows += [example.where][: MAX_NAMED - len(self.empty_rows)]

    def _account(self, counts: Sequence[_Count], parts: Mapping[str, np.ndarray]) -> dict[str, Any]:
        """What `Examples` says of the rows that were read."""
        reasons = {"passed_over": "not taken by the mapping", "unwanted": "labeled as bad", "left_out": "unreadable"}
        dropped = {reason: sum(getattr(one, name) for one in counts) for name, reason in reasons.items()}
        num_taken, num_used = sum(one.taken for one in counts), len(np.unique(parts["train"])) + len(parts["eval"])
        read = num_taken + sum(dropped.values())
        dropped |= {"empty completion": len(self.empty), "by a weight below 1": num_taken - len(self.empty) - num_used}
        prompts, names = np.array(self.prompts), [one.source for one in (*self.train, *self.own)]
        findings = {
            "unused_columns": {
                name: one.unused_columns for name, one in zip(names, counts, strict=True) if one.unused_columns
            },
            "empty_rows": self.empty_rows,
            "notes": list(dict.fromkeys(note for one in self.opened for note in one.notes)),
            "commits": {name: one.commit for name, one in zip(names, self.opened, strict=True) if one.commit},
            "overlap": int(np.isin(prompts[parts["eval"]], prompts[parts["train"]]).sum()) if len(prompts) else 0,
        }
        return {"read": read, "dropped": dropped, "findings": findings}

    def _good(self, rows: Iterable[Row], count: _Count, *, is_detected: bool) -> Iterator[tuple[Row, Example]]:
        """Those of `rows` that become examples."""
        mapping = count.reading.mapping
        for number, row in enumerate(rows, start=1):
            if not mapping.takes(row):
                count.passed_over += 1
                continue
            try:
                if is_detected and number <= NUM_ROWS:
                    check_alike(row, mapping, answered=self.answered)
                example = _example(row, mapping, is_detected=is_detected, answered=self.answered)
                if not self.preferences and is_unwanted(example, mapping):
                    count.unwanted += 1
                    continue
                if self.preferences:
                    check_sides_differ(example)
                else:
                    _check_supervised(example)
                self.groups.append(group_number(example, self.split) if self.split else 0)
            except DataError as error:
                self.bad.add(error)
                if number >= NUM_ROWS and not count.taken:
                    self.bad.check_start()
            else:
                yield row, example

    def _parts(self, counts: Sequence[_Count]) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
        """The examples of `train` and `eval`, by their place; what each source gave, for people and in numbers."""
        ends = np.cumsum([count.taken for count in counts])
        num_own = sum(count.taken for count in counts[len(self.train) :])
        is_held = np.zeros(ends[-1] - num_own, dtype=bool)
        if self.split:
            is_held = held_out(np.array(self.groups, dtype=np.uint64)[: len(is_held)], self.split)
        train, formats, mixture, empty = [], [], [], np.array(self.empty, dtype=np.int64)
        for count, source, end in zip(counts, self.train, ends, strict=False):
            left = np.setdiff1d(np.flatnonzero(~is_held[end - count.taken : end]) + end - count.taken, empty)
            train.append(weighted(left, source))
            mixture.append((source.source, len(np.unique(train[-1]))))
            formats.append(
                _line(count, source, num_held_out=count.taken - count.empty - len(left), num_seen=len(train[-1]))
            )
        if not sum(map(len, train)):
            raise DataError("data.train", "no example is left to train on", hint="lower `eval.split` or add data")
        for count, source in zip(counts[len(self.train) :], self.own, strict=True):
            formats.append(_line(count, source, num_held_out=count.taken - count.empty, num_seen=0))
        held = np.setdiff1d(np.concatenate([np.flatnonzero(is_held), np.arange(len(is_held), ends[-1])]), empty)
        if self.split and not len(held):
            found, hint = "every row that it holds out has an empty completion", "raise `split`, or change `seed`"
            raise DataError("data.eval", found, hint=hint)
        return {"train": np.concatenate(train), "eval": held}, {"formats": formats, "mixture": mixture}


@cache
def code_digest() -> str:
    """Of the code that reads: where it changes, data is read anew."""
    files = sorted(Path(__file__).parent.rglob("*.py"))
    return sha256_json([sha256_file(file) for file in files])


def _example(row: Row, mapping: RowMapping, *, is_detected: bool, answered: bool) -> Example:
    try:
        example = mapping.example(row) if answered else mapping.asked(row)
    except DataError:
        if is_detected:
            check_alike(row, mapping, answered=answered)
        raise
    check_text_alone(row.value, example.messages, row.where)
    return example


def _check_supervised(example: Example) -> None:
    if example.is_preference:
        hint = (
            "`method: dpo` learns from pairs; or train on the better ones: `mapping: {name: preference, use: chosen}`"
        )
        marked = "" if example.label is None else f" (`label: {str(example.label).lower()}`)"
        found = f"is a preference{marked}, with an answer that is not to be learnt"
        raise DataError(example.where, found, allowed="conversations or text for supervised training", hint=hint)


def _nothing(source: DataSource, count: _Count) -> DataError:
    if count.empty:
        found, hint = f"has an empty completion in all {count.empty} rows", "name the column of answers in `mapping`"
    elif count.unwanted:
        found, hint = f"marks all {count.unwanted} answers as bad ones", "add rows whose label is true"
    else:
        found, hint = f"has no row that the mapping `{count.reading.mapping.name}` takes", "see whether they are blank"
    return DataError(f"data source `{source.source}`", found, hint=hint)


def _line(count: _Count, source: DataSource, *, num_held_out: int, num_seen: int) -> str:
    parts = [f"{count.taken} rows"]
    if count.empty:
        parts.append(f"{count.empty} of them without an answer left out")
    if count.passed_over:
        parts.append(f"{count.passed_over} more passed over")
    if count.unwanted:
        parts.append(f"{count.unwanted} more left out, whose answer is marked as a bad one")
    if count.left_out:
        parts.append(f"{count.left_out} that cannot be read left out")
    if count.unread:
        parts.append(count.unread)
    if num_held_out:
        parts.append(f"{num_held_out} held out")
    if num_seen:
        parts.append(f"{num_seen} an epoch" + (f" (weight {source.weight})" if source.weight != 1.0 else ""))
    return f"{source.source}: {count.format}; {', '.join(parts)}"
