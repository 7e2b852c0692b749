"""The table of what differs between the kinds of job when one is checked, queued and run.

A row names its functions, which are imported when they are needed. So every layer can read the table, and a run on one
worker never imports Ray. A job's class says what the job needs to run.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pkgutil import resolve_name
from typing import Any, NamedTuple

Launcher = Callable[..., Any]
"""Runs a job to completion and returns its `Result`."""
Loader = Callable[[], Callable[..., Any]]


def _lazy(name: str) -> Loader:
    """Imports the function `module:function` of lmray when it is called."""
    return partial(resolve_name, f"lmray.{name}")


class JobKind(NamedTuple):
    """A row of the table."""

    load_check: Loader
    """The kind's part of `lmray check`."""
    load_early_check: Loader
    """The check of its inputs before it waits in the queue."""
    load_ray_launcher: Loader
    load_local_launcher: Loader | None = None
    """None for a kind that cannot run in a single process."""
    load_program: Loader | None = None
    """What that process runs against a `RunContext`."""
    load_outputs: Loader = _lazy("api.runner.restart:list_run_outputs")
    """Lists the run storages and folders that a job resumes from, which `--restart` archives."""
    trains: bool = False
    """Whether a job of the kind may train a model."""
    runs_jobs: bool = False
    """Whether the kind's launcher gets `lmray.run` as the argument `run`."""
    is_endpoint: bool = False
    """Whether the kind runs until it is stopped, has no folder, and its launcher gets `reload_job`."""
    has_remote_weights: bool = False
    """Whether the weights of a result may be only in the bucket, since another machine has saved them."""
    has_final_result: bool = False
    """Whether the driver of a finished run may answer with its stored result, without reading the job's inputs."""


_GENERATE = JobKind(
    load_check=_lazy("api.runner.checks:check_generate"),
    load_early_check=_lazy("launcher.early_check:check_generation"),
    load_ray_launcher=_lazy("on_ray.programs.generate:generate"),
    load_local_launcher=_lazy("launcher.local.generate:generate"),
    load_program=_lazy("generate.program:run_batch_inference"),
    load_outputs=_lazy("api.runner.restart:list_generate_outputs"),
)
JOB_KINDS = {
    "train": JobKind(
        load_check=_lazy("api.runner.checks:check_train"),
        load_early_check=_lazy("launcher.early_check:check_training"),
        load_ray_launcher=_lazy("on_ray.train.driver:train"),
        load_local_launcher=_lazy("launcher.local.train:train"),
        load_program=_lazy("train.program:train"),
        trains=True,
        has_remote_weights=True,
    ),
    "evaluate": JobKind(
        load_check=_lazy("api.runner.checks:check_evaluate"),
        load_early_check=_lazy("launcher.early_check:check_evaluation"),
        load_ray_launcher=_lazy("on_ray.programs.evaluate:evaluate"),
        load_local_launcher=_lazy("launcher.local.evaluate:evaluate"),
        load_program=_lazy("evaluate.program:evaluate"),
    ),
    "generate": _GENERATE,
    "synthesize": _GENERATE._replace(
        load_check=_lazy("api.runner.checks:check_synthesize"),
        load_early_check=_lazy("launcher.early_check:check_synthesis"),
    ),
    "sweep": JobKind(
        load_check=_lazy("api.runner.checks:check_sweep"),
        load_early_check=_lazy("launcher.early_check:check_sweep"),
        load_ray_launcher=_lazy("on_ray.tune.driver:sweep"),
        trains=True,
        has_final_result=True,
    ),
    "serve": JobKind(
        load_check=_lazy("api.runner.checks:check_serve"),
        load_early_check=_lazy("launcher.early_check:check_endpoint"),
        load_ray_launcher=_lazy("on_ray.serve.driver:serve"),
        is_endpoint=True,
    ),
    "federate": JobKind(
        load_check=_lazy("api.runner.checks:check_federate"),
        load_early_check=_lazy("launcher.early_check:check_federation"),
        load_ray_launcher=_lazy("on_ray.programs.federate:federate"),
        load_outputs=_lazy("api.runner.restart:list_federation_outputs"),
        trains=True,
        has_final_result=True,
    ),
    "pipeline": JobKind(
        load_check=_lazy("api.runner.checks:check_pipeline"),
        load_early_check=_lazy("launcher.early_check:check_pipeline"),
        load_ray_launcher=_lazy("on_ray.programs.pipeline:pipeline"),
        load_outputs=_lazy("api.runner.restart:list_pipeline_outputs"),
        trains=True,
        runs_jobs=True,
    ),
}


def is_endpoint(kind: str) -> bool:
    """False for the empty kind of a record whose job file has not been read."""
    return kind in JOB_KINDS and JOB_KINDS[kind].is_endpoint
