"""The tokenization cache, so that a second run of the same job does not tokenize again.

An entry, `tokenised/KEY`, holds shards in safetensors. KEY covers every input, so an entry is never updated. Shards are
written incrementally and memory-mapped, so that only a few numbers per example are resident.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import tokenizers
import transformers

from lmray.data.base import Example
from lmray.data.caching import parallel
from lmray.data.caching.entries import get_shard_folder, load_or_build, map_shard_arrays, read_offsets, save_arrays
from lmray.data.caching.examples import StoredExamples, copy_examples, deduplicate, get_locations, hash_examples
from lmray.data.chat.control_tokens import get_control_tokens
from lmray.data.tokenization.image_spans import PlaceholderCheck
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.table import TokenShard, TokenTable
from lmray.data.tokenization.tokenize import TokenizedData, tokenize_chunks, tokenize_shards
from lmray.models.vision.processor import get_image_processor
from lmray.store.metrics.counter import ProgressCounter
from lmray.store.storage.files import folder_digests, sha256_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

VERSION = 3
"""Increment when the same input gives different tokens, or when the storage format changes."""
ANY_LIMIT = -1
"""Stands for `max_length` in the key of an entry that several limits share."""
SHARD_TOKENS = 4_000_000
"""Tokens per shard; about 32 MB."""


def tokenize_cached(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], options: TokenizeOptions
) -> TokenizedData:
    """Cached `tokenize_all`; repeated examples are stored once. Raises CapacityError if the cache is unwritable."""
    if not examples:
        return TokenizedData(TokenTable([]))
    distinct, order = deduplicate(examples)
    digests = [hash_tokenizer(tokenizer), hash_examples(distinct), sorted(get_control_tokens(tokenizer).texts)]
    digests += [processor.digest] if (processor := get_image_processor(tokenizer)) else []

    def make(key: str, folder: Path) -> dict[str, int]:
        bounds = _find_bounds(distinct, parallel.IMAGE_SHARD_ROWS if processor else parallel.SHARD_ROWS)
        if parallel.has_pool() and len(bounds) - 1 > parallel.MAX_SMALL_SHARDS:
            parts = _tokenize_in_pool(tokenizer, distinct, options, bounds, get_shard_folder("tokenised", key))
        else:
            parts = tokenize_shards(tokenizer, distinct, options, set(bounds))  # the same chunks give the same files
        return {"parts": _write_shards(folder, parts), "max_length": options.max_length or 0}

    def load(keyed: TokenizeOptions) -> tuple[TokenizedData, int]:
        key = sha256_json([VERSION, *_get_versions(), *digests, vars(keyed)])
        shards, limit = load_or_build("tokenised", key, make=partial(make, key), read=_load_with_limit)
        locations = get_locations(distinct)
        data = TokenizedData.from_shards(
            shards, locations, max_length=options.max_length, order=order, examples=distinct
        )
        return data, limit

    # Tokens that no limit has touched suit every limit that they fit. So a run reuses the tokens that its plan has
    # measured to choose `max_length`.
    if options.over_long == "error" and options.max_length is not None:
        data, limit = load(replace(options, max_length=ANY_LIMIT))
        longest = int(data.examples.lengths.max())
        if limit == options.max_length or longest < min(limit, options.max_length + 1):
            return data
    return load(options)[0]


def cache_shards(inputs: Sequence[object], tokenize: Callable[[], Iterator[TokenShard]]) -> list[TokenShard]:
    """The shards of `tokenize`, which the JSON values `inputs` determine."""
    key = sha256_json([VERSION, *_get_versions(), *inputs])
    return load_or_build("tokenised", key, make=lambda to: {"parts": _write_shards(to, tokenize())}, read=_load_shards)


def hash_tokenizer(tokenizer: PreTrainedTokenizerBase) -> str:
    """Digest of everything that determines how `tokenizer` renders and encodes, independent of its source files."""
    settings = [type(tokenizer).__name__, tokenizer.chat_template, dict(tokenizer.special_tokens_map)]
    if tokenizer.is_fast:
        backend_digest = hashlib.sha256(tokenizer.backend_tokenizer.to_str().encode()).hexdigest()  # type: ignore[attr-defined]
    else:
        with tempfile.TemporaryDirectory() as scratch:
            tokenizer.save_pretrained(scratch)
            backend_digest = sha256_json(folder_digests(Path(scratch)))
    return sha256_json([*settings, backend_digest])


def _get_versions() -> list[str]:
    return [transformers.__version__, tokenizers.__version__]


def _find_bounds(examples: Sequence[Example], max_rows: int) -> list[int]:
    """The index at which each of a pool's shards starts, and the end."""
    if not isinstance(examples, StoredExamples):
        return [*range(0, len(examples), max_rows), len(examples)]
    bounds = [0]
    while (start := bounds[-1]) < len(examples):
        ends = np.cumsum(examples.store.measure_lines(examples.indices[start : start + max_rows]))
        bounds.append(start + min(len(ends), int(np.searchsorted(ends, parallel.SHARD_BYTES)) + 1))
    return bounds


def _tokenize_in_pool(
    tokenizer: PreTrainedTokenizerBase,
    examples: Sequence[Example],
    options: TokenizeOptions,
    bounds: Sequence[int],
    folder: Path,
) -> Iterator[TokenShard]:
    """Like `tokenize_shards`, with the ranges between `bounds` tokenized by the pool and saved in `folder`."""
    check = PlaceholderCheck(tokenizer)
    function = partial(_tokenize_range, tokenizer, options, _get_versions())
    ranges = ((start, copy_examples(examples, start, stop)) for start, stop in pairwise(bounds))
    results = parallel.map_shards(function, ranges, lambda shard: folder / f"{shard[0]}+{len(shard[1])}")
    with ProgressCounter("tokenize", len(examples), unit="examples") as counter:
        for (first, part), result in results:
            if result and not (result.pop("seen") & ~check.seen).any():
                yield from _split_result(result)
            else:  # also where `check` has something to learn, as it spans all ranges
                yield from (shard for _, shard in tokenize_chunks(tokenizer, part, options, check, first=first))
            counter.update(first + len(part))


def _tokenize_range(
    tokenizer: PreTrainedTokenizerBase,
    options: TokenizeOptions,
    versions: list[str],
    part: tuple[int, Sequence[Example]],
) -> parallel.Arrays:
    """A worker's part. Empty if it lacks the driver's libraries or processor, and so might give other tokens."""
    processor = get_image_processor(tokenizer)
    check = PlaceholderCheck(tokenizer)
    if versions != _get_versions() or (processor is not None and not processor.folder.is_dir()):
        return {}
    chunks = tokenize_chunks(tokenizer, part[1], options, check, first=part[0])
    arrays = {f"{stop}.{name}": array for stop, shard in chunks for name, array in vars(shard).items()}
    return arrays | {"seen": check.seen}


def _split_result(arrays: parallel.Arrays) -> list[TokenShard]:
    chunks = defaultdict[int, parallel.Arrays](dict)
    for key, array in arrays.items():
        stop, name = key.split(".")
        chunks[int(stop)][name] = array
    return [TokenShard(**chunks[stop]) for stop in sorted(chunks)]


def _write_shards(folder: Path, shards: Iterator[TokenShard]) -> int:
    """Writes `shards`, merging small ones. Returns the number of files."""
    count = 0
    pending = list[TokenShard]()
    for shard in shards:
        pending.append(shard)
        if sum(len(item.ids_N) for item in pending) >= SHARD_TOKENS:
            save_arrays(vars(TokenShard.concatenate(pending)), _get_shard_path(folder, count))
            count = count + 1
            pending = []
    if pending:
        save_arrays(vars(TokenShard.concatenate(pending)), _get_shard_path(folder, count))
    return count + bool(pending)


def _load_shards(folder: Path, metadata: Mapping[str, int]) -> list[TokenShard]:
    return [_load_shard(_get_shard_path(folder, number)) for number in range(metadata["parts"])]


def _load_with_limit(folder: Path, metadata: Mapping[str, int]) -> tuple[list[TokenShard], int]:
    return _load_shards(folder, metadata), metadata.get("max_length", 0)


def _load_shard(path: Path) -> TokenShard:
    offsets = read_offsets(path)
    return _StoredShard(
        **map_shard_arrays(path), path=str(path), ids_offset=offsets["ids_N"], labels_offset=offsets["labels_N"]
    )


@dataclass(frozen=True, eq=False, kw_only=True)
class _StoredShard(TokenShard):
    """Reads an example's tokens from the file. Through the mapping, each would make up to 4 MB resident, as Linux maps
    a whole huge page of its cache."""

    path: str
    ids_offset: int
    labels_offset: int

    def read_tokens(self, start: int, stop: int) -> tuple[np.ndarray, np.ndarray]:
        ids, labels = np.empty((2, stop - start), dtype=np.int32)
        with suppress(OSError), open(self.path, "rb", buffering=0) as file:
            num_bytes = os.preadv(file.fileno(), [ids.data], self.ids_offset + start * ids.itemsize)
            num_bytes += os.preadv(file.fileno(), [labels.data], self.labels_offset + start * ids.itemsize)
            if num_bytes == ids.nbytes + labels.nbytes:
                return ids, labels
        return super().read_tokens(start, stop)  # the mapping outlives a removed cache


def _get_shard_path(folder: Path, number: int) -> Path:
    return folder / f"part-{number:05d}.safetensors"
