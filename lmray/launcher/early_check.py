"""Checks a job that must wait for its turn, without PyTorch unless the job's run has finished.

A missing file or column then fails at once, and not after a night in the queue. The check raises only errors that the
job's driver would raise too. It runs in a child of the supervisor, which imports this module: so imports are local.
"""

from __future__ import annotations

import glob
import json
import logging
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from filelock import FileLock

from lmray.errors import ArtifactError, ConfigError, DataError, RunChangedError
from lmray.job_kinds import JOB_KINDS
from lmray.scheduling.queue import ResourceRequest
from lmray.store.run_folder import RunFolder

if TYPE_CHECKING:
    from lmray.config import Config
    from lmray.data.spec import DataSource, DataSpec, EvalData, PromptSpec
    from lmray.job import (
        BatchJob,
        EvaluateJob,
        FederateJob,
        GenerateJob,
        Job,
        PipelineJob,
        ServeJob,
        SweepJob,
        SynthesizeJob,
        TrainJob,
    )

NUM_ROWS = 200
"""The rows that are read of each source."""
TIMEOUT_S = 300
"""After this time a check gives up, so that a large download does not keep the other jobs from being checked."""
IsPending = Callable[[str], bool]
"""Whether a source may yet be written before the job reads it."""


def check_job_file(config: str, overrides: Sequence[str], lock: Path, restart: bool = False) -> ResourceRequest | None:
    """Checks the job in the file `config`, and returns what `find_remaining_request` returns.

    Call it in a process of its own, which SIGALRM ends after TIMEOUT_S. Many jobs may wait on a small head node, so
    their checks take turns by the file `lock`. Raises like `check_inputs`, and ConfigError for an invalid job.
    """
    with FileLock(lock):
        signal.alarm(TIMEOUT_S)
        logging.disable()  # the driver says all that again
        from lmray.job import load

        job = load(config, *overrides)
        if restart or not _may_be_looked_up(job):
            check_inputs(job, restart=restart)
        return None if restart else find_remaining_request(job)


def check_inputs(job: Job, restart: bool = False) -> None:
    """Looks for the folder of a local model, and reads the first rows of the data.

    Args:
        restart: Whether a pipeline repeats the steps that have succeeded.

    Raises:
        ArtifactError: The model's folder does not exist.
        ConfigError: An endpoint's file of keys cannot be read.
        DataError: A source is missing, or its first rows cannot be read.
    """
    from lmray.job import SweepJob
    from lmray.job.sweep import check_one_store

    if isinstance(job, SweepJob):  # a pipeline gives its steps their store
        check_one_store(job)
    kind = JOB_KINDS[job.kind]
    if kind.runs_jobs:
        kind.load_early_check()(job, restart=restart)
    else:
        _check_job(job, _is_never_pending)


def _is_never_pending(source: str) -> bool:
    return False


def _check_job(job: Job, is_pending: IsPending) -> None:
    JOB_KINDS[job.kind].load_early_check()(job, is_pending)


# The checks that `JOB_KINDS` names. Rows in no known format may be read with the columns that a plan chooses.


def check_training(job: TrainJob, is_pending: IsPending) -> None:
    from lmray.job.choices import choose_rows

    try:
        _check_training(job, is_pending)
    except DataError:
        _check_training(choose_rows(job, splits=False), is_pending)


def check_sweep(job: SweepJob, is_pending: IsPending) -> None:
    from lmray.job.choices import choose_rows

    try:
        _check_training(job.job, is_pending)
    except DataError:
        _check_training(choose_rows(job, splits=False).job, is_pending)


def check_evaluation(job: EvaluateJob, is_pending: IsPending) -> None:
    if job.model is not None:
        _check_model_path(job.model.source, is_pending)
    if job.data is None or _has_pending_input(job.data, is_pending):
        return
    try:
        _check_rows(partial(_read_evaluation_rows, job, job.data))
    except DataError:
        if not _has_open_columns(job.data):  # else they are those of a version yet to come
            raise


def check_generation(job: GenerateJob, is_pending: IsPending) -> None:
    try:
        _check_generation(job, is_pending)
    except DataError:
        _check_generation(_choose_prompt_columns(job), is_pending)


def check_synthesis(job: SynthesizeJob, is_pending: IsPending) -> None:
    try:
        _check_synthesis(job, is_pending)
    except DataError:
        _check_synthesis(_choose_prompt_columns(job), is_pending)


def _choose_prompt_columns(job: BatchJob) -> Any:
    from lmray.generate.choices import choose_for_prompts
    from lmray.job.choices import choose_rows

    job = choose_rows(job, splits=False)
    return choose_for_prompts(job).apply(job)


def _has_open_columns(data: DataSpec) -> bool:
    """Whether a source without a mapping has rows, and those are in no known format."""
    from lmray.data.guessing.guess import read_head, try_detect
    from lmray.data.spec import READER_FIELDS

    for source in data.train:
        if "mapping" not in source.model_fields_set:
            opened, head = read_head(source.source, **source.model_dump(include=READER_FIELDS))
            if opened.mapping is None and try_detect(head) is None:
                return True
    return False


def _check_training(job: TrainJob, is_pending: IsPending) -> None:
    _check_model_path(job.model.source, is_pending)
    if not _has_pending_input(job.data, is_pending):
        _check_rows(partial(_read_training_rows, job))


def _check_generation(job: GenerateJob, is_pending: IsPending) -> None:
    _check_model_path(job.model.source, is_pending)
    if job.data is not None and not _has_pending_input(job.data, is_pending):
        _check_rows(partial(_read_prompt_rows, job.data))


def check_federation(job: FederateJob, is_pending: IsPending) -> None:
    if job.superlink is not None:  # the job's paths are those of other organizations' machines
        return
    if job.partitions_data:
        _check_training(job.job, is_pending)
        return

    def check_sources(sources: Sequence[DataSource], held_out: EvalData | None) -> None:
        data = job.job.data.model_copy(update={"train": tuple(sources), "eval": held_out})
        _check_training(job.job.model_copy(update={"data": data}), is_pending)

    _check_model_path(job.job.model.source, is_pending)
    held_out = job.job.data.eval
    is_shared = held_out is not None and held_out.split is None  # a site trains without the rows that all sites share
    for site in job.sites:
        with _locate_errors(f"site `{site.name}`"):
            check_sources(site.data, None if is_shared else held_out)
    if held_out is None or not is_shared:
        return
    try:
        check_sources(held_out.sources, None)
    except DataError as error:
        try:  # those sources may need the mapping that they inherit from the job's own training data
            _check_training(job.job, is_pending)
        except DataError:
            raise error from None


def _check_synthesis(job: SynthesizeJob, is_pending: IsPending) -> None:
    from lmray.components.recipes.document_qa import DocumentQa
    from lmray.components.recipes.label import Label
    from lmray.data.readers.documents import find_documents
    from lmray.data.spec import DataSpec, PromptSpec

    if job.server is None:  # else the model's source is its name on that server
        _check_model_path(job.model.source, is_pending)

    sources = job.data.train or (job.data.eval.sources if job.data.eval is not None else ())
    if sources and not _has_pending_input(job.data, is_pending):
        _check_rows(partial(_read_seed_rows, DataSpec(train=sources, eval=job.data.eval, bad_rows=job.data.bad_rows)))

    # The exact class, since a plug-in that derives from a recipe may read its sources in another way.
    recipe = job.recipe
    if _has_pending_input(recipe, is_pending):
        return
    if type(recipe) is Label:
        _check_rows(partial(_read_prompt_rows, PromptSpec(sources=recipe.unlabeled)))
    elif type(recipe) is DocumentQa:
        for documents in recipe.documents:
            find_documents(documents.source)


def check_endpoint(job: ServeJob, is_pending: IsPending) -> None:
    from lmray.serve.access import check_key_files

    check_key_files(job)
    for one in job.split().values():
        _check_model_path(one.model.source, is_pending)
    for index, evaluation in enumerate(job.evaluations):
        with _locate_errors(f"monitor.evaluations.{index}.job"):
            _check_job(evaluation.job, is_pending)


def check_pipeline(job: PipelineJob, *, restart: bool) -> None:
    """Checks the inputs of each step that no other step can make."""
    from lmray.config import dump
    from lmray.config.paths import list_paths
    from lmray.job.graph import sort_into_levels
    from lmray.store.storage.store import open_store

    outputs = [open_store(job.storage).location]
    outputs += [text for _, text, mark in list_paths(job) if mark.is_output]
    is_pending = partial(_may_be_written, outputs=outputs)

    for name in (name for level in sort_into_levels(dump(job)["steps"]) for name in level):
        step = job.steps[name]
        if step.job is None:
            continue
        inner = step.job.model_copy(update={"storage": job.storage})
        is_done = not restart and (_has_succeeded(job, name) or _may_be_looked_up(inner))
        if not is_done and not step.after:  # `after` stands for a dependency that the job does not show
            with _locate_errors(f"step `{name}`"):
                _check_job(inner, is_pending)
        if _runs_own_code(inner):  # that code may write any input of the later steps
            return


def _may_be_written(source: str, *, outputs: Sequence[str]) -> bool:
    """Whether a pipeline whose steps write to the folders `outputs` may write to `source`."""
    if "${" in source or source.startswith("python:"):  # a function may read anything
        return True

    read = _find_fixed_path(source)
    for output in outputs:
        written = _find_fixed_path(output)
        if read.is_relative_to(written) or written.is_relative_to(read):
            return True
    return False


def _find_fixed_path(text: str) -> Path:
    """The part of a path or URL that comes before any pattern or reference, in a form that can be compared."""
    parts = takewhile(lambda part: not glob.has_magic(part) and "${" not in part, Path(text).expanduser().parts)
    return Path(*parts).resolve()


def _has_pending_input(config: Config, is_pending: IsPending) -> bool:
    from lmray.config.paths import list_paths

    return any(is_pending(text) for _, text, _ in list_paths(config))


def _runs_own_code(value: object) -> bool:
    """Whether a job, or a part of a job, has a plug-in or names a Python function."""
    from lmray.config import Config
    from lmray.config.annotations import HoldsCode, find_annotated

    if isinstance(value, tuple):
        return any(_runs_own_code(inner) for inner in value)
    if not isinstance(value, Config):
        return isinstance(value, str) and value.startswith("python:")

    is_plugin = not type(value).__module__.startswith("lmray.")
    names_code = any(code for _, code, _ in find_annotated(value, HoldsCode))
    return is_plugin or names_code or any(_runs_own_code(inner) for _, inner in value)


def _has_succeeded(job: PipelineJob, step: str) -> bool:
    """Whether an earlier attempt of the pipeline has completed `step`; see `lmray.pipeline.record`."""
    from lmray.store.storage.store import open_store

    content = open_store(job.storage, retry=None).get(f"runs/{job.name}/steps/{step}.json")
    return content is not None and json.loads(content).get("state") == "succeeded"


@contextmanager
def _locate_errors(place: str) -> Iterator[None]:
    """Begins the errors of the block with `place`, such as the step that they are about."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError.of([replace(one, where=f"{place}: {one.where}") for one in error.problems]) from None
    except (ArtifactError, DataError) as error:
        error.where = f"{place}: {error.where}"
        raise


def _check_model_path(source: str, is_pending: IsPending) -> None:
    """Any other kind of source may have to be downloaded, or be registered by a job that is ahead in the queue."""
    if source.startswith(("/", "./", "../", "~")) and not Path(source).expanduser().exists() and not is_pending(source):
        from lmray.models.loading.source import find_model

        find_model(source)  # raises the error that the driver would raise


def _check_rows(read: Callable[[int | None, bool], object]) -> None:
    """Raises the DataError of `read(max_rows, takes_images)` if the job is sure to meet it.

    An error in the first rows may come from the limit itself, as when they leave no validation set, so it is confirmed
    without a limit. Only the model could say whether it takes images, so the data must fail either way.
    """
    failure = None
    for max_rows in (NUM_ROWS, None):
        for takes_images in (False, True):
            try:
                read(max_rows, takes_images)
            except (DataError, ConfigError) as error:
                failure = error
            else:
                return
    assert failure is not None
    raise failure


def _read_training_rows(job: TrainJob, max_rows: int | None, takes_images: bool) -> None:
    from lmray.data.examples import read_examples
    from lmray.data.retrieval import read_retrieval_examples

    if job.method.pooling:
        read_retrieval_examples(_limit_rows(job.data, max_rows), is_reranker=job.method.pooling == "rerank")
        return
    kind = job.method.data_kind
    read_examples(
        job.data,
        preferences=kind in ("pairs", "unpaired"),
        require_completion=kind != "prompts",
        takes_images=takes_images,
        max_rows=max_rows,
    )


def _read_evaluation_rows(job: EvaluateJob, data: DataSpec, max_rows: int | None, takes_images: bool) -> None:
    from lmray.data.examples import read_examples
    from lmray.data.retrieval import read_retrieval_examples

    if job.evaluate.is_pooling:  # an embedder's split is the less demanding one
        read_retrieval_examples(_limit_rows(data, max_rows))
        return
    has_episodes = any(task.needs == "episodes" for task in job.evaluate.tasks)
    read_examples(
        data,
        preferences=job.reads_preferences,
        require_completion=job.data_kind != "prompts" and not has_episodes,
        takes_images=takes_images,
        max_rows=max_rows,
    )


def _read_seed_rows(data: DataSpec, max_rows: int | None, takes_images: bool) -> None:
    from lmray.data.examples import read_examples

    read_examples(data, takes_images=takes_images, max_rows=max_rows)


def _read_prompt_rows(data: PromptSpec, max_rows: int | None, takes_images: bool) -> None:
    from lmray.data.prompts import read_prompts

    limit = min(filter(None, (max_rows, data.max_rows)), default=None)
    read_prompts(data.model_copy(update={"max_rows": limit}), takes_images=takes_images)


def _limit_rows(data: DataSpec, max_rows: int | None) -> DataSpec:
    """`data` with at most `max_rows` of each training source."""
    sources = []
    for source in data.train:
        limit = min(filter(None, (max_rows, source.max_rows)), default=None)
        sources.append(source.model_copy(update={"max_rows": limit}))
    return data.model_copy(update={"train": tuple(sources)})


def _may_be_looked_up(job: Job) -> bool:
    """Whether the job's driver may answer from the stored result, without the job's inputs."""
    return JOB_KINDS[job.kind].has_final_result and _read_result(job) is not None


def is_finished_sweep(job: Job) -> bool:
    """Whether the store has the result of a sweep of this name. Its driver may only look it up, without its inputs."""
    from lmray.job import SweepJob

    return isinstance(job, SweepJob) and _read_result(job) is not None


def find_remaining_request(job: Job) -> ResourceRequest | None:
    """What a training job still needs if its run is trained: no worker, or the workers of its ending. None if the job
    needs all that it has asked for."""
    from lmray.job import TrainJob
    from lmray.job.ending import narrow_to_ending

    if not isinstance(job, TrainJob):
        return None
    if _read_result(job) is not None and _may_retrain(job):
        return None
    if has_finished(job):
        return ResourceRequest()

    plan = _read_run_file(job, RunFolder.PLAN)
    if plan is None or (_read_run_file(job, RunFolder.TRAINED) is None and _read_result(job) is None):
        return None
    return narrow_to_ending(job, json.loads(plan).get("loading", "whole")).request_resources()


def _may_retrain(job: TrainJob) -> bool:
    """Whether the driver of `job`, whose run has finished, may train the next version, and so need all its workers.

    This takes the tokenizer, and with it PyTorch. The driver would load both too if it passed the queue.
    """
    from lmray.data.sources.sampling import sample_large_data
    from lmray.launcher.retraining import check_retrainable, detect_unsuited_values
    from lmray.store.runs.storage import pull_run_folder
    from lmray.train.choices import resume_job
    from lmray.train.planning.identity import load_stored_plan
    from lmray.train.planning.prepare import prepare_training

    folder = pull_run_folder(job)
    if not (folder / RunFolder.PLAN).is_file():
        return False

    try:
        # The head node does not prepare large data by itself.
        with sample_large_data(), detect_unsuited_values(job):
            resumed = resume_job(job, folder)
            prepared = prepare_training(resumed)
            load_stored_plan(resumed, prepared, folder)
    except RunChangedError as change:
        check_retrainable(job, change)
        return True
    except ArtifactError:  # a job that is ahead in the queue may register the next version's base model
        return True
    return bool(prepared.examples.samples)


def has_finished(job: Job) -> bool:
    """Whether the store has the result of a training run of this name, with the ending that `job` asks for."""
    from lmray.job import TrainJob
    from lmray.job.ending import EVALUATE_PREFIX, has_same_evaluation, has_same_output
    from lmray.job.inputs import list_inputs
    from lmray.job.stored import keep_chosen_values, parse_stored_job
    from lmray.store.upgrade.plans import upgrade_plan

    if not isinstance(job, TrainJob):
        return False
    result = _read_result(job)
    if result is None:
        return False
    content = _read_run_file(job, RunFolder.JOB)
    stored_job = parse_stored_job(content, f"runs/{job.name}/{RunFolder.JOB}") if content else None
    job = keep_chosen_values(job, stored_job)

    # The ending is repeated if a task's file or its judge has changed, which only the driver finds out.
    if any(one.field.startswith(EVALUATE_PREFIX) for one in list_inputs(job)):
        return False
    if job.evaluate.group_by:  # the same holds for the cells of these columns
        return False

    if not has_same_output(job, json.loads(result), stored_job.values if stored_job else None):
        return False
    plan = _read_run_file(job, RunFolder.PLAN)
    if plan is None:
        return True
    fields = upgrade_plan(json.loads(plan), f"runs/{job.name}/{RunFolder.PLAN}")["fields"]
    return has_same_evaluation(job, fields, may_move=False)


def _read_result(job: Job) -> bytes | None:
    return _read_run_file(job, RunFolder.RESULT)


def _read_run_file(job: Job, name: str) -> bytes | None:
    from lmray.store.storage.store import open_store

    return open_store(job.storage, retry=None).get(f"runs/{job.name}/{name}")
