"""Chooses the rows and the tasks that an evaluation leaves open. Start at `choose_scored_rows`.

The rows are read and split as the targets were trained, since another split would hold some of their training rows. The
order of the targets changes no choice. `lmray.evaluate.model_choice` has the choices that need the models.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from lmray.component_types import TASKS
from lmray.config import Component, dump
from lmray.config.writer import to_inline_yaml
from lmray.data.choose import RowUse, choose_data
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.fields import has_field
from lmray.data.guessing.guess import describe_columns, read_head
from lmray.data.retrieval import read_retrieval_examples
from lmray.data.sources.detect import detect
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec, EvalData
from lmray.data.splitting.fingerprints import decode_fingerprints, find_seen
from lmray.errors import ArtifactError, ConfigError, DataError, RemoteError
from lmray.job import EvaluateJob
from lmray.job.choices import ROW_KINDS, has_image_model, record_choices
from lmray.job.origins import find_trained_mapping, join_mappings, list_origins
from lmray.models.chat import DECISION_FILE
from lmray.models.loading.source import ARTIFACT_PREFIX, find_model
from lmray.models.pooling.spec import find_pooling_task
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.fingerprints import read_run_fingerprints, read_trained_rows
from lmray.store.run_folder import RunFolder
from lmray.store.storage.store import open_store

Origins = Mapping[str, Mapping[str, Any]]
"""What each target that lmray has trained records of its data, by the name of its version or folder."""
MIN_SEEN_FRACTION = 0.2
"""Data counts as the targets' training data if they were trained on this fraction of it. A test file may have a few."""
MIN_KEPT_FRACTION = 0.5
"""So does data that has this fraction of their training rows, as a table that has grown does."""


def choose_scored_rows(job: EvaluateJob) -> EvaluateJob:
    """Returns `job` with the columns, the held-out rows and the tasks that it leaves open. Its `choices` name them.

    Raises:
        ConfigError: The targets were trained with mappings that read the rows differently.
        DataError: The columns or the labels of a source have several readings.
    """
    if job.data is None or job.choices.are_made:
        return job

    given = job
    lines: list[str] = []
    if job.has_open_tasks:
        job = _choose_pooling_task(job, lines)
    if "data_kind" not in job.model_fields_set and not job.evaluate.is_pooling:
        job = _choose_data_kind(job, lines)
    job = job.model_copy(update={"data": _choose_data(job, lines)})
    if job.has_open_tasks:
        job = _choose_tasks(job, lines)
    return record_choices(given, job, [line for line in lines if line not in given.choices.lines])


def _choose_data_kind(job: EvaluateJob, lines: list[str]) -> EvaluateJob:
    """Preferences are read as their training reads them."""
    assert job.data is not None
    source = _read_as_trained(job.data.train[0], 0, _read_origins(job), job.storage, [])
    try:
        opened, head = read_head(source.source, source.mapping, **source.model_dump(include=READER_FIELDS))
        mapping = opened.mapping or detect(head).mapping
        example = mapping.to_example(head[0])
    except DataError:  # the evaluation's own reading reports it
        return job
    if example.rejected is None and example.label is None:
        return job

    kind = "unpaired" if example.rejected is None else "pairs"
    lines.append(f"chosen     data_kind: {kind}; the rows are preferences")
    return job.model_copy(update={"data_kind": kind})


def _choose_data(job: EvaluateJob, lines: list[str]) -> DataSpec:
    given = job.data
    assert given is not None
    origins = _read_origins(job)
    sources = [_read_as_trained(source, index, origins, job.storage, lines) for index, source in enumerate(given.train)]
    data = given.model_copy(update={"train": tuple(sources)})

    kind = "embed" if job.evaluate.is_pooling else ROW_KINDS.get(job.data_kind, "answers")
    decides = any(task.needs == "decisions" for task in job.evaluate.tasks)
    if job.has_open_tasks and not origins:  # a trained target has its own mapping
        decides = True
    use = RowUse(
        kind,
        decides=decides,
        takes_images=partial(has_image_model, job, job.storage),
        follows_marks=False,
        trains=False,
    )
    skips_marked_rows = not origins or any(origin.get("skips_marked_rows") for origin in origins.values())

    if "eval" not in given.model_fields_set:
        return _hold_out(job, data, replace(use, follows_marks=skips_marked_rows), origins, lines)
    if given.eval is None:
        return data
    if given.eval.sources == given.train:
        return _choose_test_rows(data, use, lines)
    if given.eval.split is not None:
        data = _split_as_trained(data, origins, lines)
        use = replace(use, follows_marks=skips_marked_rows)

    chosen, data_lines = choose_data(data, use, "data")
    lines += data_lines
    return chosen


def _choose_test_rows(data: DataSpec, use: RowUse, lines: list[str]) -> DataSpec:
    """`data` with all its rows as the validation set. A test file is named as both parts."""
    data = data.model_copy(update={"eval": EvalData(sources=data.train)})
    chosen, data_lines = choose_data(data, replace(use, follows_marks=False), "data")
    lines += data_lines
    return chosen.model_copy(update={"eval": EvalData(sources=chosen.train)})


def _hold_out(job: EvaluateJob, data: DataSpec, use: RowUse, origins: Origins, lines: list[str]) -> DataSpec:
    """`data` with a validation set: its marked rows, the split of the targets' training, or else all rows."""
    marked, marked_lines = choose_data(data, use, "data")
    if marked.eval is not None:
        lines += marked_lines
        return marked

    test_lines: list[str] = []
    whole = _choose_test_rows(data, use, test_lines)
    is_trained_on = _is_training_data(job, whole, origins)
    if not is_trained_on and not any(target.num_fewshot for target in job.targets):
        lines += [*test_lines, "chosen     data.eval: all rows; these are not the training data of a target"]
        return whole

    # A version that records no fraction probably had the one that a plan chooses.
    splits = {(origin["split"], origin.get("split_seed", 0)) for origin in origins.values() if "split" in origin}
    if splits and is_trained_on:
        fraction, seed = min(splits)
        held_out = EvalData(split=fraction, seed=seed)
        lines.append(f"chosen     data.eval: {fraction:g}; the targets were trained on the other rows")
    else:
        chosen, chosen_lines = choose_data(data, replace(use, splits=True), "data")
        if not origins or chosen.eval is None:
            lines += chosen_lines
            return chosen
        held_out = EvalData(split=chosen.eval.split)
        lines.append(f"chosen     data.eval: {chosen.eval.split:g}; as a training would split these rows")

    data = _split_as_trained(data.model_copy(update={"eval": held_out}), origins, lines)
    chosen, chosen_lines = choose_data(data, use, "data")
    lines += chosen_lines
    return chosen


def _is_training_data(job: EvaluateJob, data: DataSpec, origins: Origins) -> bool:
    folders = [path.resolve() for target in origins if (path := Path(target).expanduser()).is_dir()]
    versions = [target for target in origins if not Path(target).expanduser().is_dir()]
    contents = list(read_trained_rows(Artifacts(open_store(job.storage)), versions).contents)
    contents += filter(None, map(read_run_fingerprints, folders))
    if not contents:
        return False

    try:
        examples = _read_rows(job, data).eval
    except DataError:  # the evaluation's own reading reports it
        return False
    trained = decode_fingerprints(contents)
    num_seen = find_seen(examples, trained).sum()
    return num_seen >= min(MIN_SEEN_FRACTION * len(examples), MIN_KEPT_FRACTION * len(trained))


def _read_rows(job: EvaluateJob, data: DataSpec) -> DatasetSplits:
    if job.evaluate.is_pooling:
        return read_retrieval_examples(data, is_reranker=_find_target_tasks(job) == {"rerank"})

    model = find_model(job.model.source, job.model.revision, storage=job.storage, weights=False)
    return read_examples(
        data,
        preferences=job.reads_preferences,
        require_completion=job.data_kind != "prompts",
        takes_images=model.find_image_processor(trust_remote_code=job.model.trust_remote_code),
    )


def _read_origins(job: EvaluateJob) -> Origins:
    names = {target.adapter or target.model or job.model.source for target in job.local_targets}
    origins = {}
    for name in sorted(name.removeprefix(ARTIFACT_PREFIX) for name in names):
        folder = Path(name).expanduser()
        if folder.is_dir() and not RunFolder(folder.resolve().parent).is_finished:  # it lies in no run's folder
            continue
        with suppress(ConfigError):  # a model on the Hub has no artifact's name
            if lineage := list_origins(name, job.storage):
                origins[name] = {key: value for origin in reversed(lineage) for key, value in origin.items()}
    return origins


def _read_as_trained(
    source: DataSource, index: int, origins: Origins, storage: str | None, lines: list[str]
) -> DataSource:
    """`source`, with the mapping of the targets' training data. Raises ConfigError if the targets would read it
    differently: whichever mapping was taken would favor its own target."""
    if "mapping" in source.model_fields_set:
        return source

    options = source.model_dump(include=READER_FIELDS)
    found = {target: find_trained_mapping(source.source, target, storage, **options) for target in origins}
    mappings = {target: mapping for target, mapping in found.items() if mapping is not None}
    if not mappings:
        return source

    key = f"data.train.{index}.mapping"
    shared = join_mappings(source.source, list(mappings.values()), **options)
    if shared is None:
        overrides = [shlex.quote(f"{key}={json.dumps(dump(one), ensure_ascii=False)}") for one in mappings.values()]
        problem = f"{' and '.join(mappings)} were trained with different mappings, and all targets get the same rows"
        hint = f"add {' or '.join(f'`{override}`' for override in dict.fromkeys(overrides))}"
        raise ConfigError(f"data source `{source.source}`", problem, hint=hint)

    _, head = read_head(source.source, **options, split="validation")
    lines.append(f"chosen     {key}: {describe_columns(shared, head[0])}; as in the training of {', '.join(mappings)}")
    return source.model_copy(update={"mapping": shared})


def _split_as_trained(data: DataSpec, origins: Origins, lines: list[str]) -> DataSpec:
    """`data`, whose split has the settings of the targets' training where it leaves them open."""
    split = data.eval
    assert split is not None
    if not origins:
        return data

    settings: dict[str, Any] = {}
    for name, manner in (("by_content", "by content"), ("stratify", "by label")):
        if name in split.model_fields_set:
            continue
        others = [target for target, origin in origins.items() if not origin.get(name)]
        settings[name] = len(others) < len(origins)
        if settings[name] and others:
            found = f"{', '.join(others)} had no split {manner}, and may have been trained on some of these rows"
            lines.append(f"warning    {found}; compare the targets on a test file")
    if "by" not in split.model_fields_set and not split.by_prompt:
        settings["by"] = _find_group_column(data.train, origins, lines)

    if settings:
        shown = ", ".join(f"data.eval.{name}: {to_inline_yaml(value)}" for name, value in settings.items())
        lines.append(f"chosen     {shown}; as in the training of {', '.join(origins)}")
    return data.model_copy(update={"eval": split.model_copy(update=settings)})


def _find_group_column(sources: Sequence[DataSource], origins: Origins, lines: list[str]) -> str | None:
    """The column whose groups the targets' training kept together, if there is only one, and `sources` have it."""
    columns = [origin.get("by") for origin in origins.values()]
    known = sorted(set(filter(None, columns)))
    if not known:
        return None

    column = known[0]
    is_usable = len(known) == 1 and all(_has_column(source, column) for source in sources)
    if not is_usable or None in columns:
        found = f"the split cannot be that of every target's training, of which one went by column `{column}`"
        hint = "compare the targets on a test file"
        lines.append(f"warning    {found}, so a target may have been trained on some rows; {hint}")
    return column if is_usable else None


def _has_column(source: DataSource, column: str) -> bool:
    try:
        opened, head = read_head(source.source, source.mapping, **source.model_dump(include=READER_FIELDS))
        rows = [row.value for row in head]
        mapping = source.mapping or opened.mapping
        if mapping is not None and not any(has_field(row, column) for row in rows):  # a mapping may add columns
            rows = [mapping.to_example(head[0]).columns]
    except DataError:  # the evaluation's own reading reports it
        return True
    return any(has_field(row, column) for row in rows)


def _find_target_tasks(job: EvaluateJob) -> set[str | None]:
    """What the local targets do: `embed`, `rerank`, `decide` for an embedder with a head, or None if they generate."""
    tasks: set[str | None] = set()
    for target in job.local_targets:
        revision = None if target.model else job.model.revision
        with suppress(ArtifactError, RemoteError):  # whatever needs the model reports this
            folder = find_model(target.model or job.model.source, revision, storage=job.storage, weights=False).folder
            task = find_pooling_task(folder)
            tasks.add("decide" if task == "embed" and (folder / DECISION_FILE).is_file() else task)
    return tasks


def _choose_pooling_task(job: EvaluateJob, lines: list[str]) -> EvaluateJob:
    """An embedder's task decides how its rows are read."""
    tasks = _find_target_tasks(job)
    if "decide" in tasks:
        return _with_tasks(job, ["decision"], "a target is an embedder with a head", lines)
    if tasks and None not in tasks:
        return _with_tasks(job, ["retrieval"], "the targets are embedders or rerankers", lines)
    return job


def _choose_tasks(job: EvaluateJob, lines: list[str]) -> EvaluateJob:
    """The tasks of a training on these rows, as far as every target can do them."""
    from lmray.evaluate.task_choice import choose_tasks  # it loads torch, which a check of later steps does not need

    assert job.data is not None
    has_servers = len(job.local_targets) < len(job.targets)
    has_loss = not has_servers and (job.engine is None or job.engine.supports_logprobs)
    tasks = ["loss"] if has_loss else []
    if job.data.question is not None:
        return _with_tasks(job, [*tasks, "decision"], "the rows have labels", lines)

    if job.reads_preferences and tasks:
        return _with_tasks(job, tasks, "the rows have no single right answer", lines)

    try:
        examples = _read_rows(job, job.data)
    except (ArtifactError, DataError, RemoteError):  # the evaluation's own reading reports it
        return job
    tasks += choose_tasks(examples.train)
    if not tasks:
        raise ConfigError("evaluate.tasks", "no task scores plain text without log-probabilities", hint="name a task")
    return _with_tasks(job, tasks, "by the kind of the answers", lines)


def _with_tasks(job: EvaluateJob, entries: Sequence[Any], reason: str, lines: list[str]) -> EvaluateJob:
    tasks = tuple(Component(TASKS).decode(entry) for entry in entries)
    lines.append(f"chosen     evaluate.tasks: [{', '.join(task.name for task in tasks)}]; {reason}")
    return job.model_copy(update={"evaluate": job.evaluate.model_copy(update={"tasks": tasks})})
