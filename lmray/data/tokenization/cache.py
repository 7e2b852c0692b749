"""The tokenization cache, so that a second run of the same job does not tokenize again.

An entry, `tokenised/KEY`, holds shards in safetensors. KEY covers every input, so an entry is never updated. Shards are
written incrementally and memory-mapped, so that only the examples in use are resident.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import tokenizers
import transformers

from lmray.data.base import Example
from lmray.data.caching.entries import load_or_build, map_arrays, save_arrays
from lmray.data.caching.examples import deduplicate, get_locations, hash_examples
from lmray.data.chat.control_tokens import get_control_tokens
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.table import TokenShard, TokenTable
from lmray.data.tokenization.tokenize import TokenizedData, tokenize_shards
from lmray.models.vision.processor import get_image_processor
from lmray.storage.files import folder_digests, sha256_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

VERSION = 3
"""Increment when the same input gives different tokens, or when the storage format changes."""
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
    key = sha256_json([VERSION, transformers.__version__, tokenizers.__version__, *digests, vars(options)])

    def make(folder: Path) -> dict[str, int]:
        return {"parts": _write_shards(folder, tokenize_shards(tokenizer, distinct, options))}

    shards = load_or_build("tokenised", key, make=make, read=_load_shards)
    return TokenizedData.from_shards(
        shards, get_locations(distinct), max_length=options.max_length, order=order, examples=distinct
    )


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


def _write_shards(folder: Path, shards: Iterator[TokenShard]) -> int:
    """Writes `shards`, merging small ones. Returns the number of files."""
    count, pending = 0, list[TokenShard]()
    for shard in shards:
        pending.append(shard)
        if sum(len(item.ids_N) for item in pending) >= SHARD_TOKENS:
            save_arrays(vars(TokenShard.concatenate(pending)), _get_shard_path(folder, count))
            count, pending = count + 1, []
    if pending:
        save_arrays(vars(TokenShard.concatenate(pending)), _get_shard_path(folder, count))
    return count + bool(pending)


def _load_shards(folder: Path, metadata: Mapping[str, int]) -> list[TokenShard]:
    return [TokenShard(**map_arrays(_get_shard_path(folder, number))) for number in range(metadata["parts"])]


def _get_shard_path(folder: Path, number: int) -> Path:
    return folder / f"part-{number:05d}.safetensors"
