"""What a batch job leaves to its plan: the columns of its prompts, the model's thinking, and a recipe's usual values.

`lmray.generate.limits` adds the token limits. A run that has begun keeps its values, so that all shards agree.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from lmray.common.redaction import redact_urls
from lmray.components.recipes.label import Label
from lmray.config import Document, decode, dump
from lmray.config.tree import get_value
from lmray.config.writer import to_inline_yaml
from lmray.data.base import DataRow, Mapping
from lmray.data.cells.text import list_names
from lmray.data.columns.kinds import list_columns
from lmray.data.columns.names import COMPLETION_WORDS, find_by_name
from lmray.data.columns.roles import find_prompt
from lmray.data.guessing.guess import (
    UnsureGuessError,
    guess_table,
    inspect_source,
    may_be_cover,
    read_head,
    to_fields,
    try_detect,
)
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.text import Text
from lmray.data.sources.detect import detect
from lmray.data.spec import READER_FIELDS, PromptSource
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.job import BatchJob, SynthesizeJob
from lmray.job.origins import list_mappings
from lmray.job.stored import has_key, list_written_keys, read_stored_job
from lmray.models.call import ModelCall
from lmray.models.loading.source import ARTIFACT_PREFIX, find_job_model
from lmray.models.loading.tokenizer import has_thinking_switch
from lmray.store.storage.store import run_folder

AnyBatchJob = TypeVar("AnyBatchJob", bound=BatchJob)


class ChosenValues:
    """The values that a job has not written, by dotted key, and the plan's lines with their reasons."""

    def __init__(self) -> None:
        self.values = dict[str, Any]()
        self.lines = list[str]()

    def add(self, key: str, value: object, reason: str) -> None:
        self.values[key] = value
        self.lines.append(redact_urls(f"chosen     {key}: {to_inline_yaml(value)}; {reason}"))

    def apply(self, job: AnyBatchJob) -> AnyBatchJob:
        """Returns `job` with these values, which its stored form does not count as written."""
        if not self.values:
            return job
        changed = job.changed(self.values)
        keys = set(list_written_keys(changed)).difference(list_written_keys(job))
        return changed.with_choices(replace(job.choices, keys=job.choices.keys | keys))

    def is_open(self, job: BatchJob, key: str) -> bool:
        """Whether `key` is still to be chosen. If the job's run has begun with a chosen value, adds that instead."""
        if has_key(list_written_keys(job), key):
            return False

        stored = None
        with suppress(ArtifactError):  # the run replaces a corrupt file
            stored = read_stored_job(run_folder(job))
        *place, name = key.split(".")
        if stored is None or stored.values.get("kind") != job.kind or has_key(stored.written, key):
            return True
        section = get_value(stored.values, place)
        if not isinstance(section, dict) or name not in section:
            return True

        if section[name] != get_value(dump(job), [*place, name]):
            self.add(key, section[name], "the run began with it")
        return False


def choose_for_prompts(job: BatchJob) -> ChosenValues:
    """Chooses the values that need no model. Raises UnsureGuessError if a source's columns have several readings."""
    chosen = ChosenValues()
    if not isinstance(job, SynthesizeJob):
        _choose_columns(job, "data.sources", job.data.sources if job.data else (), chosen)
        return chosen

    if type(job.recipe) is Label:  # a plug-in that derives from it may read its sources in another way
        _choose_columns(job, "recipe.unlabeled", job.recipe.unlabeled, chosen)
    for key, value, reason in job.list_recipe_defaults():
        if chosen.is_open(job, key):
            chosen.add(key, value, reason)
    return chosen


def turn_off_thinking(job: BatchJob, chosen: ChosenValues) -> None:
    """An untuned model that thinks spends its tokens on that. A trained version has the variables of its training."""
    has_adapters = job.adapter or getattr(job.data, "adapter", None)
    if has_adapters or job.model.source.startswith(ARTIFACT_PREFIX):
        return

    key = "model.chat_template_kwargs"
    folder = find_job_model(job).folder
    if chosen.is_open(job, key) and has_thinking_switch(folder, trust_remote_code=job.model.trust_remote_code):
        chosen.add(key, {"enable_thinking": False}, "thinking would use up the tokens of a completion")


def choose_temperature(job: BatchJob, chosen: ChosenValues, folders: dict[str, Path]) -> None:
    """Prompts are answered as their version was scored. `folders` has the adapters that answer, or else the model.

    Raises:
        ConfigError: The adapters were scored at different temperatures.
    """
    key = "sampling.temperature"
    if isinstance(job, SynthesizeJob) or job.requests is not None:  # a recipe or a request has its own sampling
        return

    names = {}
    for name, folder in folders.items():
        call = ModelCall.from_folder(folder)
        names[call.scored_temperature if call else 0.0] = name
    if not any(names) or not chosen.is_open(job, key):
        return
    if len(names) > 1:
        found = " and ".join(f"`{name}` at {temperature:g}" for temperature, name in names.items())
        hint = f"add `{key}={max(names):g}` for all of them, or run a job for each adapter"
        raise ConfigError(key, f"is not set, and the adapters were scored differently: {found}", hint=hint)
    chosen.add(key, max(names), "the version's answers were scored with it")


def _choose_columns(job: BatchJob, key: str, sources: Sequence[PromptSource], chosen: ChosenValues) -> None:
    for index, source in enumerate(sources):
        field = f"{key}.{index}.mapping"
        if not chosen.is_open(job, field):
            continue

        trained = _list_trained_mappings(job)
        real = [one.mapping for one in job.data.train if one.mapping] if isinstance(job, SynthesizeJob) else []
        continues_text = not isinstance(job, SynthesizeJob)
        mapping = guess_prompt_mapping(source, [*trained, *real], option=f"{field}=", continues_text=continues_text)
        if mapping is None:
            continue
        if mapping in trained:
            chosen.add(field, to_fields(mapping), "as the version was trained")
        elif mapping in real:
            chosen.add(field, to_fields(mapping), "like `data.train`")
        else:
            chosen.add(field, to_fields(mapping), "guessed from the columns")


def _list_trained_mappings(job: BatchJob) -> list[Mapping]:
    target = job.adapter or job.model.source.removeprefix(ARTIFACT_PREFIX)
    if target == job.model.source:
        return []

    recorded = []
    with suppress(ConfigError):  # the plan says what is wrong with the name
        recorded = list_mappings(target, job.storage)

    mappings = []
    for fields in recorded:
        with suppress(ConfigError):  # a plug-in's
            mappings.append(decode(PromptSource, Document(target, {"source": "rows", "mapping": fields})).mapping)
    return mappings


def guess_prompt_mapping(
    source: PromptSource, known: Sequence[Mapping], *, option: str, continues_text: bool = False
) -> Mapping | None:
    """Returns the first of the `known` mappings that reads `source`, or else a guess. None for a known format, and for
    rows whose problem the reader reports.

    Args:
        option: What precedes a mapping in a hint, such as `data.sources.0.mapping=`.
        continues_text: Whether a column `text` without answers is plain text, instead of a prompt.

    Raises:
        UnsureGuessError: Several columns may be the prompt.
    """
    options = source.model_dump(include=READER_FIELDS)
    # A sheet may hide the columns that the known mappings name.
    values = [value for mapping in known for _, value in mapping if isinstance(value, str | tuple)]
    named = tuple(name for value in values for name in list_names(value) if isinstance(name, str))
    try:
        opened, head = read_head(source.source, **options, columns=named, keeps_bad_cells=True)
    except DataError:
        return None
    if opened.mapping:
        return None

    detected = None
    with suppress(DataError):
        detected = detect(head, require_completion=False).mapping
    for mapping in known:
        with suppress(DataError):
            if mapping.to_prompt(head[0]).text is None:
                return None if mapping == detected else mapping
    if detected is not None and not isinstance(detected, Text):
        return None
    if detected is not None and continues_text and try_detect(head) is not None:
        return None
    if detected is None and opened.notes and may_be_cover(guess_table(head), opened.notes, num_rows=len(head)):
        found = f"has {len(head)} row(s), which may be the workbook's cover"
        raise UnsureGuessError(f"data source `{source.source}`", found, hint="; ".join(opened.notes))
    return _guess_columns(source, head, option)


def _guess_columns(source: PromptSource, head: list[DataRow], option: str) -> Mapping | None:
    columns = list_columns(head)
    prompt = find_prompt(columns)
    texts = [column.name for column in columns if column.kind == "text"]
    if prompt is None:
        return None
    if texts in ([], [prompt]):
        return Columns(prompt=prompt)

    # Only its name tells that another text is the answer, and no part of the prompt.
    with suppress(DataError):
        mapping = inspect_source(source.source, **source.model_dump(include=READER_FIELDS)).mapping
        if isinstance(mapping, Columns) and find_by_name([mapping.completion], COMPLETION_WORDS):
            return mapping

    def format_remedy(value: object) -> str:
        text = to_inline_yaml({"prompt": value})
        return option + shlex.quote(text) if option.endswith(" ") else shlex.quote(option + text)

    found = f"has text in the columns {', '.join(texts)}, and it is not certain which of them are the prompt"
    hint = f"add `{format_remedy(prompt)}` for that column alone, or `{format_remedy(texts)}` for all"
    raise UnsureGuessError(f"data source `{source.source}`", found, hint=hint)
