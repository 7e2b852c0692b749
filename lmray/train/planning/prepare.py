"""Prepares a training job without loading weights: the model folder, the tokenizer, and tokenized, packed data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np

from lmray.config import dump
from lmray.data.base import Example
from lmray.data.batching.batch import PackedRows, pack, unpacked
from lmray.data.batching.concat_chunk import Stream
from lmray.data.batching.preference_pairs import Mismatched, Sides, better_rows, pair_rows, whole_pairs
from lmray.data.caching.examples import also_among, once
from lmray.data.chat.template import make_room
from lmray.data.examples import Examples, read_examples
from lmray.data.prompt_completion import asked_plainly
from lmray.data.split import question_group, set_aside
from lmray.data.tokenization.cache import tokenise_cached, tokenizer_digest
from lmray.data.tokenization.options import Rules
from lmray.data.tokenization.table import NONE, Table
from lmray.data.tokenization.tokenize import TokenisedData
from lmray.errors import ConfigError, DataError
from lmray.evaluate.evaluator import check_tasks
from lmray.job import TrainJob
from lmray.methods.base import Takes
from lmray.models.kernels.packing_support import Apart, read_apart
from lmray.models.loading.load import load_config, load_tokenizer
from lmray.models.loading.quantization import check_unquantised
from lmray.models.loading.source import FoundModel, model_of
from lmray.models.rope import check_positions, follows_length
from lmray.storage.files import sha256_json
from lmray.train.planning.kernels import check_apart
from lmray.train.planning.row_counts import count_rows

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True)
class PreparedTraining:
    """A job's model folder, tokenizer and data. Deterministic, and so identical on every rank."""

    model: FoundModel
    tokenizer: PreTrainedTokenizerBase
    examples: Examples
    train: TokenisedData
    eval: TokenisedData
    rows: PackedRows | Stream
    """Training sequences in file order; the sampler shuffles them."""
    eval_rows: PackedRows
    search: TokenisedData
    """Training data reserved for the mask search and never used for weights; empty for most methods."""
    search_rows: PackedRows | Stream | None
    num_held_out_too: int = 0
    """Rows excluded from training and search because they are also in the validation set."""
    answer_rows: PackedRows | None = None
    """The chosen completions of validation pairs, for tasks; None if the validation data is not paired."""
    apart: Apart = field(default_factory=Apart)
    """The model's means of isolating packed examples."""
    row_counts: Mapping[str, Any] = field(default_factory=dict)
    """See `lmray.train.planning.row_counts.count_rows`."""

    @cached_property
    def digest(self) -> str:
        """Digest of the examples, tokenizer and chat template. Part of the run key."""
        return sha256_json([self.examples.digest, tokenizer_digest(self.tokenizer)])


def prepared_by(job: TrainJob) -> str:
    """Digest of the inputs of `prepare_training`; jobs with the same digest can share its result."""
    parts = [dump(section) for section in (job.model, job.data, job.method, *job.evaluate.tasks)]
    return sha256_json([parts, job.storage, job.adapter.virtual_tokens, job.train.seed])


def prepare_training(job: TrainJob) -> PreparedTraining:
    """Resolves the model and reads the data. Raises ArtifactError or DataError for missing or malformed input, and
    ConfigError if `max_length` exceeds the model's context length."""
    spec, model = job.model, model_of(job)
    config = load_config(model.folder, trust_remote_code=job.model.trust_remote_code, rope_scaling=spec.rope_scaling)
    check_unquantised(config, model.folder)
    check_positions(config, job.data.max_length, spec.rope_scaling)
    if job.adapter.virtual_tokens and follows_length(config):
        found = f"`dynamic` scaling would follow the padded length, as `{job.adapter.name}` makes its own position ids"
        raise ConfigError("model.rope_scaling", found, hint="use `yarn`, or an adapter without virtual tokens")
    data_kind, examples = job.method.takes, examples_of(job)
    check_tasks(job.evaluate.tasks, examples.eval)
    for reward in job.method.asking.rewards if job.method.asking else ():
        reward.check(storage=job.storage)
        reward.check_examples(chain(once(examples.train)[0], examples.eval))
    model = asked_plainly(model, examples, trust_remote_code=job.model.trust_remote_code)
    tokenizer = load_tokenizer(model.folder, chat=examples.has_chats, trust_remote_code=job.model.trust_remote_code)
    make_room(tokenizer, examples.held)
    options = Rules.of(job.data, model.folder, trust_remote_code=job.model.trust_remote_code)
    support = read_apart(config, trust_remote_code=job.model.trust_remote_code)
    check_apart(job, support)
    train_options = replace(options, max_length=None) if job.method.joins else options
    if data_kind in ("pairs", "marked"):
        splits = examples.train, examples.eval
        train, validation = (_encode_pairs(tokenizer, part, options, data_kind) for part in splits)
        rows, eval_rows = pair_rows(train.examples), pair_rows(validation.examples)
        counts = count_rows(examples, {"trained": train.examples, "held_out": validation.examples}, paired=True)
        parts = model, tokenizer, examples, train, validation, rows, eval_rows, TokenisedData(Table([])), None
        return PreparedTraining(*parts, answer_rows=better_rows(validation.examples), apart=support, row_counts=counts)
    train, validation = (
        tokenise_cached(tokenizer, examples.train, train_options),
        tokenise_cached(tokenizer, examples.eval, options),
    )
    train, search, duplicates = _reserve_search_data(job, train, examples)
    rows, search_rows = _make_sequences(job, train), _make_sequences(job, search) if len(search.examples) else None
    eval_rows = pack(validation.examples, max_length=job.data.max_length)
    if job.adapter.virtual_tokens or not support.with_attention(job.model.attn_implementation):
        eval_rows = unpacked(validation.examples)
    tables = {"trained": train.examples, "searched": search.examples, "held_out": validation.examples}
    counts = count_rows(examples, tables, paired=False, duplicates=duplicates)
    parts = model, tokenizer, examples, train, validation, rows, eval_rows, search, search_rows
    return PreparedTraining(*parts, num_held_out_too=len(duplicates), apart=support, row_counts=counts)


def examples_of(job: TrainJob) -> Examples:
    """Reads the job's data in the form that its method needs."""
    data_kind = job.method.takes
    return read_examples(job.data, preferences=data_kind in ("pairs", "marked"), answered=data_kind != "questions")


def _encode_pairs(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], options: Rules, data_kind: Takes
) -> TokenisedData:
    if not examples:
        return TokenisedData(Table([]))
    if data_kind == "pairs":
        return whole_pairs(tokenise_cached(tokenizer, Sides(examples), options))
    sides = Mismatched(examples)
    return whole_pairs(sides.marked(tokenise_cached(tokenizer, sides, options)))


def _reserve_search_data(
    job: TrainJob, train: TokenisedData, examples: Examples
) -> tuple[TokenisedData, TokenisedData, np.ndarray]:
    """Splits `train` into disjoint training and mask search data, and returns the rows dropped from both because they
    are in the validation set."""
    if not job.method.set_aside:
        return train, TokenisedData(Table([])), NONE
    rows: Sequence[Example] = once(examples.train)[0]
    is_duplicate = also_among(examples.eval, rows)
    if is_duplicate.all():
        raise DataError("data.eval", "every training row is also a validation row", hint="use separate validation data")
    train = replace(train, examples=train.examples.only(~is_duplicate[train.examples.sources]))
    by = job.data.eval.by if job.data.eval is not None and job.data.eval.split is not None else None
    groups = np.fromiter((question_group(row, by) for row in rows), np.uint64, len(rows))
    is_reserved = set_aside(train.examples.sources, groups, job.method.set_aside, job.train.seed)
    searched = TokenisedData(train.examples.only(is_reserved))
    return replace(train, examples=train.examples.only(~is_reserved)), searched, np.flatnonzero(is_duplicate)


def _make_sequences(job: TrainJob, train: TokenisedData) -> PackedRows | Stream:
    length, joins = job.data.max_length, job.method.joins
    if job.method.takes == "questions":
        return unpacked(train.examples)
    if joins is not None:
        return Stream(train.examples, max_length=length, apart=joins == "apart")
    return pack(train.examples, max_length=length) if job.data.packing else unpacked(train.examples)
