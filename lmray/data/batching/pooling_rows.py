"""The rows of an embedder or a reranker, tokenized. A row is a sequence whose examples are pooled one by one.

An embedder's row is a query, one of its positives and its hard negatives; a text with a class gets another text of that
class as its positive. Both are drawn again for each step. A reranker's row has a pair for each of its documents.
With `by_label`, a decision is a text whose class is its label.
Shapes: R rows, N texts, M examples, P pairs of a query and a positive.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import astuple, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np

from lmray.data.base import Example
from lmray.data.batching.batch import PackedDataset, PackedSequence
from lmray.data.caching.entries import load_or_build, map_arrays, save_arrays
from lmray.data.caching.examples import deduplicate, get_locations, hash_examples
from lmray.data.retrieval import get_query, list_documents, list_positives
from lmray.data.splitting.group_ids import hash64
from lmray.data.tokenization.cache import cache_shards, hash_tokenizer
from lmray.data.tokenization.table import TokenizedExample, TokenShard, TokenTable
from lmray.data.tokenization.tokenize import CHUNK_EXAMPLES, TokenizedData
from lmray.errors import DataError
from lmray.models.pooling.encoder import EncodedInput, TextEncoder
from lmray.store.metrics.counter import ProgressCounter
from lmray.store.storage.files import sha256_json

NO_GROUP = 0
POSITIVES_FILE = "positives.safetensors"


class PoolingDataset(PackedDataset):
    """The examples have these `extras`. `first_length`, as in `EncodedInput`. A reranker's: `label`. An embedder's:
    `text_id`, equal for equal texts; `group_id`, equal for a query and all its positives; and `positive_ids`, in which
    a query has the `group_id` and `text_id` of each of its positives in the whole data, and other texts nothing."""

    def __init__(
        self,
        table: TokenTable,
        sizes_R: np.ndarray,
        examples: Sequence[Example],
        *,
        is_reranker: bool,
        by_label: bool = False,
    ):
        """`table` has the texts of all rows in order, `sizes_R` of each. Its sources are indices into `examples`."""
        starts_R = np.cumsum(sizes_R) - sizes_R
        self._texts = PackedDataset(table, np.arange(len(table)), np.append(starts_R, len(table)))
        self._examples = examples
        self._sources_R = table.sources[starts_R]
        self._is_reranker = is_reranker
        self._by_label = by_label
        counts_N = np.ones(len(table), np.int64)
        if not is_reranker:
            self._index = _index_positives(examples, by_label)
            # For the plan's sizes, a text with a class stands in for its positive, and the longest positive for all.
            counts_N[starts_R[sizes_R == 1]] = 2
            lengths_N = table.lengths
            num_positives_R = self._index["counts"][self._sources_R]
            for row in np.flatnonzero(num_positives_R > 1).tolist():
                own = slice(starts_R[row] + 1, starts_R[row] + 1 + num_positives_R[row])
                counts_N[own] = np.arange(num_positives_R[row]) == lengths_N[own].argmax()
        super().__init__(
            table, np.repeat(np.arange(len(table)), counts_N), np.append(0, np.cumsum(counts_N))[self._texts.offsets_R]
        )
        self.positives: PoolingDataset = self
        """The rows from which a text with a class gets its positive."""
        self._draw = 0

    def redraw(self, number: int) -> PoolingDataset:
        """A copy of the dataset with other positives, where there is a choice; the same for the same `number`."""
        changed = copy(self)
        changed._draw = number
        return changed

    @cached_property
    def classes(self) -> dict[str, list[int]]:
        """The rows of each class."""
        if self._is_reranker:
            return {}
        found = defaultdict[str, list[int]](list)
        for row in np.flatnonzero(self._texts.sizes == 1).tolist():
            found[self._get_example(row).messages[-1]["content"]].append(row)
        return dict(found)

    def item(self, index: int) -> PackedSequence:
        example = self._get_example(index)
        texts = self._texts[index]
        query = get_query(example)
        documents = list_documents(example)
        if self._is_reranker:
            return tuple(_label(one, label=np.float32(label)) for one, (_, label) in zip(texts, documents, strict=True))

        contents = [query, *(text for text, _ in documents)]
        if example.is_class:
            group = _to_id(f"class {contents[1]}")
            rows, row = self._draw_positive(index, contents[1])
            contents[1] = get_query(rows._get_example(row))
            texts = (*texts, *rows._texts[row])
        else:
            group = _to_id(query)
            num_positives = len(list_positives(example))
            drawn = 1 + hash64(f"{self._draw} {index}") % num_positives
            kept = [0, drawn, *range(1 + num_positives, len(contents))]
            contents = [contents[position] for position in kept]
            texts = [texts[position] for position in kept]

        groups = [group, group, *[NO_GROUP] * (len(contents) - 2)]
        parts = zip(texts, contents, groups, strict=True)
        labeled = [_label(one, text_id=_to_id(text), group_id=group) for one, text, group in parts]
        known_P2 = self._list_positive_ids(group, contents[1])
        return tuple(
            replace(one, extras={**one.extras, "positive_ids": known_P2[:0] if position else known_P2})
            for position, one in enumerate(labeled)
        )

    def _list_positive_ids(self, group: int, drawn: str) -> np.ndarray:
        """(P, 2) `group` with the id of each of its positives, of which `drawn` is one."""
        groups_P = self._index["groups"]
        ids = self._index["texts"][groups_P.searchsorted(group) : groups_P.searchsorted(group, side="right")]
        return np.array([(group, text_id) for text_id in ids.tolist() or [_to_id(drawn)]], np.int64)

    def _get_example(self, row: int) -> Example:
        return _mark_class(self._examples[int(self._sources_R[row])], self._by_label)

    def _draw_positive(self, index: int, name: str) -> tuple[PoolingDataset, int]:
        """Another row of the class `name`, or this one if there is none."""
        rows = self.positives
        draw = hash64(f"{self._draw} {index}")
        members = rows.classes.get(name, [])
        if rows.table is not self.table:
            return (rows, members[draw % len(members)]) if members else (self, index)
        other = members[draw % max(1, len(members) - 1)]
        return rows, members[-1] if other == index else other


def _mark_class(example: Example, by_label: bool) -> Example:
    if by_label and example.question is not None:
        return replace(example, is_class=True)
    return example


def _list_key_parts(by_label: bool) -> list[str]:
    """What `by_label` adds to the key of a cache entry."""
    return ["by label"] if by_label else []


def _index_positives(examples: Sequence[Example], by_label: bool) -> dict[str, np.ndarray]:
    """`counts` (M): the positives of each example. `groups` and `texts` (P), sorted: the ids of the queries that have
    several positives, in one row or in several, and of those positives."""
    if not examples:
        return {name: np.zeros(0, np.int64) for name in ("counts", "groups", "texts")}
    key = sha256_json([POSITIVES_FILE, hash_examples(examples), *_list_key_parts(by_label)])
    return load_or_build("tokenised", key, make=partial(_save_positives, examples, by_label), read=_load_positives)


def _save_positives(examples: Sequence[Example], by_label: bool, folder: Path) -> dict[str, Any]:
    counts = array("q")
    ids = array("q")
    for example in examples:
        positives = [] if _mark_class(example, by_label).is_class else list_positives(example)
        counts.append(len(positives))
        group = _to_id(get_query(example))
        for text in positives:
            ids.extend((group, _to_id(text)))

    groups_P, texts_P = np.unique(np.array(ids, np.int64).reshape(-1, 2), axis=0).T
    has_others_P = groups_P.searchsorted(groups_P, side="right") - groups_P.searchsorted(groups_P) > 1
    arrays = {"counts": np.array(counts, np.int64), "groups": groups_P[has_others_P], "texts": texts_P[has_others_P]}
    save_arrays(arrays, folder / POSITIVES_FILE)
    return {}


def _load_positives(folder: Path, metadata: object) -> dict[str, np.ndarray]:
    return map_arrays(folder / POSITIVES_FILE)


def _to_id(text: str) -> int:
    return hash64(text) >> 1


def _label(text: TokenizedExample, **extras: object) -> TokenizedExample:
    """The stored `labels` are the token types."""
    extras["first_length"] = len(text) - np.count_nonzero(text.labels)
    return replace(text, extras={name: np.array([value]) for name, value in extras.items()})


def tokenize_rows(
    encoder: TextEncoder, examples: Sequence[Example], *, max_length: int, over_long: str, by_label: bool = False
) -> tuple[TokenizedData, PoolingDataset]:
    """A row is dropped or truncated if any of its texts is too long. Raises DataError for a row that the model cannot
    learn from, and if no row is left."""
    distinct, order = deduplicate(examples)
    key = [
        hash_tokenizer(encoder.tokenizer),
        hash_examples(distinct),
        repr(astuple(encoder.spec)),
        max_length,
        over_long,
        *_list_key_parts(by_label),
    ]
    tokenize = partial(_tokenize_chunks, encoder, distinct, max_length, over_long, by_label)
    shards = cache_shards(key, tokenize) if examples else []
    sizes = np.bincount(TokenTable(shards).sources, minlength=len(distinct))
    if examples and not sizes.any():
        found = f"every row has a text of over {min([max_length, *encoder.spec.lengths.values()])} tokens"
        raise DataError(distinct[0].where, found, hint="set `data.over_long: truncate`")
    data = TokenizedData(TokenTable([]))
    if examples:
        data = TokenizedData.from_shards(shards, get_locations(distinct), max_length=max_length, order=order)
    sizes = sizes if order is None else sizes[order]
    is_reranker = encoder.spec.task == "rerank"
    return data, PoolingDataset(data.examples, sizes[sizes > 0], distinct, is_reranker=is_reranker, by_label=by_label)


def _tokenize_chunks(
    encoder: TextEncoder, examples: Sequence[Example], max_length: int, over_long: str, by_label: bool
) -> Iterator[TokenShard]:
    with ProgressCounter("tokenize", len(examples), unit="examples") as counter:
        for first in range(0, len(examples), CHUNK_EXAMPLES):
            chunk = [_mark_class(example, by_label) for example in examples[first : first + CHUNK_EXAMPLES]]
            kept = []
            sources = []
            too_long = []
            for source, (example, row) in enumerate(
                zip(chunk, _encode_rows(encoder, chunk, max_length), strict=True), first
            ):
                if cut := next((one for one in row if one.is_truncated), None):
                    if over_long == "error":
                        found = f"has a text of {cut.full_length} tokens"
                        hint = "set `data.over_long: truncate`"
                        raise DataError(example.where, found, allowed=f"up to {len(cut.ids)}", hint=hint)
                    too_long.append(source)
                if cut is None or over_long == "truncate":
                    kept += [
                        TokenizedExample(np.array(one.ids), np.arange(len(one.ids)) >= one.first_length) for one in row
                    ]
                    sources += [source] * len(row)
            shard = TokenShard.from_examples(kept, sources)
            if over_long == "truncate":
                yield replace(shard, truncated_S=np.array(too_long, np.int64))
            else:
                yield replace(shard, dropped_S=np.array(too_long, np.int64))
            counter.update(first + len(chunk))


def _encode_rows(encoder: TextEncoder, rows: Sequence[Example], max_length: int) -> list[list[EncodedInput]]:
    is_reranker = encoder.spec.task == "rerank"
    for row in rows:
        if is_reranker and row.is_class:
            raise DataError(
                row.where, "is a text with a class, not a query with a document", hint="use `method: embed`"
            )
        if not is_reranker:
            _check_binary(row)
    queries = [get_query(row) for row in rows]
    documents = [[] if row.is_class else [text for text, _ in list_documents(row)] for row in rows]
    pairs = [(query, text) for query, own in zip(queries, documents, strict=True) for text in own]
    if is_reranker:
        encoded = iter(encoder.encode_pairs(pairs, max_length))
        return [[next(encoded) for _ in own] for own in documents]
    encoded = iter(encoder.encode_texts([text for _, text in pairs], "document", max_length))
    heads = encoder.encode_texts(queries, "query", max_length)
    return [[head, *(next(encoded) for _ in own)] for head, own in zip(heads, documents, strict=True)]


def _check_binary(row: Example) -> None:
    """Raises DataError unless `row` has a positive, and no document that is relevant in part."""
    relevances = [relevance for _, relevance in list_documents(row)]
    if relevances[0] == 1 and set(relevances) <= {0, 1}:
        return
    found = f"has no positive: its document's relevance is {relevances[0]:g}"
    if relevances[0] == 1:
        found = "has documents that are relevant in part, and an embedder takes only positives and negatives"
    hint = (
        "use `method: rerank`; or keep only the relevant documents with `min_relevance: 0.5` in the source's mapping, "
        "which `lmray new train --embed FILE` writes"
    )
    raise DataError(row.where, found, hint=hint)
