"""The tokenization cache, so that a second run of the same job does not tokenize again.

An entry, `tokenised/KEY`, holds shards in safetensors. KEY covers every input, so an entry is never updated. Shards are
written incrementally and memory-mapped, so that only the examples in use are resident.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import tokenizers
import transformers

from lmray.data.base import Example
from lmray.data.caching.entries import entry, map_arrays, save_arrays
from lmray.data.caching.examples import examples_digest, once, places
from lmray.data.chat.control_tokens import get_control_tokens
from lmray.data.tokenization.options import Rules
from lmray.data.tokenization.table import Part, Table
from lmray.data.tokenization.tokenize import TokenisedData, tokenised_parts
from lmray.storage.files import folder_digests, sha256_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

VERSION = 3
"""Increment when the same input gives different tokens, or when the storage format changes."""
PART_TOKENS = 4_000_000
"""Tokens per shard; about 32 MB."""


def tokenise_cached(tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], options: Rules) -> TokenisedData:
    """Cached `tokenize_all`; repeated examples are stored once. Raises CapacityError if the cache is unwritable."""
    if not examples:
        return TokenisedData(Table([]))
    distinct, order = once(examples)
    digests = [tokenizer_digest(tokenizer), examples_digest(distinct), sorted(get_control_tokens(tokenizer).texts)]
    key = sha256_json([VERSION, transformers.__version__, tokenizers.__version__, *digests, vars(options)])

    def make(folder: Path) -> dict[str, int]:
        return {"parts": _write_shards(folder, tokenised_parts(tokenizer, distinct, options))}

    shards = entry("tokenised", key, make=make, read=lambda folder, metadata: _load_shards(folder, metadata["parts"]))
    return TokenisedData.of(shards, places(distinct), max_length=options.max_length, order=order)


def tokenizer_digest(tokenizer: PreTrainedTokenizerBase) -> str:
    """Digest of everything that determines how `tokenizer` renders and encodes, independent of its source files."""
    settings = [type(tokenizer).__name__, tokenizer.chat_template, dict(tokenizer.special_tokens_map)]
    if tokenizer.is_fast:
        backend_digest = hashlib.sha256(tokenizer.backend_tokenizer.to_str().encode()).hexdigest()  # type: ignore[attr-defined]
    else:
        with tempfile.TemporaryDirectory() as scratch:
            tokenizer.save_pretrained(scratch)
            backend_digest = sha256_json(folder_digests(Path(scratch)))
    return sha256_json([*settings, backend_digest])


def _write_shards(folder: Path, shards: Iterator[Part]) -> int:
    """Writes `shards`, merging small ones. Returns the number of files."""
    count, pending = 0, list[Part]()
    for shard in shards:
        pending.append(shard)
        if sum(len(item.ids_N) for item in pending) >= PART_TOKENS:
            save_arrays(vars(Part.joined(pending)), _get_shard_path(folder, count))
            count, pending = count + 1, []
    if pending:
        save_arrays(vars(Part.joined(pending)), _get_shard_path(folder, count))
    return count + bool(pending)


def _load_shards(folder: Path, count: int) -> list[Part]:
    return [Part(**map_arrays(_get_shard_path(folder, number))) for number in range(count)]


def _get_shard_path(folder: Path, number: int) -> Path:
    return folder / f"part-{number:05d}.safetensors"
