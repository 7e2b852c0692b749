"""The table of job kinds: each kind's check, launchers and output folders. A job's class says what it needs to run.

Entries import on demand: the supervisor reads this table, and a single-worker run never imports Ray.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from pathlib import Path

    from lmray.data.caching.parallel import Pool
    from lmray.job import BatchJob, Job, PipelineJob
    from lmray.preflight import CheckReport
    from lmray.store.runs.storage import RunStorage

Launcher = Callable[..., Any]
"""Runs a job to completion and returns its `Result`."""


def _lazy(name: str) -> Callable[[], Callable[..., Any]]:
    """Imports the function `module:function` when it is called."""
    return partial(resolve_name, name)


def open_data_pool(job: Job) -> AbstractContextManager[Pool]:
    """Opens the pool that prepares the large data of `job`; see `lmray.data.caching.parallel`.

    On a machine with one core and no RAY_ADDRESS, the data is prepared in this process, without Ray.
    """
    if os.cpu_count() == 1 and not os.environ.get("RAY_ADDRESS"):
        return nullcontext(map)
    from lmray.on_ray.programs.data_pool import open_pool

    return open_pool(job)


def _list_run_outputs(job: Job) -> list[RunStorage]:
    from lmray.launcher.removal.runs import check_archivable
    from lmray.store.runs.storage import open_run_storage
    from lmray.store.storage.store import open_store

    check_archivable(open_store(job.storage), job.name)
    return [open_run_storage(job)]


def _list_generate_outputs(job: BatchJob) -> list[RunStorage | Path]:
    from lmray.generate.plan import output_folder, read_output_owner

    (storage,) = _list_run_outputs(job)
    folder = output_folder(job)
    return [storage, folder] if folder.parent != storage.folder and read_output_owner(folder) == job.name else [storage]


def _list_pipeline_outputs(job: PipelineJob) -> list[RunStorage | Path]:
    from lmray.pipeline.resolve import step_job

    jobs = [step_job(job, name) for name, step in job.steps.items() if step.job is not None]
    return _list_run_outputs(job) + [output for inner in jobs for output in JOB_KINDS[inner.kind].list_outputs(inner)]


class JobKind(NamedTuple):
    """A row of the table."""

    load_check: Callable[[], Callable[..., CheckReport]]
    """The kind's part of `lmray check`."""
    load_ray_launcher: Callable[[], Launcher]
    load_local_launcher: Callable[[], Launcher] | None = None
    """None for a kind that cannot run in a single process."""
    list_outputs: Callable[[Any], Sequence[RunStorage | Path]] = _list_run_outputs
    """The run storages and folders that a job resumes from, which `--restart` archives. Raises ArtifactError if a
    staged or served model needs one of them where it is."""
    runs_jobs: bool = False
    """Whether the kind's launcher gets `lmray.run` as the argument `run`."""
    has_run: bool = True
    """False for a kind that runs until it is stopped, has no folder, and whose launcher gets `reload_job`."""
    has_remote_weights: bool = False
    """Whether the weights of a result may be only in the bucket, since another machine has saved them."""


JOB_KINDS = {
    "train": JobKind(
        _lazy("lmray.api.runner.checks:check_train"),
        _lazy("lmray.on_ray.train.driver:train"),
        _lazy("lmray.launcher.local.train:train"),
        has_remote_weights=True,
    ),
    "evaluate": JobKind(
        _lazy("lmray.api.runner.checks:check_evaluate"),
        _lazy("lmray.on_ray.programs.evaluate:evaluate"),
        _lazy("lmray.launcher.local.evaluate:evaluate"),
    ),
    "generate": JobKind(
        _lazy("lmray.api.runner.checks:check_generate"),
        _lazy("lmray.on_ray.programs.generate:generate"),
        _lazy("lmray.launcher.local.generate:generate"),
        _list_generate_outputs,
    ),
    "synthesize": JobKind(
        _lazy("lmray.api.runner.checks:check_synthesize"),
        _lazy("lmray.on_ray.programs.generate:generate"),
        _lazy("lmray.launcher.local.generate:generate"),
        _list_generate_outputs,
    ),
    "sweep": JobKind(
        _lazy("lmray.api.runner.checks:check_sweep"),
        _lazy("lmray.on_ray.tune.driver:sweep"),
    ),
    "serve": JobKind(
        _lazy("lmray.api.runner.checks:check_serve"),
        _lazy("lmray.on_ray.serve.driver:serve"),
        has_run=False,
    ),
    "federate": JobKind(
        _lazy("lmray.api.runner.checks:check_federate"),
        _lazy("lmray.on_ray.programs.federate:federate"),
    ),
    "pipeline": JobKind(
        _lazy("lmray.api.runner.checks:check_pipeline"),
        _lazy("lmray.on_ray.programs.pipeline:pipeline"),
        list_outputs=_list_pipeline_outputs,
        runs_jobs=True,
    ),
}
