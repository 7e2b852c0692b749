"""Chooses how an evaluation calls its language models, where the job leaves that open: their thinking, their system
message and their limits. No limit falls below its default, so that short rows keep the digests of their scores.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from lmray.common.logs import get_logger
from lmray.data.base import Example
from lmray.data.examples import DatasetSplits
from lmray.data.reasoning import split_reasoning
from lmray.data.tokenization.cache import tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.errors import DataError
from lmray.evaluate.lengths import LIMIT_MULTIPLE, Lengths, count_room, suggest_limit
from lmray.job import EvaluateArgs, EvaluateJob
from lmray.job.choices import record_choices
from lmray.job.stored import has_key
from lmray.models.call import ModelCall, supply_system_message
from lmray.models.chat import CALL_FILE
from lmray.models.loading.adapters import ResolvedAdapter
from lmray.models.loading.source import ResolvedModel
from lmray.models.loading.tokenizer import has_thinking_switch

NO_THINKING = {"enable_thinking": False}
NO_CONTEXT = 2**20
"""Stands for the context length of a model that names none."""
LENGTH_MULTIPLE = 64
logger = get_logger(__name__)


def list_calls(
    models: Mapping[str, ResolvedModel], adapters: Mapping[str, ResolvedAdapter | None]
) -> dict[str, ModelCall]:
    """The call of each target that records one. All mappings are keyed by label."""
    calls = {label: ModelCall.from_folder((adapters[label] or model).folder) for label, model in models.items()}
    return {label: call for label, call in calls.items() if call is not None}


def use_recorded_decoding(args: EvaluateArgs, label: str, folder: Path) -> EvaluateArgs:
    """`args` for the target `label`, whose adapter or model is in `folder`. A version is scored as it is served, so its
    decoding is a part of what is compared, like its chat template."""
    call = ModelCall.from_folder(folder)
    if call is None or call.scored_temperature == args.temperature:
        return args
    logger.info(f"`{label}` is scored as it is served, at temperature {call.scored_temperature:g}")
    return args.model_copy(update={"temperature": call.scored_temperature})


def list_thinking_models(
    job: EvaluateJob, base: ResolvedModel, models: Mapping[str, ResolvedModel], examples: DatasetSplits
) -> list[ResolvedModel]:
    """The untuned models among `base` and `models` that think by default, although no row has reasoning.

    A tuned model runs as it was trained. If that was with thinking, so do all others, since a loss needs one template.
    """
    is_written = "chat_template_kwargs" in job.model.model_fields_set
    if not examples.has_chats or (is_written and job.model.chat_template_kwargs.get("enable_thinking") is not False):
        return []

    tuned = {models[target.label].folder for target in job.local_targets if target.adapter}
    thinkers = []
    for model in {model.folder: model for model in (*models.values(), base)}.values():
        if not has_thinking_switch(model.folder, trust_remote_code=job.model.trust_remote_code):
            continue
        if model.folder in tuned or model.parents or (model.folder / CALL_FILE).is_file():
            return []
        thinkers.append(model)

    if thinkers and any(map(_has_reasoning, chain(examples.eval, examples.train))):
        return []
    return thinkers


def _has_reasoning(example: Example) -> bool:
    answers = [turn for turn in example.messages if turn["role"] == "assistant"]
    return any(turn.get("reasoning_content") or split_reasoning(turn["content"])[0] for turn in answers)


def supply_trained_message(
    job: EvaluateJob, examples: Sequence[Example], calls: Mapping[str, ModelCall]
) -> tuple[EvaluateJob, Sequence[Example]]:
    """Gives the rows without a system message that of the tuned targets, as an endpoint does. Returns `job` with the
    plan's line, and the rows. All targets get the same rows, so a message that only some have is left to a warning."""
    messages = {call.system_message for call in calls.values()}
    if not any(messages):
        return job, examples

    if len(messages) == 1 and not any(target.num_fewshot for target in job.targets):
        (message,) = messages
        supplied = [_with_system_message(example, message) for example in examples]
        count = sum(len(new.messages) > len(old.messages) for new, old in zip(supplied, examples, strict=True))
        if count:
            line = f"chosen     a system message for {count:,} row(s); as in the training of {', '.join(calls)}"
            job = record_choices(job, job, [line])
            examples = supplied

    for label, call in calls.items():
        trained = {"role": "system", "content": call.system_message}
        num_others = sum(example.messages[0] != trained for example in examples if example.messages)
        if call.system_message is not None and num_others:
            logger.warning(
                f"`{label}` was trained with a system message that {num_others:,} of the {len(examples):,} rows do "
                "not have. They are scored as they are, so an app that leaves the message to the endpoint may get "
                "better answers; the run's report has the message"
            )
    return job, examples


def _with_system_message(example: Example, message: str | None) -> Example:
    if not example.messages or example.question is not None:  # a decision has its own prompt
        return example
    return replace(example, messages=tuple(supply_system_message(example.messages, message)))


def choose_max_length(
    job: EvaluateJob, tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], model: Path, context: int | None
) -> EvaluateJob:
    """`job` with a `data.max_length` that holds the longest of `examples`, unless it has written one.

    Raises:
        DataError: A row exceeds the `context`, and the job does not say what to do with such rows.
    """
    data = job.data
    if data is None or ("max_length" in data.model_fields_set and not has_key(job.choices.keys, "data.max_length")):
        return job

    room = context or NO_CONTEXT
    options = TokenizeOptions.from_spec(data, model, trust_remote_code=job.model.trust_remote_code)
    over_long = data.over_long if "over_long" in data.model_fields_set else "error"
    try:
        tokens = tokenize_cached(tokenizer, examples, replace(options, max_length=room, over_long=over_long))
    except DataError as error:
        if error.allowed != f"at most {room}":
            raise
        hint = "shorten such rows, or add `data.over_long=drop`: the loss then leaves them out, and answers are cut off"
        raise DataError(error.where, error.found, allowed=f"{room}, the model's context", hint=hint) from None

    longest = int(tokens.examples.lengths.max(initial=0))
    if longest <= data.max_length:
        return job
    length = min(_round_up(longest, LENGTH_MULTIPLE), room)
    chosen = job.model_copy(update={"data": data.model_copy(update={"max_length": length})})
    return record_choices(job, chosen, [f"chosen     data.max_length: {length}; the longest row has {longest} tokens"])


def choose_max_new_tokens(job: EvaluateJob, measured: Sequence[Lengths], calls: Mapping[str, ModelCall]) -> EvaluateJob:
    """`job` with a limit that cuts off no right answer, as far as the context and a written length of the engine allow.
    `measured` has the lengths in each tokenizer of the targets."""
    args = job.evaluate
    if not measured:
        return job

    longest = max(lengths.longest_completion for lengths in measured)
    trained = max((call.max_answer_tokens or 0 for call in calls.values()), default=0)
    limit = suggest_limit(longest)
    reason = f"twice the longest reference, which has {longest} tokens"
    if trained > limit:
        limit = _round_up(trained, LIMIT_MULTIPLE)
        reason = f"a target was trained on answers of up to {trained} tokens"
    if limit < args.max_new_tokens:
        limit = args.max_new_tokens
        reason = f"the longest reference has {longest} tokens, and an untuned model may answer late"

    for lengths in measured:
        room = count_room(_widen_engine(job, lengths.context or NO_CONTEXT).evaluate, lengths)
        if room is not None and max(longest, 1) <= room < limit:  # with less room, the engine's check has the remedy
            limit = room
            reason = "the prompts leave no more room"

    chosen = job.model_copy(update={"evaluate": args.model_copy(update={"max_new_tokens": limit})})
    return record_choices(job, chosen, [f"chosen     evaluate.max_new_tokens: {limit}; {reason}"])


def choose_engine_length(job: EvaluateJob, needed: int, context: int | None) -> EvaluateJob:
    """`job` with an engine that takes a request of `needed` tokens, unless it has written the engine's length."""
    length = min(_round_up(needed, LENGTH_MULTIPLE), context or NO_CONTEXT)
    chosen = _widen_engine(job, length)
    if chosen is job:
        return job
    line = f"chosen     evaluate.engine.max_length: {length}; the longest request has {needed} tokens"
    return record_choices(job, chosen, [line])


def _widen_engine(job: EvaluateJob, length: int) -> EvaluateJob:
    engine = job.evaluate.engine
    if engine is None or length <= engine.max_length or {"max_length", "cache_tokens"} & engine.model_fields_set:
        return job
    args = job.evaluate.model_copy(update={"engine": engine.model_copy(update={"max_length": length})})
    return job.model_copy(update={"evaluate": args})


def _round_up(count: int, multiple: int) -> int:
    return math.ceil(count / multiple) * multiple
