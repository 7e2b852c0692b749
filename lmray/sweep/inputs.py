"""Checks that a sweep's trials had the same model, data and validation set, by the digests in their folders. Trials
whose inputs have changed in between are never ranked together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.config import dump
from lmray.data.mappings.decision import UNKNOWN_LABEL
from lmray.errors import ArtifactError, ConfigError, DataError, LmrayError, RunChangedError, RunConflictError
from lmray.job import SweepJob, TrainJob
from lmray.job.inputs import (
    Input,
    check_unchanged,
    identify_inputs,
    list_inputs,
    list_unplanned_inputs,
    read_inputs,
    write_inputs,
)
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.changes import describe_edit, describe_fields, describe_rows, join_some
from lmray.store.storage.files import read_json
from lmray.store.storage.store import run_folder
from lmray.store.upgrade.plans import read_source_rows
from lmray.sweep.record import Trial
from lmray.sweep.trial_jobs import make_trial_job, produces_any, resolve_trial_job
from lmray.train.planning.prepare import UNKNOWN, prepare_training
from lmray.train.sweep_planning.measures import describe_measure, find_difference
from lmray.train.validation.digests import read_validation_digests

logger = get_logger(__name__)

MAX_CHECKED = 8
"""The maximum number of combinations of model and data that are read again when a sweep resumes."""


def read_input_digests(run: Path) -> dict[str, str] | None:
    """The digests of the `model`, the `data` and the `teacher` in a trial's plan. None if the trial has no plan yet."""
    if not (run / RunFolder.PLAN).is_file():
        return None
    plan = read_json(run / RunFolder.PLAN, hint=RESTART_HINT)
    teacher = plan["model"].get("teacher", {}).get("digest", "")
    return {"model": plan["model"]["digest"], "data": plan["data"]["digest"], "teacher": teacher}


def name_inputs(job: TrainJob) -> str:
    """A key made of all settings that the digests of model, data and teacher depend on. If two jobs have the same key,
    only a changed file can make their digests differ."""
    method = job.method
    parts = [dump(job.model), dump(job.data), method.name, method.data_kind, method.teacher_config]
    if job.data.replay is not None:  # the size of the replay sample depends on the tokens that are trained on
        parts += [method.concat_mode, method.reserved_fraction]
        if method.reserved_fraction:  # the seed chooses the rows that are reserved
            parts.append(job.train.seed)
    return repr(parts)


def select_planned(sweep: SweepJob, folder: Path, trials: Sequence[Trial]) -> list[Trial]:
    """For each of the latest `MAX_CHECKED` combinations of model and data, the latest trial that has a plan."""
    latest = dict[str, Trial]()
    for trial in reversed(trials):
        if (folder / "trials" / trial.id / RunFolder.PLAN).is_file():
            latest.setdefault(name_inputs(resolve_trial_job(sweep, trial.values)), trial)
    return list(latest.values())[:MAX_CHECKED]


def check_same_inputs(sweep: SweepJob, job: TrainJob, run: Path) -> None:
    """Raises ConfigError if the model, data or teacher of a trial's `job` has changed since the trial wrote its plan
    into the folder `run`."""
    stored = read_input_digests(run) or {}
    what = f"sweep `{sweep.name}`"
    folder = run_folder(sweep)
    # The plans cover the rest, and read through a file that was only saved again.
    inputs = [one for one in list_sweep_inputs(sweep) if not one.is_planned or one.category == "artifact"]
    check_unchanged(what, inputs, folder, sweep.storage)
    try:
        prepared = prepare_training(job)
    except (ArtifactError, DataError) as error:
        if RunFolder(folder).is_finished and UNKNOWN_LABEL not in str(error):
            _check_unreadable(sweep, error)
        raise
    teacher = prepared.teacher.digest if prepared.teacher else ""
    current = {"model": prepared.model.digest, "data": prepared.digest, "teacher": teacher}

    changed = [f"{part} digest" for part, digest in stored.items() if current[part] not in (digest, UNKNOWN)]
    if changed == ["data digest"]:
        now = prepared.examples.source_rows
        raise _make_data_error(sweep, describe_rows(_read_source_rows(run), now) or [describe_edit(now)])
    if changed:
        found = f"already exists with a different {', '.join(changed)}"
        raise RunChangedError(f"sweep `{sweep.name}`", found, hint=RESTART_HINT)


def list_sweep_inputs(sweep: SweepJob) -> list[Input]:
    """The inputs that must stay the same. Those of the output may change on resume."""
    return [one for one in list_inputs(sweep) if not one.field.startswith("job.output.")]


def record_sweep_inputs(sweep: SweepJob, folder: Path) -> None:
    """Records the inputs of `sweep`, but for the models that the trials' plans cover."""
    identities = {}
    for one in list_sweep_inputs(sweep):
        if (one.category == "model" and one.is_planned) or one.is_unfetched_wheel:
            continue
        with suppress(ArtifactError, DataError):  # only the trials that need this input fail, and they say why
            identities |= identify_inputs([one], sweep.storage)
    write_inputs(folder, identities)


def _check_unreadable(sweep: SweepJob, error: LmrayError) -> None:
    """A finished sweep stays finished if its files are gone, or if only today's checks refuse them. This raises if the
    cause of `error` is another: data that has changed, or that cannot be downloaded."""
    what = f"sweep `{sweep.name}`"
    data = [one for one in list_sweep_inputs(sweep) if one.category == "data"]
    try:
        check_unchanged(what, data, run_folder(sweep), sweep.storage)
    except DataError as cause:
        found = f"cannot tell whether its data has changed: {cause.where}: {cause.found}"
        raise LmrayError(what, found, hint=cause.hint) from None
    logger.warning("%s has finished, but its job cannot be prepared today: %s: %s", what, error.where, error.found)


def check_same_references(sweep: SweepJob, folder: Path, trials: Sequence[Trial]) -> None:
    """Raises ConfigError if one of `trials` was scored on rows that new trials leave out. A trial without a digest of
    its references was scored on all rows."""
    earlier = []
    for trial in trials:
        digests = read_validation_digests(folder / "trials" / trial.id)
        if trial.state == "finished" and (digests is None or not digests.references):
            earlier.append(trial)

    wanted = {*sweep.objectives, *sweep.constraints}
    for trial in select_planned(sweep, folder, earlier):
        job = make_trial_job(sweep, trial.values, trial.id)
        kind = job.method.data_kind
        if kind not in ("unpaired", "prompts"):
            continue

        prepared = prepare_training(job)
        scored = prepared.examples.eval
        if any(produces_any(task, wanted) for task in job.evaluate.tasks):
            scored = prepared.scored_examples
        if kind == "prompts" and wanted & {"eval.loss", "eval.perplexity"}:  # KTO's loss always read only references
            scored = prepared.references
        if len(scored) < len(prepared.examples.eval):
            found = f"trial {trial.id} was scored against undesirable or empty answers too"
            found += ", so new trials would not compare with it"
            raise RunConflictError(f"sweep `{sweep.name}`", found, hint=RESTART_HINT)


def explain_other_sources(stored: SweepJob, sweep: SweepJob, folder: Path, others: Sequence[str]) -> ConfigError:
    """The error for a sweep that reads more or fewer sources, or reads them with other settings.

    Args:
        stored: The sweep as it is stored in `folder`.
        sweep: The sweep as it is given now.
        others: The keys outside `job.data` that differ too.
    """
    examples = prepare_training(sweep.job).examples
    changes = list(describe_fields(dump(stored.job.data), dump(sweep.job.data), "job.data"))
    plan = min(folder.glob(f"trials/*/{RunFolder.PLAN}"), default=None)
    if plan is not None and not examples.samples:
        changes = describe_rows(_read_source_rows(plan.parent), examples.source_rows) + changes
    return _make_data_error(sweep, [*changes, *(f"{key} changed" for key in others)])


def _read_source_rows(run: Path) -> Mapping[str, int]:
    return read_source_rows(read_json(run / RunFolder.PLAN, hint=RESTART_HINT)["data"])


def _make_data_error(sweep: SweepJob, changes: Sequence[str]) -> RunChangedError:
    found = f"already exists with different data: {join_some(changes)}"
    return RunChangedError(f"sweep `{sweep.name}`", found, hint=RESTART_HINT)


class InputGuard:
    """Checks one trial at a time. A trial must have the same digests as the first trial with the same input settings,
    and must measure each metric as the first trial did."""

    def __init__(self, sweep: SweepJob, folder: Path):
        self._sweep = sweep
        self._folder = folder
        self._first: dict[tuple[str, str], tuple[str, Mapping[str, Any]]] = {}

    def check(self, trial: Trial) -> None:
        """Raises ConfigError if `trial` cannot be ranked with the trials that were checked before."""
        if trial.state not in ("finished", "stopped"):
            return
        run = self._folder / "trials" / trial.id
        job = resolve_trial_job(self._sweep, trial.values)
        inputs = read_input_digests(run)
        if inputs is not None:
            described = {f"the {part}": digest for part, digest in inputs.items()}
            self._compare(("inputs", name_inputs(job)), trial, described)
        recorded = read_inputs(run) or {}
        for one in list_unplanned_inputs(job):  # a reward's code may be edited while the sweep runs
            if one.field in recorded:
                self._compare(("input", one.source), trial, {f"`{one.source}`": recorded[one.field].digest})

        digests = read_validation_digests(run)
        if digests is not None:
            for metric in (*self._sweep.objectives, *self._sweep.constraints):
                self._compare(("metric", metric), trial, describe_measure(job, digests, metric))

    def _compare(self, kind: tuple[str, str], trial: Trial, described: Mapping[str, Any]) -> None:
        first_id, first = self._first.setdefault(kind, (trial.id, described))
        what = find_difference(first, described)
        if what is not None:
            found = f"trials {first_id} and {trial.id} differ in {what}, so they are not comparable"
            raise RunConflictError(f"sweep `{self._sweep.name}`", found, hint=RESTART_HINT)
