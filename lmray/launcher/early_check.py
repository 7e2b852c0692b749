"""Checks a job that must wait for its turn, as far as that goes without PyTorch.

A missing file or column then fails at once, and not after a night in the queue. The check raises only errors that the
job's driver would raise too. It runs in a child of the supervisor, which imports this module: so imports are local.
"""

from __future__ import annotations

import json
import logging
import signal
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from filelock import FileLock

from lmray.errors import ConfigError, DataError

if TYPE_CHECKING:
    from lmray.data.spec import DataSpec, PromptSpec
    from lmray.job import EvaluateJob, Job, TrainJob

NUM_ROWS = 200
"""The rows that are read of each source."""
TIMEOUT_S = 300
"""After this time a check gives up, so that a large download does not keep the other jobs from being checked."""


def check_job_file(config: str, overrides: Sequence[str], lock: Path, restart: bool = False) -> bool:
    """Checks the job in the file `config`, and returns whether its run has finished already.

    Call it in a process of its own, which SIGALRM ends after TIMEOUT_S. Many jobs may wait on a small head node, so
    their checks take turns by the file `lock`. Raises like `check_inputs`, and ConfigError for an invalid job.
    """
    with FileLock(lock):
        signal.alarm(TIMEOUT_S)
        logging.disable()  # the driver says all that again
        from lmray.job import load

        job = load(config, *overrides)
        if restart or not is_finished_sweep(job):
            check_inputs(job)
        return has_finished(job)


def check_inputs(job: Job) -> None:
    """Looks for the folder of a local model, and reads the first rows of the data.

    A pipeline is not checked, since its steps make each other's inputs. Neither are endpoints and federations.

    Raises:
        ArtifactError: The model's folder does not exist.
        DataError: A source is missing, or its first rows cannot be read.
    """
    from lmray.job import EvaluateJob, GenerateJob, SweepJob, TrainJob

    if isinstance(job, SweepJob):
        job = job.job
    if not isinstance(job, TrainJob | EvaluateJob | GenerateJob):
        return

    if job.model is not None:
        _check_model_path(job.model.source)
    if isinstance(job, TrainJob):
        _check_rows(partial(_read_training_rows, job))
    elif isinstance(job, EvaluateJob) and job.data is not None:
        _check_rows(partial(_read_evaluation_rows, job, job.data))
    elif isinstance(job, GenerateJob) and job.data is not None:
        _check_rows(partial(_read_prompt_rows, job.data))


def _check_model_path(source: str) -> None:
    """Any other kind of source may have to be downloaded, or be registered by a job that is ahead in the queue."""
    if source.startswith(("/", "./", "../", "~")) and not Path(source).expanduser().exists():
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
    from lmray.components.methods.base import get_data_kind
    from lmray.data.examples import read_examples
    from lmray.data.retrieval import read_retrieval_examples

    if job.method.pooling:
        read_retrieval_examples(_limit_rows(job.data, max_rows), is_reranker=job.method.pooling == "rerank")
        return
    kind = get_data_kind(job.method)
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


def is_finished_sweep(job: Job) -> bool:
    """Whether the store has the result of a sweep of this name. Its driver may only look it up, without its inputs."""
    from lmray.job import SweepJob

    return isinstance(job, SweepJob) and _read_result(job) is not None


def has_finished(job: Job) -> bool:
    """Whether the store has the result of a training run of this name, so that the job's driver needs no worker.

    That does not say that the result is this job's, which takes the tokenizer to know. But the driver either answers
    `already-done`, or refuses a job that differs from the run.
    """
    from lmray.job import TrainJob

    if not isinstance(job, TrainJob):
        return False
    content = _read_result(job)
    if content is None:
        return False
    return json.loads(content).get("details", {}).get("quantize") == job.quantization_settings  # else it quantizes


def _read_result(job: Job) -> bytes | None:
    from lmray.store.runs.mirror import RESULT
    from lmray.store.storage.store import open_store

    return open_store(job.storage, retry=None).get(f"runs/{job.name}/{RESULT}")
