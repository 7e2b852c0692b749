"""Prepares an evaluation before weights are loaded: resolves the targets, reads the data, and checks that they fit."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from heapq import nsmallest
from typing import Any

from transformers import PreTrainedTokenizerBase

from lmray.common.logs import get_logger
from lmray.components.tasks._judge.chat import read_server_address
from lmray.components.tasks._judge.plan import check_judge, find_judges
from lmray.components.tasks.retention import Retention
from lmray.config import dump
from lmray.data.base import Example
from lmray.data.batching.batch import make_unpacked, pack
from lmray.data.chat.template import SYSTEM, add_template_shims, remove_template_shims
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.images.columns import IMAGE_COLUMNS
from lmray.data.images.reader import has_image_processor
from lmray.data.prompt_completion import apply_plain_template
from lmray.data.retrieval import read_retrieval_examples
from lmray.data.spec import DataSpec
from lmray.data.tokenization.cache import hash_tokenizer, tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.embedder_targets import check_embedder_targets, needs_head
from lmray.evaluate.engine import EngineRunner, check_engine_length
from lmray.evaluate.episodes import EpisodeTarget, check_episode_task, find_episode_task
from lmray.evaluate.evaluator import (
    EvalData,
    check_tasks,
    reads_answers,
    tokenize_choices,
)
from lmray.evaluate.groups import check_group_columns
from lmray.evaluate.lengths import Lengths, find_limit_warning, measure_lengths
from lmray.evaluate.model_choice import (
    NO_THINKING,
    choose_engine_length,
    choose_max_length,
    choose_max_new_tokens,
    list_calls,
    list_thinking_models,
    supply_trained_message,
)
from lmray.evaluate.recheck import find_versions, resolve_versions
from lmray.evaluate.references import keep_references, select_few_shot_pool
from lmray.evaluate.retention import check_retention, tokenize_retention
from lmray.evaluate.retrieval import check_queries
from lmray.evaluate.row_choice import choose_scored_rows
from lmray.evaluate.seen_rows import LEFT_OUT, TrainedRows, count_seen, leave_out_seen, read_trained_by_label
from lmray.inference.engines.base import EngineConfig
from lmray.inference.episodes.chat import FEATURES
from lmray.inference.output.responses import check_responses
from lmray.job import EvaluateJob, Target
from lmray.job.choices import record_choices
from lmray.job.groups import list_group_columns
from lmray.job.stored import has_key
from lmray.models.chat import ChatSettings
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.models.loading.adapters import ResolvedAdapter, find_adapter
from lmray.models.loading.load import load_tokenizer, read_stop_token_ids
from lmray.models.loading.opened import OpenedModel
from lmray.models.loading.quantization import (
    check_compressed_tensors,
    check_not_prequantized,
    check_quantizable,
    is_compressed,
)
from lmray.models.loading.source import ResolvedModel, find_job_model, find_model
from lmray.models.pooling.spec import check_no_prompts, read_pooling_spec, require_pooling_task
from lmray.models.rope import check_positions, get_max_positions
from lmray.models.vision.processor import ImageProcessor

logger = get_logger(__name__)


@dataclass(frozen=True)
class PreparedEvaluation:
    """Everything an evaluation needs before weights are loaded."""

    job: EvaluateJob
    """The job with the values that it left to the plan. Its `choices` name them."""
    model: ResolvedModel
    models: Mapping[str, ResolvedModel]
    """Each local target's model by label: `model`, or the target's own."""
    tokenizer: Any
    """None if no target is a language model that runs here."""
    held_out: EvalData
    few_shot_pool: Sequence[Example]
    """Training examples, for few-shot prompts."""
    tokenizers: Mapping[str, PreTrainedTokenizerBase] = field(default_factory=dict)
    """The tokenizers that differ from `tokenizer`, by the label of their target."""
    context: int | None = None
    """The shortest context length of the local targets."""
    num_left_out: int = 0
    """The validation rows that are not in `held_out`, because a model was trained on them."""
    trained: TrainedRows = field(default_factory=dict)
    seen_rows: Mapping[str, int] = field(default_factory=dict)
    """The number of held-out examples that each target was trained on, by label, where that is known."""
    versions: Mapping[str, str] = field(default_factory=dict)
    """The `NAME@VERSION` of each target that is an artifact, by label."""

    def for_target(self, label: str) -> PreparedEvaluation:
        """This with the tokenizer of the target `label`."""
        return replace(self, tokenizer=self.tokenizers.get(label, self.tokenizer))


def prepare_evaluation(job: EvaluateJob, rows: DatasetSplits | None = None) -> PreparedEvaluation:
    """Resolves the models, reads the data unless its `rows` are given, and chooses what `job` leaves open.

    Raises:
        DataError: There is no held-out data, too little of it is unseen, or a row exceeds the context.
        ArtifactError: An adapter is unknown or does not match, or a loss is over another tokenizer.
        ConfigError: `data.max_length` exceeds a context length, or the engine cannot run the job.
    """
    job = choose_scored_rows(job)
    versions = find_versions(job)
    trained = read_trained_by_label(job)
    prepared = _prepare_targets(job, rows, trained)

    chosen = prepared.job.with_choices(replace(prepared.job.choices, are_made=True))
    seen_rows = count_seen(prepared.held_out.as_read or prepared.held_out.examples, trained)
    return replace(prepared, job=chosen, trained=trained, seen_rows=seen_rows, versions=versions)


def _prepare_targets(job: EvaluateJob, rows: DatasetSplits | None, trained: TrainedRows) -> PreparedEvaluation:
    if job.evaluate.is_pooling:
        return _prepare_retrieval(job, rows, trained)
    for target in job.targets:
        if target.server is not None:
            read_server_address(target.server, f"target `{target.label}`")

    adapters = [target.adapter for target in job.targets if target.adapter and target.model is None]
    base = find_job_model(job, adapters)
    models = {target.label: _resolve_model(job, target, base) for target in job.local_targets}
    if any(needs_head(job, model.folder) for model in (base, *models.values())):
        return _prepare_with_embedders(job, base, models, rows, trained)
    return _prepare_language_models(job, base, models, rows, trained)


def _prepare_language_models(
    job: EvaluateJob,
    base: ResolvedModel,
    resolved: Mapping[str, ResolvedModel],
    rows: DatasetSplits | None,
    trained: TrainedRows,
) -> PreparedEvaluation:
    """`resolved` has the model of each local target, by label."""
    check_no_prompts(job.model)
    examples = rows or DatasetSplits((), (), ())
    episode_task = find_episode_task(job.evaluate.tasks)
    if job.data and rows is None:
        others = [task for task in job.evaluate.tasks if task.needs not in ("episodes", "own_loss", "model")]
        examples = read_examples(
            job.data,
            preferences=job.reads_preferences,
            require_completion=job.data_kind != "prompts" and (episode_task is None or bool(others)),
            takes_images=base.find_image_processor(trust_remote_code=job.model.trust_remote_code),
        )
        _warn_of_unread(job, examples, base)
        examples = keep_references(job.data_kind, job.evaluate.tasks, examples)
        examples = leave_out_seen(job, examples, trained)
    job, base, resolved = _turn_off_thinking(job, base, resolved, examples)
    base = apply_plain_template(base, examples, trust_remote_code=job.model.trust_remote_code)
    models = {}
    for target in job.local_targets:
        model = base
        if target.model is not None:
            model = apply_plain_template(
                resolved[target.label], examples, trust_remote_code=job.model.trust_remote_code
            )
        models[target.label] = model
    distinct = {model.folder: open_target_model(job, model, base) for model in (base, *models.values())}.values()
    configs = [opened.load_config() for opened in distinct]
    job = _fit_default_length(job, [get_max_positions(config) for config in configs])
    packs = True
    for opened, config in zip(distinct, configs, strict=True):
        if job.engine is None and is_compressed(config) and not job.model.quantization:
            check_compressed_tensors("model.source")
        elif job.engine is None or job.engine.needs_weights:
            check_not_prequantized(config, opened.folder, quantization=job.model.quantization)
        if job.data:
            check_positions(config, job.data.max_length, opened.rope_scaling)
            trust_remote_code = job.model.trust_remote_code
            packs = packs and probe_packing_support(config, trust_remote_code=trust_remote_code).is_isolated_with(
                "auto"
            )
    resolve_versions(job)
    found = {
        target.label: find_target_adapter(job, target.adapter, models[target.label]) for target in job.local_targets
    }
    if job.data and not examples.eval:
        raise DataError("data.eval", "has no examples to evaluate on", hint="add `eval: {split: 0.1}`")
    check_tasks(job.evaluate.tasks, examples.eval)
    check_group_columns(job, examples.eval)
    calls = list_calls(models, found)
    job, scored = supply_trained_message(job, examples.eval, calls)
    _check_few_shot(job)
    for judge in find_judges(job.evaluate.tasks):
        check_judge(judge, job.storage)
    tokenizer, tokenizers = _load_tokenizers(job, base, models, examples, has_system=scored is not examples.eval)
    for label in tokenizers:
        job = _drop_chosen_loss(job)
        _check_no_task_counts_tokens(job, models[label], base)
    is_test_file = job.data and job.data.eval and job.data.eval.sources == job.data.train  # from `lmray evaluate`
    training_rows = () if is_test_file else examples.train
    check_retention(job.evaluate.tasks, tokenizer, training_rows, stop_token_ids=read_stop_token_ids(base.folder))
    context = _find_context(job, base, models)
    if job.local_targets and episode_task is None:  # the length of an episode is part of its task
        job = choose_max_length(job, tokenizer, scored, base.folder, context)
    held_out = _tokenize_held_out(job, scored, tokenizer, base, packs=packs)
    if scored is not examples.eval:
        held_out = replace(held_out, as_read=examples.eval)

    pool = examples.train
    if any(target.num_fewshot for target in job.targets):
        pool = select_few_shot_pool(job.data_kind, pool)
    num_left_out = examples.dropped.get(LEFT_OUT, 0)
    prepared = PreparedEvaluation(job, base, models, tokenizer, held_out, pool, tokenizers, context, num_left_out)
    if "max_new_tokens" not in job.evaluate.model_fields_set:
        prepared = replace(prepared, job=choose_max_new_tokens(job, _measure_all_lengths(job, prepared), calls))
    if job.engine is not None:
        prepared = _fit_engine(prepared, found, has_images=examples.has_images)
    return prepared


def _turn_off_thinking(
    job: EvaluateJob, base: ResolvedModel, resolved: Mapping[str, ResolvedModel], examples: DatasetSplits
) -> tuple[EvaluateJob, ResolvedModel, Mapping[str, ResolvedModel]]:
    """The arguments, with thinking off in each untuned model that would spend its tokens on that."""
    thinkers = list_thinking_models(job, base, resolved, examples)
    if base in thinkers:
        spec = job.model.model_copy(update={"chat_template_kwargs": NO_THINKING})
        line = "chosen     model.chat_template_kwargs: {enable_thinking: false}; no row has reasoning"
        job = record_choices(job, job.model_copy(update={"model": spec}), [line])
        base = base.without_chat().with_chat(job.model.chat, trust_remote_code=job.model.trust_remote_code)

    models = dict(resolved)
    for target in job.local_targets:
        model = resolved[target.label]
        if target.model is not None and model in thinkers:
            chat = ChatSettings(kwargs=NO_THINKING)
            models[target.label] = model.with_chat(chat, trust_remote_code=job.model.trust_remote_code)
            line = f"chosen     enable_thinking: false for `{target.label}`; no row has reasoning"
            job = record_choices(job, job, [line])
    return job, base, models


def _drop_chosen_loss(job: EvaluateJob) -> EvaluateJob:
    """`job` without the task `loss`, if the plan has chosen it beside another. It does not compare two tokenizers."""
    tasks = tuple(task for task in job.evaluate.tasks if task.needs != "loss")
    if not has_key(job.choices.keys, "evaluate.tasks") or len(tasks) in (0, len(job.evaluate.tasks)):
        return job

    lines = tuple(line.replace("evaluate.tasks: [loss, ", "evaluate.tasks: [") for line in job.choices.lines)
    job = job.model_copy(update={"evaluate": job.evaluate.model_copy(update={"tasks": tasks})})
    return job.with_choices(replace(job.choices, lines=lines))


def _prepare_with_embedders(
    job: EvaluateJob,
    base: ResolvedModel,
    models: Mapping[str, ResolvedModel],
    rows: DatasetSplits | None,
    trained: TrainedRows,
) -> PreparedEvaluation:
    """For embedders that decide, beside any language models and servers. All get the same rows."""
    embedders = {label: model for label, model in models.items() if needs_head(job, model.folder)}
    check_embedder_targets(job, embedders)
    resolve_versions(job)

    others = tuple(target for target in job.targets if target.label not in embedders)
    language_models = {label: model for label, model in models.items() if label not in embedders}
    if language_models:
        of_others = job.model_copy(update={"targets": others, "tolerances": {}})
        if needs_head(job, base.folder):  # the rows are tokenized for the job's model, which a language model must be
            base = next(iter(language_models.values()))
            spec = job.model.model_copy(update={"source": base.source, "prompts": {}})
            of_others = of_others.model_copy(update={"model": spec})
        prepared = _prepare_language_models(of_others, base, language_models, rows, trained)
        chosen = {"data": prepared.job.data, "evaluate": prepared.job.evaluate}
        if of_others.model is job.model:
            chosen["model"] = prepared.job.model
        job = job.model_copy(update=chosen).with_choices(prepared.job.choices)
    else:
        prepared = _prepare_decision_rows(job, next(iter(embedders.values()), base), rows, trained)
    return replace(prepared, job=job, models={**prepared.models, **embedders})


def _prepare_decision_rows(
    job: EvaluateJob, model: ResolvedModel, examples: DatasetSplits | None, trained: TrainedRows
) -> PreparedEvaluation:
    """The rows of a job without a local language model, as yet without its targets."""
    assert job.data is not None
    if examples is None:
        examples = read_examples(job.data)
        _warn_of_unread(job, examples, model)
        examples = leave_out_seen(job, examples, trained)
    if not examples.eval:
        raise DataError("data.eval", "has no examples to evaluate on", hint="add `eval: {split: 0.1}`")
    check_tasks(job.evaluate.tasks, examples.eval)
    check_group_columns(job, examples.eval)
    _check_few_shot(job)
    num_left_out = examples.dropped.get(LEFT_OUT, 0)
    return PreparedEvaluation(
        job, model, {}, None, EvalData(examples.eval, ()), examples.train, num_left_out=num_left_out
    )


def _load_tokenizers(
    job: EvaluateJob,
    base: ResolvedModel,
    models: Mapping[str, ResolvedModel],
    examples: DatasetSplits,
    *,
    has_system: bool,
) -> tuple[PreTrainedTokenizerBase, dict[str, PreTrainedTokenizerBase]]:
    """The tokenizer of `base`, and by label those of `models` that differ from it. `has_system` says whether the rows
    get a system message that `examples` lack."""
    features = examples.features | {SYSTEM} if has_system else examples.features
    chats = any(example.text is None for example in examples.eval)

    def load(model: ResolvedModel) -> PreTrainedTokenizerBase:
        loaded = load_tokenizer(model.folder, chat=chats, trust_remote_code=job.model.trust_remote_code)
        loaded.chat_template = remove_template_shims(loaded.chat_template)
        return loaded

    tokenizer = load(base)
    others = {}
    for label, model in models.items():
        if model.folder == base.folder:
            continue
        own = load(model)
        if hash_tokenizer(own) != hash_tokenizer(tokenizer):
            _fit_tokenizer(job, own, model.source, examples, features)
            others[label] = own
        if examples.has_images:
            _check_processor(model, base)
    _fit_tokenizer(job, tokenizer, job.model.source, examples, features)
    return tokenizer, others


def _fit_tokenizer(
    job: EvaluateJob, tokenizer: PreTrainedTokenizerBase, source: str, examples: DatasetSplits, features: frozenset[str]
) -> None:
    """Fits the chat template of the model `source` to the rows, and checks that the tasks can read its answers."""
    episode_task = find_episode_task(job.evaluate.tasks)
    add_template_shims(tokenizer, features | FEATURES if episode_task else features)
    if episode_task is not None:
        check_episode_task(episode_task, tokenizer, examples.eval, make_episode_target(job), engine=job.engine)
    if reads_answers(job.evaluate.tasks):
        check_responses(tokenizer, f"model `{source}`", action="score")


def _fit_default_length(job: EvaluateJob, context_lengths: Sequence[int | None]) -> EvaluateJob:
    """`job`, with the default of `data.max_length` lowered to the shortest context. The default is told by its value,
    since a gate's job spells out every field. Episodes keep it: there it is part of the task."""
    default = DataSpec.model_fields["max_length"].default
    if job.data is None or job.data.max_length != default or find_episode_task(job.evaluate.tasks):
        return job
    length = min([default, *filter(None, context_lengths)])
    if length == default:
        return job
    fitted = job.model_copy(update={"data": job.data.model_copy(update={"max_length": length})})
    return record_choices(job, fitted, [])


def measure_target_lengths(job: EvaluateJob, prepared: PreparedEvaluation, num_fewshot: int) -> Lengths | None:
    """The lengths of a target's prompts and references; None if no task scores completions."""
    shots = select_shortest(prepared.few_shot_pool, num_fewshot) if num_fewshot else ()
    return measure_lengths(prepared.tokenizer, prepared.held_out.examples, job.evaluate, shots, prepared.context)


def _measure_all_lengths(job: EvaluateJob, prepared: PreparedEvaluation) -> list[Lengths]:
    """The lengths in each tokenizer of the targets, with the most few-shot examples."""
    num_fewshot = max(target.num_fewshot for target in job.targets)
    by_tokenizer = (prepared, *map(prepared.for_target, prepared.tokenizers))
    return list(filter(None, (measure_target_lengths(job, one, num_fewshot) for one in by_tokenizer)))


def find_length_warning(prepared: PreparedEvaluation) -> str | None:
    """The warning if a written `evaluate.max_new_tokens` is below the longest reference, or far beyond it."""
    job = prepared.job
    if not job.local_targets or prepared.tokenizer is None:  # a server is asked again with a higher limit
        return None
    lengths = max(_measure_all_lengths(job, prepared), key=lambda one: one.longest_completion, default=None)
    if lengths is not None and len(job.local_targets) < len(job.targets):  # a server may reason before it answers
        lengths = replace(lengths, may_reason=True)

    # A chosen limit is not too high, and neither is one that may be for a long row that was left out as seen.
    is_justified = job.unseen_by or prepared.num_left_out or has_key(job.choices.keys, "evaluate.max_new_tokens")
    longest_trained = job.evaluate.max_new_tokens if is_justified else 0
    return find_limit_warning(job.evaluate, lengths, longest_trained=longest_trained, flag="--max-new-tokens")


def _find_context(job: EvaluateJob, base: ResolvedModel, models: Mapping[str, ResolvedModel]) -> int | None:
    """The shortest context length of `models`, or that of `base` if there are none."""
    distinct = {model.folder: model for model in models.values() or (base,)}
    contexts = [get_max_positions(open_target_model(job, model, base).load_config()) for model in distinct.values()]
    return min(filter(None, contexts), default=None)


def _check_few_shot(job: EvaluateJob) -> None:
    for target in job.targets:
        if target.num_fewshot and any(task.needs in ("decisions", "episodes") for task in job.evaluate.tasks):
            found = "has few-shot examples, for which the prompt of a decision or an episode has no place"
            raise ConfigError(f"target `{target.label}`", found, hint="remove `num_fewshot`")


def _prepare_retrieval(job: EvaluateJob, examples: DatasetSplits | None, trained: TrainedRows) -> PreparedEvaluation:
    """The targets may have different tokenizers, but are all embedders or all rerankers."""
    assert job.data is not None
    base = find_job_model(job)
    task = require_pooling_task(base.folder, base.source)
    if examples is None:
        examples = read_retrieval_examples(job.data, is_reranker=task == "rerank")
        _warn_of_unread(job, examples, base)
        examples = leave_out_seen(job, examples, trained)
    models = {target.label: _resolve_model(job, target, base) for target in job.targets}
    for target in job.targets:
        if target.adapter or target.num_fewshot:
            hint = "name a tuned embedder or reranker as `model: artifact:NAME`"
            raise ConfigError(f"target `{target.label}`", "has an adapter or few-shot examples", hint=hint)
        model = models[target.label]
        require_pooling_task(model.folder, model.source, task)
        read_pooling_spec(model.folder, task, job.model, may_quantize=True)
        if job.model.quantization:
            empty = model.open(trust_remote_code=job.model.trust_remote_code).load_empty(pooling=task)
            check_quantizable(empty, job.model.quantization)
    resolve_versions(job)
    if not examples.eval:
        raise DataError("data.eval", "has no examples to evaluate on", hint="add `eval: {split: 0.1}`")
    check_tasks(job.evaluate.tasks, examples.eval)
    check_group_columns(job, examples.eval)
    check_queries(job.evaluate.tasks, examples, is_reranker=task == "rerank")
    held_out = EvalData(examples.eval, (), examples.train)
    return PreparedEvaluation(job, base, models, None, held_out, (), num_left_out=examples.dropped.get(LEFT_OUT, 0))


def _fit_engine(
    prepared: PreparedEvaluation, adapters: Mapping[str, ResolvedAdapter | None], *, has_images: bool
) -> PreparedEvaluation:
    """`prepared` with an engine that holds the longest request. `adapters` are keyed by label. Raises ConfigError or
    ArtifactError unless the engine can run every target."""
    job = prepared.job
    positions = get_max_positions(open_target_model(job, prepared.model, prepared.model).load_config())
    by_tokenizer = (prepared, *map(prepared.for_target, prepared.tokenizers))
    requests = (request for one in by_tokenizer for request in _list_request_lengths(job, one, positions))
    longest = max(requests, key=sum, default=(0, 0))
    job = choose_engine_length(job, sum(longest), prepared.context)

    engine = resolve_engine(job)
    if has_images and not engine.supports_images:
        found = f"`{engine.name}` does not take images as configured, and the data has some"
        raise ConfigError("evaluate.engine", found, hint="use `vllm` or `native`")
    for label, resolved in prepared.models.items():
        model = open_target_model(job, resolved, prepared.model).load_empty()
        adapter = adapters[label]
        folders = {adapter.name: adapter.folder} if adapter else {}
        as_started = engine.model_copy(update={"max_adapters": len(folders)})
        try:
            as_started.fit_to(model).check(model, folders)
        except ConfigError as error:
            where = f"evaluate.{error.where}" if error.where.startswith("engine") else error.where
            raise ConfigError(where, error.found, allowed=error.allowed, hint=error.hint) from None
    check_engine_length(engine, *longest)
    return replace(prepared, job=job)


def _list_request_lengths(
    job: EvaluateJob, prepared: PreparedEvaluation, max_positions: int | None
) -> Iterator[tuple[int, int]]:
    """The prompt tokens and new tokens of every request. A server generates one token even to score a prompt."""
    tokenizer = prepared.tokenizer
    args = job.evaluate
    examples = sample_evenly(prepared.held_out.examples, args.max_examples)
    shots = select_shortest(prepared.few_shot_pool, max(target.num_fewshot for target in job.targets))
    if any(task.needs == "answers" for task in args.tasks):
        few_shot = [message for shot in shots for message in shot.messages]
        for example in examples:
            yield len(encode_prompt(tokenizer, [*few_shot, *example.prompt], example.tools)), args.max_new_tokens
    for task in (task.for_examples(prepared.held_out.examples) for task in args.tasks):
        if task.needs == "loss":
            yield from ((len(item), 1) for row in prepared.held_out.rows for item in row)
        elif task.needs == "choices":
            items = [(example, task.choices(example)) for example in examples]
            yield from ((len(item), 1) for item in tokenize_choices(tokenizer, items, shots))
        elif isinstance(task, Retention):
            stop_token_ids = read_stop_token_ids(prepared.model.folder)
            items = tokenize_retention(task, tokenizer, max_positions=max_positions, stop_token_ids=stop_token_ids)
            yield from ((len(item), 1) for item in items)


def resolve_engine(job: EvaluateJob) -> EngineConfig:
    """The job's engine, with its draft model, if any, as a local folder."""
    engine = job.engine
    assert engine is not None
    return engine if engine.draft is None else engine.with_draft(find_model(engine.draft, storage=job.storage).folder)


def _warn_of_unread(job: EvaluateJob, examples: DatasetSplits, model: ResolvedModel) -> None:
    """Names the columns, rows and sheets that neither the model nor a task gets."""
    read = {value for task in job.evaluate.tasks for value in dump(task).values() if isinstance(value, str)}
    read |= list_group_columns(job)
    episode_task = find_episode_task(job.evaluate.tasks)
    reads_all = episode_task is not None and episode_task.environment is not None
    for source, columns in ({} if reads_all else examples.findings["unused_columns"]).items():
        images = [
            name for name in columns if name.casefold() in IMAGE_COLUMNS and not has_image_processor(model.folder)
        ]
        for column in images:
            logger.warning(f"{source}: column `{column}` is unused, because `{model.source}` takes only text")
        if unused := ", ".join(f"`{name}`" for name in columns if name not in (*read, *images)):
            hint = "`--mapping prompt=COLUMN,completion=COLUMN`, or `mapping` in a job, names those to read"
            logger.warning(f"{source}: column {unused} is unused; {hint}")
    for warning in examples.findings.get("unseen_images", ()):
        logger.warning(warning)
    for note in (*examples.findings["notes"], *examples.findings.get("left_out", ())):
        logger.warning(f"unused: {note}")
    if examples.skipped_rows:
        logger.warning(str(examples.skipped_rows))


def _tokenize_held_out(
    job: EvaluateJob,
    examples: Sequence[Example],
    tokenizer: PreTrainedTokenizerBase,
    model: ResolvedModel,
    *,
    packs: bool,
) -> EvalData:
    """`packs` says whether every model supports packing without cross-example attention."""
    if job.data is None:
        return EvalData((), ())
    options = TokenizeOptions.from_spec(job.data, model.folder, trust_remote_code=job.model.trust_remote_code)
    tokens = tokenize_cached(tokenizer, examples, options)
    if tokens.num_dropped and any(task.needs == "loss" for task in job.evaluate.tasks):
        found = f"{tokens.num_dropped} of {len(examples)} examples are over {job.data.max_length} tokens"
        logger.warning(f"{found}, and are not in the loss; without `data.max_length`, it has all that fit the context")
    rows = pack(tokens.examples, max_length=job.data.max_length) if packs else make_unpacked(tokens.examples)
    return EvalData(examples, rows, sources=tokens.examples.sources[rows.example_indices].tolist())


def open_target_model(job: EvaluateJob, model: ResolvedModel, base: ResolvedModel) -> OpenedModel:
    """The job's RoPE scaling applies to its base model only; a full model has its own in its config."""
    scaling = job.model.rope_scaling if model.folder == base.folder else None
    return model.open(trust_remote_code=job.model.trust_remote_code, rope_scaling=scaling)


def make_episode_target(job: EvaluateJob, runner: EngineRunner | None = None) -> EpisodeTarget:
    target = EpisodeTarget(job.data.max_length if job.data else 0, job.storage)
    if runner is None or job.engine is None:
        return target
    return replace(target, run_workload=runner.run_workload, batch_size=job.engine.max_batch_size)


def select_shortest(examples: Iterable[Example], count: int) -> list[Example]:
    """The `count` shortest examples, which are the most likely to fit as few-shot examples."""
    return nsmallest(count, examples, key=lambda item: (*_measure_example(item), item.where))


def _measure_example(example: Example) -> tuple[int, int]:
    return len(example.images), sum(len(turn["content"]) for turn in example.messages)


def _resolve_model(job: EvaluateJob, target: Target, model: ResolvedModel) -> ResolvedModel:
    if target.model is None:
        return model
    return find_model(target.model, storage=job.storage, trust_remote_code=job.model.trust_remote_code, weights=False)


def _check_processor(other: ResolvedModel, model: ResolvedModel) -> None:
    """The examples are tokenized once, with the image tokens of the job's model."""
    if len({(processor := ImageProcessor.find(item.folder)) and processor.digest for item in (other, model)}) > 1:
        problem = f"does not process images like `{model.source}`"
        hint = "set `model.vision.processor_kwargs` as in its training job, or evaluate it separately"
        raise ArtifactError(f"model `{other.source}`", problem, allowed="models that share a processor", hint=hint)


def _check_no_task_counts_tokens(job: EvaluateJob, other: ResolvedModel, model: ResolvedModel) -> None:
    """Raises ArtifactError for a task whose score is per token, since `other` has other tokens than `model`."""
    for task in job.evaluate.tasks:
        if task.needs in ("loss", "own_loss") or task.name == "decode_speed":
            problem = f"has a different tokenizer than `{model.source}`, and the task `{task.name}` scores per token"
            hint = f"remove `{task.name}`, or evaluate the model separately, as `model.source`"
            allowed = "tasks that score text or labels, or models that share tokenizer and template"
            raise ArtifactError(f"model `{other.source}`", problem, allowed=allowed, hint=hint)


def find_target_adapter(job: EvaluateJob, adapter: str | None, base: ResolvedModel) -> ResolvedAdapter | None:
    if adapter is None:
        return None
    return find_adapter(adapter, base, storage=job.storage, rope_scaling=job.model.rope_scaling)
