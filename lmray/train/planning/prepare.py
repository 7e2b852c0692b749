"""What a training job needs before a weight is loaded: the model's folder, its tokenizer, tokenised and packed rows."""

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
    """The same on every rank: reading is deterministic."""

    model: FoundModel
    tokenizer: PreTrainedTokenizerBase
    examples: Examples
    train: TokenisedData
    eval: TokenisedData
    rows: PackedRows | Stream
    """Rows of the training data, in file order; the sampler shuffles them."""
    eval_rows: PackedRows
    search: TokenisedData
    """What was set aside of the training data, and no weight is trained on; empty for most methods."""
    search_rows: PackedRows | Stream | None
    num_held_out_too: int = 0
    """Rows that are left out of what the method trains and searches on, for held-out ones are the same."""
    answer_rows: PackedRows | None = None
    """Of held-out pairs the better answers alone, for tasks; None where `eval_rows` hold answers."""
    apart: Apart = field(default_factory=Apart)
    """What keeps the examples of a row apart in the model."""
    row_counts: Mapping[str, Any] = field(default_factory=dict)
    """See `lmray.train.planning.row_counts.count_rows`."""

    @cached_property
    def digest(self) -> str:
        """Of the data as it is trained on: with other examples, another tokenizer or template it is another run."""
        return sha256_json([self.examples.digest, tokenizer_digest(self.tokenizer)])


def prepared_by(job: TrainJob) -> str:
    """A digest of all that `prepare_training` asks of `job`: one of the same can take over what another has read."""
    parts = [dump(one) for one in (job.model, job.data, job.method, *job.evaluate.tasks)]
    return sha256_json([parts, job.storage, job.adapter.virtual_tokens, job.train.seed])


def prepare_training(job: TrainJob) -> PreparedTraining:
    """Finds the model and reads the data. Raises ArtifactError or DataError for what is missing or malformed, and
    ConfigError for rows longer than the model has positions."""
    spec, model = job.model, model_of(job)
    config = load_config(model.folder, trust_remote_code=job.model.trust_remote_code, rope_scaling=spec.rope_scaling)
    check_unquantised(config, model.folder)
    check_positions(config, job.data.max_length, spec.rope_scaling)
    if job.adapter.virtual_tokens and follows_length(config):
        found = f"`dynamic` positions of `{job.adapter.name}` would follow the padded row: it counts them by itself"
        raise ConfigError("model.rope_scaling", found, hint="use `yarn`, or an adapter without virtual tokens")
    takes, examples = job.method.takes, examples_of(job)
    check_tasks(job.evaluate.tasks, examples.eval)
    for reward in job.method.asking.rewards if job.method.asking else ():
        reward.check(storage=job.storage)
        reward.check_examples(chain(once(examples.train)[0], examples.eval))
    model = asked_plainly(model, examples, trust_remote_code=job.model.trust_remote_code)
    tokenizer = load_tokenizer(model.folder, chat=examples.has_chats, trust_remote_code=job.model.trust_remote_code)
    make_room(tokenizer, examples.held)
    rules = Rules.of(job.data, model.folder, trust_remote_code=job.model.trust_remote_code)
    apart = read_apart(config, trust_remote_code=job.model.trust_remote_code)
    check_apart(job, apart)
    whole = replace(rules, max_length=None) if job.method.joins else rules
    if takes in ("pairs", "marked"):
        train, held_out = (_pairs(tokenizer, part, rules, takes) for part in (examples.train, examples.eval))
        rows, eval_rows = pair_rows(train.examples), pair_rows(held_out.examples)
        counts = count_rows(examples, {"trained": train.examples, "held_out": held_out.examples}, paired=True)
        known: dict[str, Any] = {"answer_rows": better_rows(held_out.examples), "apart": apart, "row_counts": counts}
        none = TokenisedData(Table([]))
        return PreparedTraining(model, tokenizer, examples, train, held_out, rows, eval_rows, none, None, **known)
    train, held_out = (
        tokenise_cached(tokenizer, examples.train, whole),
        tokenise_cached(tokenizer, examples.eval, rules),
    )
    train, search, duplicates = _set_aside(job, train, examples)
    rows, search_rows = _rows(job, train), _rows(job, search) if len(search.examples) else None
    eval_rows = pack(held_out.examples, max_length=job.data.max_length)
    if job.adapter.virtual_tokens or not apart.with_attention(job.model.attn_implementation):
        eval_rows = unpacked(held_out.examples)
    known = {"search": search, "search_rows": search_rows, "num_held_out_too": len(duplicates), "apart": apart}
    tables = {"trained": train.examples, "searched": search.examples, "held_out": held_out.examples}
    known["row_counts"] = count_rows(examples, tables, paired=False, duplicates=duplicates)
    return PreparedTraining(model, tokenizer, examples, train, held_out, rows, eval_rows, **known)


def examples_of(job: TrainJob) -> Examples:
    """The job's data, as its method takes it. Raises what `read_examples` raises."""
    takes = job.method.takes
    return read_examples(job.data, preferences=takes in ("pairs", "marked"), answered=takes != "questions")


def _pairs(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], rules: Rules, takes: Takes
) -> TokenisedData:
    if not examples:
        return TokenisedData(Table([]))
    if takes == "pairs":
        return whole_pairs(tokenise_cached(tokenizer, Sides(examples), rules))
    sides = Mismatched(examples)
    return whole_pairs(sides.marked(tokenise_cached(tokenizer, sides, rules)))


def _set_aside(
    job: TrainJob, train: TokenisedData, examples: Examples
) -> tuple[TokenisedData, TokenisedData, np.ndarray]:
    """What weights are trained on, what the method searches on, and the rows that are in neither, for what they say is
    held out: no row is in two parts. `train` was made of `examples.train`."""
    if not job.method.set_aside:
        return train, TokenisedData(Table([])), NONE
    rows: Sequence[Example] = once(examples.train)[0]
    held = also_among(examples.eval, rows)
    if held.all():
        raise DataError("data.eval", "every training row is held out, too", hint="hold out rows of their own")
    train = replace(train, examples=train.examples.only(~held[train.examples.sources]))
    by = job.data.eval.by if job.data.eval is not None and job.data.eval.split is not None else None
    groups = np.fromiter((question_group(row, by) for row in rows), np.uint64, len(rows))
    aside = set_aside(train.examples.sources, groups, job.method.set_aside, job.train.seed)
    searched = TokenisedData(train.examples.only(aside))
    return replace(train, examples=train.examples.only(~aside)), searched, np.flatnonzero(held)


def _rows(job: TrainJob, train: TokenisedData) -> PackedRows | Stream:
    length, joins = job.data.max_length, job.method.joins
    if job.method.takes == "questions":
        return unpacked(train.examples)
    if joins is not None:
        return Stream(train.examples, max_length=length, apart=joins == "apart")
    return pack(train.examples, max_length=length) if job.data.packing else unpacked(train.examples)
