"""Tokenized examples in a few flat arrays, in memory or memory-mapped; examples are built on access.

Shapes: N tokens, M non-empty examples of one shard, I their images, S source indices (positions in the input of
tokenization).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cached_property

import numpy as np

from lmray.data.caching.lazy import LazySequence
from lmray.data.caching.row_locations import NO_LOCATIONS, RowLocations
from lmray.models.vision.image import Image

IGNORED = -100
NO_INDICES = np.zeros(0, dtype=np.int64)


@dataclass(frozen=True, eq=False)
class TokenizedExample:
    """One example: `labels[t]` is `input_ids[t]` if supervised, else IGNORED."""

    input_ids: np.ndarray
    """int32; any sequence of ints is converted."""
    labels: np.ndarray
    where: str = ""
    """`file:row` of its source; ignored in comparisons."""
    is_desirable: bool = True
    """KTO label of the completion."""
    extras: Mapping[str, np.ndarray] = field(default_factory=dict)
    """Method-specific arrays by name, with one value per example or per supervised token."""
    images: tuple[Image, ...] = ()
    """The example's images, in the order of their tokens."""

    def __post_init__(self):
        for name in ("input_ids", "labels"):
            object.__setattr__(self, name, np.asarray(getattr(self, name), dtype=np.int32))

    def __len__(self) -> int:
        return len(self.input_ids)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, TokenizedExample):
            return NotImplemented
        has_same_ids = np.array_equal(self.input_ids, other.input_ids) and np.array_equal(self.labels, other.labels)
        return has_same_ids and self.images == other.images

    __hash__ = None  # type: ignore[assignment]

    @property
    def num_supervised(self) -> int:
        """Number of tokens with a loss. The first token is never predicted."""
        return int(np.count_nonzero(self.labels[1:] != IGNORED))


@dataclass(frozen=True)
class ImageCounts:
    """The images of tokenized examples."""

    num_images: int = 0
    """An image counts once for every place at which it occurs."""
    num_distinct: int = 0
    num_tokens: int = 0
    """Including delimiters."""


@dataclass(frozen=True, eq=False)
class TokenShard:
    """Concatenated examples, and a record of those that were dropped or changed. Field names are keys on disk."""

    ids_N: np.ndarray
    """int32."""
    labels_N: np.ndarray
    """int32."""
    offsets_M: np.ndarray
    """int64, M + 1: the start of each example, and the end."""
    supervised_M: np.ndarray
    """int64: number of supervised tokens."""
    borders_M4: np.ndarray
    """int32: first id, second id (-1 if none) and the last two labels, available without paging in the tokens."""
    sources_M: np.ndarray
    """int64, ascending: the source index of each example."""
    dropped_S: np.ndarray
    """int64: sources dropped for exceeding `max_length`."""
    truncated_S: np.ndarray
    """Sources that were truncated."""
    empty_S: np.ndarray
    """Sources dropped for having no supervised token: an empty completion, or truncated before it."""
    escaped_S: np.ndarray
    """Sources in which the text of a control token was encoded as plain text."""
    images_M: np.ndarray = field(default_factory=NO_INDICES.copy)
    """int64: number of images, which are the first ones of the source."""
    image_tokens_M: np.ndarray = field(default_factory=NO_INDICES.copy)
    image_ids_I: np.ndarray = field(default_factory=NO_INDICES.copy)
    """int64: the start of each image's digest."""

    def __post_init__(self):
        for name in ("images_M", "image_tokens_M"):
            if not len(getattr(self, name)):
                object.__setattr__(self, name, np.zeros(len(self), dtype=np.int64))

    def with_images(self, images: Sequence[Sequence[Image]], num_tokens: Sequence[int] = ()) -> TokenShard:
        """This shard with the images of each example, and the number of their tokens."""
        ids = [int(image.digest[:15], 16) for own in images for image in own]
        counts, tokens, ids_I = (np.array(row, dtype=np.int64) for row in (list(map(len, images)), num_tokens, ids))
        return replace(self, images_M=counts, image_tokens_M=tokens, image_ids_I=ids_I)

    @classmethod
    def from_examples(cls, examples: Sequence[TokenizedExample], sources: Sequence[int]) -> TokenShard:
        none = np.zeros(0, dtype=np.int32)
        ids = np.concatenate([none, *(example.input_ids for example in examples)])
        labels = np.concatenate([none, *(example.labels for example in examples)])
        offsets = np.cumsum([0, *map(len, examples)], dtype=np.int64)
        shard = cls.from_arrays(ids, labels, offsets, np.array(sources, dtype=np.int64))
        return shard.with_images([example.images for example in examples])

    @classmethod
    def from_arrays(
        cls,
        ids_N: np.ndarray,
        labels_N: np.ndarray,
        offsets_M: np.ndarray,
        sources_M: np.ndarray,
        *,
        dropped_S: np.ndarray = NO_INDICES,
        truncated_S: np.ndarray = NO_INDICES,
        empty_S: np.ndarray = NO_INDICES,
        escaped_S: np.ndarray = NO_INDICES,
    ) -> TokenShard:
        """Builds a shard, deriving the per-example arrays from the tokens."""
        starts = offsets_M[:-1]
        ends = offsets_M[1:]
        has_loss = labels_N != IGNORED
        has_loss[starts] = False  # the first token is never predicted
        cumulative = np.concatenate([np.zeros(1, dtype=np.int64), np.cumsum(has_loss)])
        second = np.where(ends - starts > 1, ids_N[np.minimum(starts + 1, ends - 1)], -1)
        last_but_one = labels_N[np.maximum(starts, ends - 2)]
        borders = np.stack([ids_N[starts], second, last_but_one, labels_N[ends - 1]], axis=1).astype(np.int32)
        supervised = np.diff(cumulative[offsets_M])
        return cls(
            ids_N, labels_N, offsets_M, supervised, borders, sources_M, dropped_S, truncated_S, empty_S, escaped_S
        )

    @classmethod
    def concatenate(cls, parts: Sequence[TokenShard]) -> TokenShard:
        names = [field.name for field in fields(cls) if field.name != "offsets_M"]
        arrays = {name: np.concatenate([getattr(shard, name) for shard in parts]) for name in names}
        lengths = np.concatenate([np.diff(shard.offsets_M) for shard in parts])
        return cls(**arrays, offsets_M=np.concatenate([np.zeros(1, dtype=np.int64), np.cumsum(lengths)]))

    def __len__(self) -> int:
        return len(self.offsets_M) - 1

    def read_tokens(self, start: int, stop: int) -> tuple[np.ndarray, np.ndarray]:
        """The ids and the labels in this range."""
        return self.ids_N[start:stop], self.labels_N[start:stop]


class TokenTable(LazySequence[TokenizedExample]):
    """The examples of all `shards` in order, or those at `indices`, which may repeat or omit some. `locations` holds
    the `file:row` of each source, `is_desirable` its KTO label (None: all true), and `images` its images."""

    def __init__(
        self,
        shards: Sequence[TokenShard],
        locations: RowLocations = NO_LOCATIONS,
        indices: np.ndarray | None = None,
        is_desirable: np.ndarray | None = None,
        *,
        images: Sequence[tuple[Image, ...]] = (),
    ):
        self.images = images
        self.shards = tuple(shards)
        self.locations = locations
        self.indices = indices
        self.is_desirable = is_desirable
        self._starts = np.cumsum([0, *map(len, shards)]).tolist()

    @classmethod
    def from_examples(cls, examples: Sequence[TokenizedExample]) -> TokenTable:
        if isinstance(examples, cls):
            return examples
        locations = RowLocations.from_strings(example.where for example in examples)
        images = [example.images for example in examples]
        return cls([TokenShard.from_examples(examples, range(len(examples)))], locations, images=images)

    def filter(self, mask: np.ndarray) -> TokenTable:
        """The examples where `mask` is true, in order."""
        indices = np.flatnonzero(mask) if self.indices is None else self.indices[np.flatnonzero(mask)]
        return TokenTable(self.shards, self.locations, indices, self.is_desirable, images=self.images)

    def __len__(self) -> int:
        return self._starts[-1] if self.indices is None else len(self.indices)

    @cached_property
    def lengths(self) -> np.ndarray:
        """Number of tokens per example, int64."""
        return self.column(lambda shard: np.diff(shard.offsets_M))

    @cached_property
    def supervised(self) -> np.ndarray:
        """Number of supervised tokens per example, int64."""
        return self.column(lambda shard: shard.supervised_M)

    @cached_property
    def num_images(self) -> np.ndarray:
        """Number of images per example, int64."""
        return self.column(lambda shard: shard.images_M)

    @property
    def image_tokens(self) -> np.ndarray:
        """Number of image tokens per example, int64."""
        return self.column(lambda shard: shard.image_tokens_M)

    @cached_property
    def image_counts(self) -> ImageCounts:
        return count_images([self])

    def list_image_ids(self) -> np.ndarray:
        """An int64 for each image of the examples; equal images have equal ones."""
        ids = self.collect("image_ids_I")
        if self.indices is None or not len(ids):
            return ids
        is_used = np.zeros(self._starts[-1], dtype=bool)
        is_used[self.indices] = True
        return ids[np.repeat(is_used, self.collect("images_M"))]

    @property
    def sources(self) -> np.ndarray:
        """Source index per example, int64."""
        return self.column(lambda shard: shard.sources_M)

    def collect(self, name: str) -> np.ndarray:
        """Concatenates the array `name` of all shards."""
        return np.concatenate([NO_INDICES, *(getattr(shard, name) for shard in self.shards)])

    def column(self, getter: Callable[[TokenShard], np.ndarray]) -> np.ndarray:
        """One value per example, computed by `getter` one shard at a time."""
        values = np.concatenate([NO_INDICES, *map(getter, self.shards)])
        return values if self.indices is None else values[self.indices]

    def item(self, index: int) -> TokenizedExample:
        position = index if self.indices is None else int(self.indices[index])
        shard_index = bisect_right(self._starts, position) - 1
        shard = self.shards[shard_index]
        row = position - self._starts[shard_index]
        start, stop = shard.offsets_M[row : row + 2].tolist()
        source = int(shard.sources_M[row])
        where = self.locations[source] if self.locations else ""
        is_desirable = self.is_desirable is None or bool(self.is_desirable[source])
        images = self.images[source][:count] if (count := int(shard.images_M[row])) else ()
        return TokenizedExample(*shard.read_tokens(start, stop), where, is_desirable, images=images)


def count_images(tables: Sequence[TokenTable]) -> ImageCounts:
    """Counts the images of `tables` together, without loading an example."""
    ids = np.concatenate([NO_INDICES, *(table.list_image_ids() for table in tables)])
    num_images = sum(int(table.num_images.sum()) for table in tables)
    return ImageCounts(num_images, len(np.unique(ids)), sum(int(table.image_tokens.sum()) for table in tables))
