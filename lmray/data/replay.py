"""Replay: general text or conversations mixed into the training set, against catastrophic forgetting.

Bethune et al., "Scaling Laws for Forgetting during Finetuning with Pretraining Data Injection", arXiv 2502.06042.
Differs from the paper in: the sample is drawn once, so every epoch repeats it.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from lmray.common.redaction import shorten_url
from lmray.data.caching.row_locations import RowLocations
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.spec import DataSource, DataSpec
from lmray.data.splitting.fingerprints import NO_FINGERPRINTS, collect_fingerprints
from lmray.data.splitting.group_ids import hash64, hash_prompt
from lmray.data.tokenization.cache import tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.table import TokenizedExample, TokenTable
from lmray.errors import DataError
from lmray.store.storage.files import sha256_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

MIN_ROWS = 1000
"""Rows that are read by default, unless the training set has more."""
MIN_PIECE_TOKENS = 32


@dataclass(frozen=True)
class ReplaySample:
    """The replayed examples of one epoch."""

    table: TokenTable
    facts: dict[str, Any]
    """What the plan reports of the sample: `source`, its `rows` that were read, those `dropped` and `held_out_too`,
    `unused_columns`, and the sample's `examples`, `supervised_tokens`, their `fraction` of an epoch's, and `digest`."""
    fingerprints: np.ndarray = field(default_factory=NO_FINGERPRINTS.copy, compare=False)
    """The fingerprints of the sampled rows."""


def read_replay_rows(spec: DataSpec, examples: DatasetSplits) -> DatasetSplits | None:
    """The rows that the sample for the job's `examples` is drawn from, as `train`. Raises DataError for bad rows."""
    if spec.replay is None:
        return None
    source = DataSource(**{name: getattr(spec.replay, name) for name in DataSource.model_fields})
    max_rows = spec.replay.max_rows or max(MIN_ROWS, len(examples.train))
    return read_examples(DataSpec(train=(source,), bad_rows=spec.bad_rows), max_rows=max_rows)


def sample_replay(
    spec: DataSpec,
    rows: DatasetSplits,
    tokenizer: PreTrainedTokenizerBase,
    options: TokenizeOptions,
    *,
    train: TokenTable,
    examples: DatasetSplits,
) -> ReplaySample:
    """A random sample of `rows` whose supervised tokens come closest to `replay.fraction` of all, together with those
    of `train`. It has no prompt or text of `examples.eval`. Raises DataError if `rows` have too few tokens."""
    assert spec.replay is not None
    if options.max_length is not None:
        piece = max(MIN_PIECE_TOKENS, int(train.lengths.mean()))  # or a few long texts would make up the whole sample
        length = options.max_length if rows.has_chats else min(options.max_length, piece)
        options = replace(options, max_length=length, over_long="drop")
    pool = tokenize_cached(tokenizer, rows.train, options).examples
    held_out = {hash_prompt(example, None) for example in examples.eval}
    is_held_out = np.fromiter((hash_prompt(row, None) in held_out for row in rows.train), bool, len(rows.train))
    pool = pool.filter(~is_held_out[pool.sources])
    own = int(train.supervised.sum())
    fraction = spec.replay.fraction
    needed = own * fraction / (1 - fraction)
    available = int(pool.supervised.sum())
    if available < needed:
        found = f"`fraction: {fraction}` needs {needed:.0f} tokens, and {len(rows.train)} row(s) give {available}"
        hint = "lower the fraction, or raise `data.replay.max_rows` if the source has more rows"
        raise DataError("data.replay", found, allowed="rows within `max_length` that are not held out", hint=hint)
    order = np.argsort(np.fromiter((hash64(f"{spec.seed} replay {index}") for index in range(len(pool))), np.uint64))
    count = 1 + int(np.abs(np.cumsum(pool.supervised[order]) - needed).argmin())
    table = TokenTable.from_examples([pool[index] for index in order[:count].tolist()])
    tokens = int(table.supervised.sum())
    facts = {"source": shorten_url(spec.replay.source), "rows": rows.num_read, "held_out_too": int(is_held_out.sum())}
    facts |= {"examples": count, "supervised_tokens": tokens, "fraction": tokens / (own + tokens)}
    facts |= {"dropped": {reason: num for reason, num in rows.dropped.items() if num}}
    facts |= {"unused_columns": rows.findings["unused_columns"].get(facts["source"], [])}
    facts |= {"digest": sha256_json([_list_tokens(example) for example in table])}
    sampled = np.unique(pool.sources[order[:count]]).tolist()
    return ReplaySample(table, facts, collect_fingerprints(rows.train[index] for index in sampled))


def _list_tokens(example: TokenizedExample) -> list[list[int]]:
    return [example.input_ids.tolist(), example.labels.tolist()]


def append_replay(train: TokenTable, sample: ReplaySample) -> TokenTable:
    """`train` followed by the sample, whose source indices continue those of `train`."""
    (shard,) = sample.table.shards
    first = train.locations
    second = sample.table.locations
    shifted = replace(shard, sources_M=shard.sources_M + len(first))
    files = np.concatenate([first.files_M, second.files_M + len(first.names)])
    locations = RowLocations(first.names + second.names, files, np.concatenate([first.rows_M, second.rows_M]))
    added = np.arange(len(shard)) + sum(map(len, train.shards))
    indices = None if train.indices is None else np.concatenate([train.indices, added])
    return TokenTable([*train.shards, shifted], locations, indices, images=train.images)


def describe_replay(facts: dict[str, Any]) -> str:
    """The source's line in the plan."""
    dropped = facts["dropped"] | ({"also held out": facts["held_out_too"]} if facts["held_out_too"] else {})
    without = f" (without {', '.join(f'{count} {reason}' for reason, count in dropped.items())})" if dropped else ""
    sample = f"{facts['examples']} examples per epoch, sampled from its first {facts['rows']} rows{without}"
    unused = f"; unused column {', '.join(facts['unused_columns'])}" if facts["unused_columns"] else ""
    return f"{facts['source']}: replay; {sample}, {facts['fraction']:.1%} of the supervised tokens{unused}"
