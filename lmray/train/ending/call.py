"""Finds out from a run's job and rows how its model is called."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from lmray.components.tasks._labels import LabelTask
from lmray.data.base import DataRow, Example, Mapping
from lmray.data.caching.examples import StoredExamples, deduplicate
from lmray.data.cells.text import read_optional_cell
from lmray.data.chat.template import SYSTEM, TOOLS
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.preference import Preference
from lmray.data.question import PosedQuestion, format_choice
from lmray.data.tokenization.decisions import DecisionPrompt, get_input, pose_question
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.task_choice import SAMPLE_SIZE
from lmray.job import TrainJob
from lmray.models.call import DECISION_ROUTE, EMBED_ROUTE, RERANK_ROUTE, TEXT_ROUTE, ModelCall, RowPart
from lmray.models.chat import HEAD_FILE
from lmray.models.saved import copy_call_files
from lmray.train.planning.prepare import PreparedTraining


def describe_job_call(job: TrainJob) -> ModelCall:
    """The part of the call that follows from the job alone."""
    if job.method.pooling and not job.fits_head:
        return ModelCall(EMBED_ROUTE if job.method.pooling == "embed" else RERANK_ROUTE)
    if job.data.question is not None:
        return ModelCall(DECISION_ROUTE, "greedy", labels=job.data.question.labels)

    rollouts = job.method.rollout_config
    has_episodes = rollouts is not None and rollouts.episodes is not None
    # This holds for a job without tasks too, since a later evaluation or gate scores the version as it is served.
    return ModelCall(has_episodes=has_episodes).with_temperature(job.evaluate.scored_temperature)


def for_plain_text(call: ModelCall) -> ModelCall:
    """`call` for a model that continues text. No task scores that, so it samples as its base model does."""
    return replace(call, route=TEXT_ROUTE, decoding="sampling")


def describe_call(job: TrainJob, prepared: PreparedTraining, *, has_steps: bool = True) -> ModelCall | None:
    """The call of the model that `job` trains. None if the call is unknown, and for a reward model, whose
    conversations no route takes. Without `has_steps`, the rows only calibrate a pruning."""
    call = describe_job_call(job)
    if job.fits_head:
        return _add_conversations(call, job, prepared)
    if job.method.pooling:
        return call
    if not job.method.is_generative:
        return None

    tables = [part.examples for part in (prepared.train, prepared.eval) if len(part.examples)]
    longest_row = max(int(table.lengths.max()) for table in tables)
    longest_row = min(longest_row, job.data.max_length)  # a longer text was cut into chunks
    call = replace(call, max_row_tokens=longest_row)
    if prepared.examples.has_chats:
        longest_answer = min(longest_row, max(int(table.supervised.max()) for table in tables))
        if job.method.rollout_config is not None:  # the model has learned from its own answers
            longest_answer = job.method.rollout_config.max_tokens
        call = replace(
            _add_conversations(call, job, prepared),
            max_row_tokens=max(longest_row, _measure_longest_prompt(job, prepared)),
            max_answer_tokens=longest_answer,
        )
    else:
        call = for_plain_text(call)

    # The rows of a pruning job may be general text that only calibrates and recovers a tuned model. They replace its
    # call only if it is trained with another system message, or if answers to them are scored.
    if job.method.prunes and job.data.question is None and not _scores_answers(job):
        dense = ModelCall.from_folder(prepared.model.folder)
        question = PosedQuestion.from_folder(prepared.model.folder)
        if dense is None and question is not None:
            dense = ModelCall(DECISION_ROUTE, "greedy", labels=tuple(map(format_choice, question.choices)))
        if dense is not None and dense.route != DECISION_ROUTE and call.temperature is not None:
            dense = dense.with_temperature(call.temperature)
        if not has_steps or call.route == TEXT_ROUTE:
            return dense
        if dense is not None and call.system_message in (None, dense.system_message):
            return dense
    return call


def pose_job_question(job: TrainJob, prepared: PreparedTraining) -> PosedQuestion | None:
    """The question of the job's decisions as its model gets it, without a temperature."""
    question = job.data.question
    if question is None:
        return None
    return PosedQuestion.for_head(question) if job.fits_head else pose_question(prepared.tokenizer, question)


def save_call(call: ModelCall, job: TrainJob, prepared: PreparedTraining, run: Path) -> None:
    """Writes `call` beside the model that is saved in the folder `run`. Idempotent."""
    saved = run / job.artifact_kind
    call.save(saved)
    if call.route == DECISION_ROUTE and job.data.question is None:  # a decision model was pruned on other rows
        question = PosedQuestion.from_folder(prepared.model.folder)
        if question is not None:
            replace(question, calibration=None).save(saved)  # the temperature was fitted to the dense model
    copy_call_files(saved, run)  # for reports, which are also written where the model's folder is not
    (run / HEAD_FILE).unlink(missing_ok=True)  # they do not read it


def _add_conversations(call: ModelCall, job: TrainJob, prepared: PreparedTraining) -> ModelCall:
    """Adds what the job's conversations have in common. Replayed rows do not count: no app sends such requests."""
    examples = prepared.examples
    rows, _ = deduplicate(examples.train)
    mappings = [source.mapping for source in job.data.train]
    if isinstance(rows, StoredExamples):  # these also know the mappings that were detected
        mappings = rows.store.decoder.list_mappings(rows.indices)
    layouts = {_get_layout(mapping) for mapping in mappings}
    if len(layouts) == 1:
        columns, separator = layouts.pop()
        if separator is None or _has_appended_column(rows, columns[-1], separator):
            call = replace(call, input_columns=columns, input_separator=separator)
    if call.route == DECISION_ROUTE:
        return call

    system_message = _find_shared_system_message(chain(examples.eval, rows))
    parts: list[RowPart] = []
    if system_message is None and SYSTEM in examples.features:
        parts.append("system")
    if TOOLS in examples.features or call.has_episodes:
        parts.append("tools")
    if examples.has_images:
        parts.append("images")
    if all(isinstance(mapping, Columns) and mapping.choices is not None for mapping in mappings):
        parts.append("choices")
    call = replace(call, system_message=system_message, row_parts=tuple(parts))

    for task in job.evaluate.tasks:
        if isinstance(task, LabelTask):
            return replace(call, labels=task.labels or tuple(sorted(set(chain(*examples.label_counts)))))
    return call


def _get_layout(mapping: Mapping | None) -> tuple[tuple[str, ...], str | None]:
    """The `input_columns` and the `input_separator` of the turns that `mapping` makes."""
    if isinstance(mapping, Columns | Decision):
        return mapping.input_columns, None
    if isinstance(mapping, Alpaca) and mapping.input is not None:
        return (mapping.instruction, mapping.input), mapping.separator
    if isinstance(mapping, Preference) and mapping.input is not None:
        return (mapping.prompt, mapping.input), "\n"
    return (), None


def _has_appended_column(rows: Sequence[Example], column: str, separator: str) -> bool:
    """Whether the optional `column` ends a user's turn in a sample of `rows`. Many datasets lack it."""
    for row in sample_evenly(rows, SAMPLE_SIZE):
        text = read_optional_cell(DataRow(row.where, dict(row.columns)), column)
        turns = [turn["content"] for turn in row.messages if turn["role"] == "user"]
        if text and any(turn.endswith(separator + text) for turn in turns):
            return True
    return False


def _scores_answers(job: TrainJob) -> bool:
    return any(task.generates or task.has_exact_answers for task in job.evaluate.tasks)


def _find_shared_system_message(examples: Iterable[Example]) -> str | None:
    """The system message with which all `examples` begin. Reads no further than to the first that differs."""
    shared = None
    for example in examples:
        if not example.messages or example.messages[0]["role"] != SYSTEM:
            return None
        message = example.messages[0]["content"]
        if shared not in (None, message):
            return None
        shared = message
    return shared


def _measure_longest_prompt(job: TrainJob, prepared: PreparedTraining) -> int:
    """The tokens of the longest prompt that is scored. Unlike a trained row, it may exceed `data.max_length`."""
    if not _scores_answers(job):
        return 0

    tokenizer = prepared.tokenizer
    scored = [row for row in sample_evenly(prepared.scored_examples, job.evaluate.max_examples) if row.messages[:-1]]
    if job.data.question is not None:
        prompt = DecisionPrompt(tokenizer, pose_question(tokenizer, job.data.question))
        return max((len(prompt.encode(get_input(row))) for row in scored), default=0)
    return max((len(encode_prompt(tokenizer, row.prompt, row.tools)) for row in scored), default=0)
