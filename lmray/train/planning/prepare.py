"""Prepares a training job without loading weights: the model folder, the tokenizer, and tokenized, packed data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np

from lmray.components.methods.base import DataKind
from lmray.components.rewards._episodes import check_environment_rewards
from lmray.config import dump
from lmray.data.base import Example
from lmray.data.batching.batch import PackedDataset, make_unpacked, pack
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.data.batching.preference_pairs import (
    ChosenRejected,
    KtoPairs,
    drop_incomplete_pairs,
    pack_pairs,
    select_chosen,
)
from lmray.data.caching.examples import deduplicate, find_duplicates
from lmray.data.caching.parallel import share_pool
from lmray.data.chat.template import add_template_shims
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.images.reader import TakesImages
from lmray.data.prompt_completion import apply_plain_template
from lmray.data.question import Question
from lmray.data.replay import ReplaySample, append_replay, read_replay_rows, sample_replay
from lmray.data.retrieval import read_retrieval_examples
from lmray.data.sources.sampling import call_or_sample
from lmray.data.splitting.group_ids import hash_group
from lmray.data.splitting.split import select_search_examples
from lmray.data.tokenization.cache import hash_tokenizer, tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.table import NO_INDICES, ImageCounts, TokenTable, count_images
from lmray.data.tokenization.tokenize import TokenizedData
from lmray.errors import ConfigError, DataError
from lmray.evaluate.evaluator import check_tasks, reads_answers
from lmray.evaluate.groups import check_group_columns
from lmray.evaluate.retention import check_retention
from lmray.evaluate.seen_rows import LEFT_OUT
from lmray.inference.episodes.chat import FEATURES
from lmray.inference.output.responses import check_responses
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import PackingSupport, probe_packing_support
from lmray.models.loading.load import load_config, load_empty_model, load_tokenizer
from lmray.models.loading.quantization import check_not_prequantized
from lmray.models.loading.source import ResolvedModel, find_job_model, find_model
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.pooler import Pooler
from lmray.models.pooling.spec import check_no_prompts
from lmray.models.rope import check_positions, uses_dynamic_rope
from lmray.models.vision.processor import get_image_processor
from lmray.store.storage.files import sha256_json
from lmray.train.initial_adapter import check_initial_adapter
from lmray.train.planning.kernels import check_packing_support
from lmray.train.planning.pooling import prepare_pooling
from lmray.train.planning.references import drop_unscorable_tasks, select_references, select_scored
from lmray.train.planning.row_counts import count_rows
from lmray.train.planning.teacher import PreparedTeacher, prepare_teacher
from lmray.train.planning.unseen_validation import leave_out_seen, searches_training_rows

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedTokenizerBase

UNKNOWN = "unknown"
"""Stands for the data's digest and for the run key when only a sample of the data was read."""


@dataclass(frozen=True)
class PreparedTraining:
    """A job's model folder, tokenizer and data. Deterministic, and so identical on every rank."""

    model: ResolvedModel
    tokenizer: PreTrainedTokenizerBase
    examples: DatasetSplits
    train: TokenizedData
    eval: TokenizedData
    sequences: PackedDataset | ChunkedDataset
    """Training sequences in file order; the sampler shuffles them."""
    eval_sequences: PackedDataset
    search: TokenizedData
    """Training data reserved for a pruning method's mask search and never used for weights; empty for most methods."""
    search_sequences: PackedDataset | ChunkedDataset | None
    """What a mask search reads: the sequences of `search`, or else `sequences`. None without a search."""
    num_duplicates: int = 0
    """Rows excluded from training and search because they are also in the validation set."""
    chosen_sequences: PackedDataset | None = None
    """The validation completions that are reference answers, such as the chosen side of pairs. None: all are."""
    packing_support: PackingSupport = field(default_factory=PackingSupport)
    """The model's means of isolating packed examples."""
    row_counts: Mapping[str, Any] = field(default_factory=dict)
    """How many rows were read, used and dropped; see `lmray.train.planning.row_counts.count_rows`."""
    teacher: PreparedTeacher | None = None
    replay: ReplaySample | None = None
    """The sample of `data.replay`, whose examples are the last of `train`. `examples` and `row_counts` omit them."""
    encoder: TextEncoder | None = None
    """Turns the texts of an embedder or a reranker into tokens; None for other models."""
    question: Question | None = None
    """The question of the training data's decisions, if it has any."""
    reference_examples: Sequence[Example] | None = None
    """The validation rows that have a reference answer. None: all."""
    task_examples: Sequence[Example] | None = None
    """The validation rows on which the job's tasks score answers. None: all."""
    is_paired: bool = False
    """Whether `train` and `eval` have two sides of each row, as they have of preference data."""

    @property
    def references(self) -> Sequence[Example]:
        return self.examples.eval if self.reference_examples is None else self.reference_examples

    @property
    def reference_sequences(self) -> PackedDataset:
        """The tokens of `references`, on which the task `loss` is computed."""
        return self.eval_sequences if self.chosen_sequences is None else self.chosen_sequences

    @property
    def scored_examples(self) -> Sequence[Example]:
        return self.examples.eval if self.task_examples is None else self.task_examples

    @cached_property
    def pooler(self) -> Pooler | None:
        if self.encoder is None:
            return None
        return Pooler(self.model.folder, self.encoder)

    def load_config(self, job: TrainJob) -> PreTrainedConfig:
        return load_config(self.model.folder, trust_remote_code=job.model.trust_remote_code, pooling=job.method.pooling)

    @cached_property
    def digest(self) -> str:
        """Digest of the examples, replayed ones included, tokenizer and chat template; with images, also of those and
        the processor. Part of the run key."""
        if self.examples.samples:
            return UNKNOWN

        # Stored plans depend on this order, and on a part that a job lacks adding nothing.
        processor = get_image_processor(self.tokenizer) if self.has_images else None
        digests = [self.examples.digest, hash_tokenizer(self.tokenizer)]
        if processor:
            digests.append(processor.digest)
        if self.encoder:
            digests.append(self.encoder.spec.format_for_run_key())
        if self.replay:
            digests.append(self.replay.facts["digest"])
        if num_left_out := self.examples.dropped.get(LEFT_OUT):
            digests.append(f"without {num_left_out} seen rows")
        return sha256_json(digests)

    @property
    def has_images(self) -> bool:
        return self.examples.has_images

    @cached_property
    def image_counts(self) -> ImageCounts:
        """The images of one epoch, the mask search and the validation set together."""
        return count_images([part.examples for part in (self.train, self.search, self.eval)])


def hash_preparation_inputs(job: TrainJob) -> str:
    """Digest of the inputs of `prepare_training`; jobs with the same digest can share its result."""
    parts = [dump(section) for section in (job.model, job.data, job.method, *job.evaluate.tasks)]
    initial_adapter = getattr(job.adapter, "init_from", None)
    return sha256_json([parts, job.storage, job.adapter.virtual_tokens, initial_adapter, job.train.seed])


def prepare_training(job: TrainJob) -> PreparedTraining:
    """Resolves the model and reads the data. Raises ArtifactError or DataError for missing or malformed input, and
    ConfigError if `max_length` exceeds the model's context length."""
    with share_pool():  # reading and tokenizing use one pool of processes, which starts at most once
        return call_or_sample(partial(_prepare, job))


def _prepare(job: TrainJob) -> PreparedTraining:
    trust_remote_code = job.model.trust_remote_code
    _check_replay(job)
    model = find_job_model(job)
    if job.method.pooling:
        return PreparedTraining(**prepare_pooling(job, model))

    check_no_prompts(job.model)
    config = load_config(model.folder, trust_remote_code=trust_remote_code, rope_scaling=job.model.rope_scaling)
    _check_model(job, model, config)

    data_kind = job.method.data_kind
    examples = read_job_examples(job, takes_images=model.find_image_processor(trust_remote_code=trust_remote_code))
    examples = leave_out_seen(job, examples, model.parents)
    references = select_references(job, examples.eval)
    scored = select_scored(job, examples.eval, references)
    check_tasks(drop_unscorable_tasks(job, has_references=bool(references)).evaluate.tasks, scored)
    check_group_columns(job, scored)
    _check_rewards(job, examples)

    # The tokenizer is loaded after the data, because its chat template depends on what the rows contain.
    model = apply_plain_template(model, examples, trust_remote_code=trust_remote_code)
    replay_rows = read_replay_rows(job.data, examples)
    datasets = [examples] if replay_rows is None else [examples, replay_rows]
    tokenizer = _load_tokenizer(job, model, datasets)
    if reads_answers(job.evaluate.tasks) or (job.method.rollout_config and job.method.rollout_config.is_scored):
        check_responses(tokenizer, f"model `{job.model.source}`", action="score")

    options = TokenizeOptions.from_spec(job.data, model.folder, trust_remote_code=trust_remote_code)
    for dataset in datasets:
        check_retention(job.evaluate.tasks, tokenizer, dataset.train, stop_token_ids=options.stop_token_ids)
    support = probe_packing_support(config, trust_remote_code=trust_remote_code)
    check_packing_support(job, support)
    teacher = prepare_teacher(job, tokenizer, config, has_images=examples.has_images)

    if data_kind in ("pairs", "unpaired"):
        prepared = _prepare_preferences(model, tokenizer, examples, options, data_kind=data_kind, support=support)
    else:
        prepared = _prepare_examples(
            job, model, tokenizer, examples, options, support=support, teacher=teacher, replay_rows=replay_rows
        )

    if len(references) == len(examples.eval):
        return prepared
    sequences = _select_reference_sequences(job, prepared)
    return replace(prepared, chosen_sequences=sequences, reference_examples=references, task_examples=scored)


def _select_reference_sequences(job: TrainJob, prepared: PreparedTraining) -> PackedDataset:
    table = prepared.eval.examples
    has_reference = np.fromiter(map(job.method.has_reference, prepared.examples.eval), bool)
    if job.method.data_kind in ("pairs", "unpaired"):  # each row has two sides in the table
        return select_chosen(table.filter(has_reference[table.sources // 2]))
    return make_unpacked(table.filter(has_reference[table.sources]))


def _prepare_preferences(
    model: ResolvedModel,
    tokenizer: PreTrainedTokenizerBase,
    examples: DatasetSplits,
    options: TokenizeOptions,
    *,
    data_kind: DataKind,
    support: PackingSupport,
) -> PreparedTraining:
    """Tokenizes preference data, and packs the two sides of each pair into one sequence."""
    train = _encode_pairs(tokenizer, examples.train, options, data_kind)
    validation = _encode_pairs(tokenizer, examples.eval, options, data_kind)

    return PreparedTraining(
        model=model,
        tokenizer=tokenizer,
        examples=examples,
        train=train,
        eval=validation,
        sequences=pack_pairs(train.examples),
        eval_sequences=pack_pairs(validation.examples),
        search=TokenizedData(TokenTable([])),
        search_sequences=None,
        row_counts=count_rows(examples, {"trained": train.examples, "held_out": validation.examples}, paired=True),
        chosen_sequences=select_chosen(validation.examples),
        is_paired=True,
        packing_support=support,
    )


def _prepare_examples(
    job: TrainJob,
    model: ResolvedModel,
    tokenizer: PreTrainedTokenizerBase,
    examples: DatasetSplits,
    options: TokenizeOptions,
    *,
    support: PackingSupport,
    teacher: PreparedTeacher | None,
    replay_rows: DatasetSplits | None,
) -> PreparedTraining:
    """Tokenizes conversations, prompts or plain text, and arranges them in sequences."""
    # Examples that are concatenated are cut into chunks later, so they may have any length.
    train_options = replace(options, max_length=None) if job.method.concat_mode else options
    train = tokenize_cached(tokenizer, examples.train, train_options)
    validation = tokenize_cached(tokenizer, examples.eval, options)

    train, search, duplicates = _reserve_search_data(job, train, examples)
    eval_sequences = _make_eval_sequences(job, validation, support)

    # The counts are of the job's own rows, so they are taken before the replayed ones are added.
    tables = {"trained": train.examples, "searched": search.examples, "held_out": validation.examples}
    row_counts = count_rows(examples, tables, paired=False, duplicates=duplicates)
    replay = None
    if replay_rows is not None:
        replay = sample_replay(job.data, replay_rows, tokenizer, train_options, train=train.examples, examples=examples)
        train = replace(train, examples=append_replay(train.examples, replay))

    sequences = _make_sequences(job, train)
    search_sequences = None
    if searches_training_rows(job):
        search_sequences = sequences
    elif len(search.examples):
        search_sequences = _make_sequences(job, search)

    return PreparedTraining(
        model=model,
        tokenizer=tokenizer,
        examples=examples,
        train=train,
        eval=validation,
        sequences=sequences,
        eval_sequences=eval_sequences,
        search=search,
        search_sequences=search_sequences,
        num_duplicates=len(duplicates),
        packing_support=support,
        row_counts=row_counts,
        teacher=teacher,
        replay=replay,
        question=job.data.question,
    )


def _check_model(job: TrainJob, model: ResolvedModel, config: PreTrainedConfig) -> None:
    """Runs the checks that need the model's config and no data, so that they fail before a large dataset is read."""
    check_not_prequantized(config, model.folder, quantization=job.model.quantization)
    _check_merge_base(job, model)
    check_initial_adapter(job, model.digest)
    check_positions(config, job.data.max_length, job.model.rope_scaling)
    if job.adapter.virtual_tokens and uses_dynamic_rope(config):
        found = f"`dynamic` scaling would follow the padded length, as `{job.adapter.name}` makes its own position ids"
        raise ConfigError("model.rope_scaling", found, hint="use `yarn`, or an adapter without virtual tokens")


def _check_rewards(job: TrainJob, examples: DatasetSplits) -> None:
    """Lets each reward of an online method check its settings and the examples that it will score."""
    if not job.method.rollout_config:
        return
    check_environment_rewards(job.method.rollout_config.rewards, job.method.rollout_config.episodes, "method")
    for reward in job.method.rollout_config.rewards:
        reward.check(storage=job.storage)
        distinct, _ = deduplicate(examples.train)
        reward.check_examples(chain(distinct, examples.eval))


def _check_replay(job: TrainJob) -> None:
    if job.data.replay is not None and job.method.data_kind != "answers":
        found = f"`{job.method.name}` does not learn from given text here, so it cannot replay any"
        raise ConfigError("data.replay", found, allowed="supervised methods, like `sft`", hint="set `data.replay=null`")


def _load_tokenizer(job: TrainJob, model: ResolvedModel, datasets: Sequence[DatasetSplits]) -> PreTrainedTokenizerBase:
    """The tokenizer, with a chat template that renders all of `datasets`."""
    has_chats = any(dataset.has_chats for dataset in datasets)
    tokenizer = load_tokenizer(model.folder, chat=has_chats, trust_remote_code=job.model.trust_remote_code)
    features = frozenset(chain.from_iterable(dataset.features for dataset in datasets))
    add_template_shims(tokenizer, features | FEATURES if job.has_episodes else features)
    return tokenizer


def _check_merge_base(job: TrainJob, model: ResolvedModel) -> None:
    """Raises ConfigError unless the result is an adapter that can be merged into `output.merge_base`."""
    if job.output is None or job.output.merge_base is None:
        return
    where = "output.merge_base"
    if job.artifact_kind != "adapter":
        raise ConfigError(where, "is set, but the result is a full model", hint="remove it")

    # The job's chat settings may add tokens, and with them rows to the embedding: so the merge base gets them too.
    source = job.output.merge_base
    trust_remote_code = job.model.trust_remote_code
    base = find_model(source, storage=job.storage, weights=False, trust_remote_code=trust_remote_code)
    base = base.with_chat(model.chat, trust_remote_code=trust_remote_code)
    check_not_prequantized(load_config(base.folder, trust_remote_code=trust_remote_code), base.folder, where=where)

    def read_shapes(resolved: ResolvedModel) -> set[tuple[str, tuple[int, ...]]]:
        empty = load_empty_model(resolved.folder, trust_remote_code=trust_remote_code)
        return {(name, weight.shape) for name, weight in empty.named_parameters()}

    differing = read_shapes(model) ^ read_shapes(base)
    if differing:
        name, _ = min(differing)
        found = f"`{source}` differs from `{job.model.source}` in `{name}`"
        raise ConfigError(where, found, allowed="the model from which `model.source` was quantized")


def read_job_examples(job: TrainJob, *, takes_images: TakesImages = False) -> DatasetSplits:
    """Reads the job's data in the form that its method needs."""
    if job.method.pooling:
        return call_or_sample(partial(read_retrieval_examples, job.data, is_reranker=job.method.pooling == "rerank"))

    kind = job.method.data_kind
    read = partial(
        read_examples,
        job.data,
        preferences=kind in ("pairs", "unpaired"),
        require_completion=kind != "prompts",
        takes_images=takes_images,
    )
    return call_or_sample(read)


def _encode_pairs(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], options: TokenizeOptions, data_kind: DataKind
) -> TokenizedData:
    """Tokenizes both sides of each preference pair, and drops the pairs that lose a side. For unpaired (KTO) data,
    the second side is the prompt with the next example's completion."""
    if not examples:
        return TokenizedData(TokenTable([]))
    if data_kind == "pairs":
        return drop_incomplete_pairs(tokenize_cached(tokenizer, ChosenRejected(examples), options))
    sides = KtoPairs(examples)
    return drop_incomplete_pairs(sides.attach_labels(tokenize_cached(tokenizer, sides, options)))


def _reserve_search_data(
    job: TrainJob, train: TokenizedData, examples: DatasetSplits
) -> tuple[TokenizedData, TokenizedData, np.ndarray]:
    """Splits `train` into disjoint training and mask search data, and returns the rows dropped from both because they
    are in the validation set. The search data is empty if the method reserves none."""
    if not job.method.reserved_fraction and not searches_training_rows(job):
        return train, TokenizedData(TokenTable([])), NO_INDICES

    rows, _ = deduplicate(examples.train)
    is_duplicate = find_duplicates(examples.eval, rows)
    if is_duplicate.all():
        raise DataError("data.eval", "every training row is also a validation row", hint="use separate validation data")
    train = replace(train, examples=train.examples.filter(~is_duplicate[train.examples.sources]))
    if not job.method.reserved_fraction:
        return train, TokenizedData(TokenTable([])), np.flatnonzero(is_duplicate)

    # Whole groups of rows are reserved, so that none is on both sides. A group is the rows with one prompt or, if the
    # validation split goes by a column, with one value of it.
    groups = np.fromiter((hash_group(row, job.data.eval) for row in rows), np.uint64, len(rows))
    is_reserved = select_search_examples(train.examples.sources, groups, job.method.reserved_fraction, job.train.seed)

    search = TokenizedData(train.examples.filter(is_reserved))
    train = replace(train, examples=train.examples.filter(~is_reserved))
    return train, search, np.flatnonzero(is_duplicate)


def _make_sequences(job: TrainJob, train: TokenizedData) -> PackedDataset | ChunkedDataset:
    """Arranges the examples of `train` in sequences: concatenated and chunked, packed, or one each."""
    if job.method.data_kind == "prompts":  # an online method samples completions for each prompt by itself
        return make_unpacked(train.examples)

    max_length = job.data.max_length
    concat_mode = job.method.concat_mode
    if concat_mode is not None:
        return ChunkedDataset(train.examples, max_length=max_length, isolate_examples=concat_mode == "apart")
    if job.data.packing:
        return pack(train.examples, max_length=max_length)
    return make_unpacked(train.examples)


def _make_eval_sequences(job: TrainJob, validation: TokenizedData, support: PackingSupport) -> PackedDataset:
    """Packs the validation examples, whatever `data.packing` says, unless that would change their loss."""
    # Virtual tokens would precede only the first example of a sequence; without isolation, examples see each other.
    if job.adapter.virtual_tokens or not support.is_isolated_with(job.model.attn_implementation):
        return make_unpacked(validation.examples)
    return pack(validation.examples, max_length=job.data.max_length)
