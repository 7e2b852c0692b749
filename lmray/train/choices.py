"""Gives a job the values that it leaves to lmray: those of its stored run, or else new ones. Start at `resume_job`.

The rule is imported on demand, because it loads torch, and a job that resumes its run seldom needs it.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar, cast

from lmray.config import dump
from lmray.config.tree import get_value
from lmray.errors import ArtifactError
from lmray.job import FederateJob, Job, SweepJob, TrainJob
from lmray.job.choices import choose_rows, has_stored_rows
from lmray.job.inputs import RESUMED_KINDS, keep_resolved_versions, keep_rounded_merges
from lmray.job.space import MODEL_KEY
from lmray.job.stored import StoredJob, has_key, keep_chosen_values, list_written_keys, read_stored_job
from lmray.job.sweep import MODEL_NEEDS
from lmray.store.runs.storage import pull_run_folder

AnyJob = TypeVar("AnyJob", bound=Job)
LIMITS = {"max_examples", "max_new_tokens"}
AWAITED_FIELDS = ("method", "data.eval", "evaluate.tasks", "train.eval_steps")
"""Some of a job's own checks wait for these fields while they are left to the plan."""


def resume_job(job: AnyJob, folder: Path | None = None) -> AnyJob:
    """Returns `job` as it runs: with the values of `complete_job`, and with the versions and merges that its stored
    run began with, if there is one. `folder` is the run's folder, if the caller has pulled it."""
    if job.kind not in RESUMED_KINDS:
        return job
    folder = folder or pull_run_folder(job)
    job = keep_resolved_versions(complete_job(job, folder), folder)
    return keep_rounded_merges(job, folder)


def complete_job(job: AnyJob, folder: Path | None = None) -> AnyJob:
    """Returns `job` with the values that it leaves to lmray: those of its stored run, or else chosen now.

    Args:
        folder: The run's folder, if the caller has pulled it.

    Raises:
        LmrayError: The model or the data cannot be read, or the data has several readings.
    """
    stored = None
    with suppress(ArtifactError):  # the run's own check names a corrupt file, if it needs that file
        stored = read_stored_job(folder or pull_run_folder(job))
    if stored is None or stored.values.get("kind") != job.kind:
        return choose_values(job)

    if isinstance(job, SweepJob) and MODEL_KEY in (stored.values.get("space") or ()):
        job = cast(AnyJob, job.with_model_sections())
    kept = keep_chosen_values(job, stored)
    if not has_stored_rows(job, kept, stored):
        # A choice may have narrowed what the user wrote, as it does `*.csv`. Such a job has its run's sources only now.
        # If the data has new columns or labels instead, the run's own check then says that the data has changed.
        kept = keep_chosen_values(choose_rows(job), stored)
    if job.choices.are_made:
        return kept
    if isinstance(job, SweepJob) and isinstance(kept, SweepJob) and job.base_model_key == MODEL_KEY:
        kept = cast(AnyJob, _keep_base_models(job, kept, stored))
    return _apply_rule(kept, only=_list_reopened(job, kept, stored))


def choose_values(job: AnyJob) -> AnyJob:
    """Returns `job` with the values that a new run gets. Its `choices` name them. Raises like `complete_job`."""
    if job.choices.are_made:
        return job
    return _apply_rule(choose_rows(job))


def _apply_rule(job: AnyJob, only: Collection[str] | None = None) -> AnyJob:
    chosen: Any = job
    if isinstance(job, TrainJob | SweepJob | FederateJob):
        if only is None or only:
            from lmray.train.rule import apply_rule
            from lmray.train.sweep_planning.rule import apply_sweep_rule

            chosen = apply_sweep_rule(job, only=only) if isinstance(job, SweepJob) else apply_rule(job, only=only)
        _check_choices(chosen)
    return chosen.with_choices(replace(chosen.choices, are_made=True))


def _keep_base_models(job: SweepJob, kept: SweepJob, stored: StoredJob) -> SweepJob:
    """`kept`, which is `job` with the values of its `stored` run, with what was chosen for each model of its space."""
    earlier = get_value(stored.values, ["space", MODEL_KEY, "choice"]) or []
    sections = []
    for section in job.space[MODEL_KEY].choice or ():
        completed = [one for one in earlier if one == one | section and one.keys() <= {*section, *MODEL_NEEDS}]
        sections.append(min(completed, key=len, default=section))

    kept = kept.changed({f"space.{MODEL_KEY}.choice": sections})
    if all(section in earlier for section in sections):
        return kept
    from lmray.train.sweep_planning.rule import set_up_base_models

    return set_up_base_models(kept, job.job.model, skip=earlier)


def _check_choices(job: TrainJob | SweepJob | FederateJob) -> None:
    """Raises the ConfigError of a written value that needs a method, a task or a validation that `job` has not got."""
    prefix = "" if isinstance(job, TrainJob) else "job."
    values = dump(job)
    written = list_written_keys(job)

    keys = [prefix + field for field in AWAITED_FIELDS if not has_key(written, prefix + field)]
    if keys:
        job.changed({key: get_value(values, key.split(".")) for key in keys})


def _list_reopened(job: Job, kept: Job, stored: StoredJob) -> set[str]:
    """The dotted keys for which the stored run has no choice to keep: those that only its own job had written, and the
    limits of tasks that it did not have."""
    written = list_written_keys(job)
    reopened = {key for key in stored.written if not has_key(written, key)}

    training = kept.job if isinstance(kept, SweepJob | FederateJob) else kept
    prefix = "" if training is kept else "job."
    if not isinstance(training, TrainJob) or training.validation_task is not None:  # its limits decide the weights
        return reopened

    if get_value(stored.values, f"{prefix}evaluate.tasks".split(".")) != dump(training.evaluate)["tasks"]:
        reopened.update(f"{prefix}evaluate.{name}" for name in LIMITS - training.evaluate.model_fields_set)
    return reopened
