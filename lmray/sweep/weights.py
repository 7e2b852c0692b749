"""Finds the weights of a sweep's trials in the store, and removes the weights that nothing needs.

A trial gets `weights_removed.json` before its result is removed, so a killed removal never leaves half a model to be
registered. The next start of the sweep completes the removal. A trial whose weights are needed after all is trained
again as `ID-seed00`, its repeat with the same seed, so that its record and the ranking stay as they are.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, CapacityError, LmrayError
from lmray.job import SweepJob
from lmray.launcher.removal.reader import StoreReader
from lmray.launcher.removal.references import References, refuse_if_referenced
from lmray.models.registration import NOT_COMPARED, PROBE_FILE, Candidate, Verification, verify_model
from lmray.scheduling.resources.disk import DiskNeed, check_disk, count_bytes
from lmray.store.artifacts.artifact import BucketFolder
from lmray.store.runs.archive import archive_runs
from lmray.store.runs.checkpoints import REJECTED_PREFIX, clean_up
from lmray.store.runs.storage import make_run_storage, open_run_storage
from lmray.store.runs.written import remove_written
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import read_json, write_json
from lmray.store.storage.store import Store, open_store
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_list
from lmray.store.upgrade.trials import upgrade_result_digests
from lmray.sweep.formatting import format_value
from lmray.sweep.jobs import make_timing_job
from lmray.sweep.record import (
    REMOVED_FILE,
    REPEAT_INFIX,
    TIMED_METRICS_FILE,
    TRIAL_FILE,
    Trial,
    name_repeat,
    read_timed_metrics,
    read_trial,
)
from lmray.sweep.retention import Kept, plan_retention
from lmray.sweep.trial_jobs import apply_values
from lmray.sweep.trials import TrialStore
from lmray.sweep.uncertainty import get_margin
from lmray.train.record import RESULT_DIGESTS

logger = get_logger(__name__)

EXEMPT_FILE = "exempt_from_removal.json"
"""The file in a sweep's folder that lists the trials that had ended before it was written. They keep their weights."""
CHECKPOINT_PREFIXES = ("checkpoint-", REJECTED_PREFIX)
MODEL_FOLDERS = ("pruned", "model", "quantized", "frozen")
VerifyTrial = Callable[[SweepJob, str], Verification]
"""Runs `verify_trial` on a machine that suits the trial's model."""


def has_weights(folder: Path, trial: Trial) -> bool:
    """Whether the records of the sweep in `folder` say that `trial` can be registered. Reads no weights."""
    if trial.state != "finished":
        return False
    if not (folder / "trials" / trial.id / REMOVED_FILE).is_file():
        return True
    return _read_copy(folder, trial) is not None


def find_weights(folder: Path, trial: Trial) -> Trial | None:
    """The run that holds the weights of `trial`: the trial itself, or its second training. None if they are gone."""
    for run in (trial, _read_copy(folder, trial)):
        if run is None or (folder / "trials" / run.id / REMOVED_FILE).is_file():
            continue
        if (path := _get_result_folder(run)) is not None and path.is_dir():
            return run
    return None


def locate_result(store: Store, run: Trial) -> Path | BucketFolder:
    """The local folder or the bucket's folder from which the registry of `store` takes the result of `run`. `run` must
    come from `find_weights`."""
    folder = _get_result_folder(run)
    assert folder is not None
    if isinstance(store, FileStore) or not folder.is_relative_to(store.root):
        return folder

    place = folder.parent.relative_to(store.root).as_posix()
    digests = folder.with_name(RESULT_DIGESTS)
    if not digests.is_file():  # the registry then computes them from a local copy
        return make_run_storage(store, place).localize(folder)
    stored = upgrade_result_digests(read_json(digests, hint="remove it from the trial's folder"), str(digests))
    return BucketFolder(f"{place}/{folder.name}", stored["files"])


def make_candidate(store: Store, run: Trial) -> Candidate:
    """Describes the result of `run` for `register_model`. `run` must come from `find_weights`."""
    assert run.details is not None
    return replace(Candidate.from_details(run.details), folder=locate_result(store, run))


def select_model_metrics(trial: Trial) -> dict[str, float]:
    return {name: value for name, value in trial.metrics.items() if not name.startswith("run.")}


def verify_trial(job: SweepJob, run_id: str) -> Verification:
    """Brings the result of a finished trial to this machine, and runs `verify_model` on it.

    Returns `NOT_COMPARED` without fetching the result if the disk has no room for it, or if the trial recorded no
    outputs to compare with.
    """
    storage = TrialStore(job).get_storage(run_id)
    storage.pull()
    if not (storage.folder / PROBE_FILE).is_file():
        return NOT_COMPARED

    run = read_trial(storage.folder)
    folder = _get_result_folder(run)
    assert run.details is not None and folder is not None
    missing_bytes = int(run.metrics.get("model.bytes", 0)) - count_bytes(folder.rglob("*"))
    try:
        check_disk(lambda: [DiskNeed(f"trial {run_id}", folder, missing_bytes, "point LMRAY_CACHE to a larger disk")])
    except CapacityError as error:
        logger.warning("the saved model is not verified: %s: %s", error.where, error.found)
        return NOT_COMPARED

    candidate = replace(Candidate.from_details(run.details), folder=storage.localize(folder))
    train_job = apply_values(job, run.values)
    try:
        return verify_model(candidate, storage=train_job.storage, trust_remote_code=train_job.model.trust_remote_code)
    except ArtifactError as error:  # its hint names a folder on this node, and would leave the sweep unfinished
        probe = f"{storage.location}/{PROBE_FILE}"
        hint = f"it is not registered, and its files are kept; to register it as it is, remove {probe} and run again"
        raise ArtifactError(error.where, error.found, allowed=error.allowed, hint=hint) from None


def describe_drift(job: SweepJob, trial: Trial, run: Trial) -> str | None:
    """Says why the weights of `run` cannot replace the weights of `trial`, or returns None if they can.

    `run` must come from `find_weights`. A second training can end with other metrics because of nondeterministic
    kernels, another scheduler or an interruption.
    """
    if run.id == trial.id:
        return None

    def describe(metric: str) -> str:
        new, old = (format_value(one.metrics.get(metric)) for one in (run, trial))
        return f"trained again as {run.id}, it has {metric} {new} instead of {old}"

    for bound in job.bounds:
        had_passed = bound.passes(trial.metrics.get(bound.metric, math.nan))
        if had_passed and not bound.passes(run.metrics.get(bound.metric, math.nan)):
            return f"{describe(bound.metric)}, which breaks {bound.text}"

    margin = get_margin(job)
    recorded = trial.metrics.get(margin.metric, math.nan)
    shortfall = run.metrics.get(margin.metric, math.nan) - recorded
    if job.objectives[margin.metric] == "max":
        shortfall = -shortfall
    if math.isnan(shortfall) or shortfall > margin.to_units(recorded):
        return f"{describe(margin.metric)}, which is worse by more than {margin}"
    return None


def _get_result_folder(run: Trial) -> Path | None:
    return Path(run.made.folder) if run.made.kind else None


def _read_copy(folder: Path, trial: Trial) -> Trial | None:
    """Returns the finished run that trained `trial` again. None if there is no such run, or its weights are gone."""
    place = folder / "trials" / name_repeat(trial.id, 0)
    if not (place / TRIAL_FILE).is_file() or (place / REMOVED_FILE).is_file():
        return None
    copy = read_trial(place)
    if copy.state != "finished":
        return None

    # The copy has its own metrics. Only the speed is stored with the original trial, whichever run was timed.
    timed = read_timed_metrics(folder / "trials" / trial.id)
    return replace(copy, metrics={**copy.metrics, **timed})


class WeightRemover:
    """Removes weights during one attempt at a sweep, which must hold the run folder's write lock."""

    def __init__(self, job: SweepJob):
        self._job = job
        self._folder = open_run_storage(job).folder
        self._store = open_store(job.storage)
        self._reader = StoreReader(self._store)
        self._warnings = set[str]()
        self._trials = TrialStore(job)
        self._applied: dict[str, Kept] = {}

        path = self._folder / EXEMPT_FILE
        if not path.is_file():
            write_json(path, with_format({"trials": [run.id for run in self._read_runs("*") if not run.is_open]}))
        stored = read_json(path, hint="remove it; the trials that have ended then keep their weights")
        self._exempt = set(upgrade_list(stored, "trials", str(path)))

    def remove_unneeded(self, trials: Sequence[Trial], *, running: Collection[str] = (), is_over: bool = False) -> None:
        """Applies `plan_retention`. A failure is a warning, and the next call tries again."""
        runs = [*trials, *self._read_runs(f"*{REPEAT_INFIX}*")]
        # A worker may still be uploading a trial that looks finished on this machine.
        runs = [replace(run, state="unfinished") if run.id in running else run for run in runs]
        untimed = [trial.id for trial in trials if self._is_untimed(trial)]
        plan = plan_retention(self._job, runs, untimed=untimed, is_over=is_over)
        references = References(self._reader, ignored=[self._job.name])

        for run in runs:
            kept = plan[run.id]
            if kept == "everything":
                self._applied.pop(run.id, None)  # it may write new weights
            elif run.id not in self._exempt and self._applied.get(run.id) != kept:
                try:
                    self._remove(run, kept, references)
                except ArtifactError as error:
                    if str(error) not in self._warnings:
                        logger.warning(f"trial {run.id} keeps its weights: {error}")
                    self._warnings.add(str(error))
                    continue
                except (OSError, LmrayError) as error:
                    logger.warning(f"could not remove the spare weights of trial {run.id}: {error}")
                    return
                self._applied[run.id] = kept

    def discard_copy(self, trial: Trial) -> None:
        """Removes an earlier second training of `trial`, so that the trial can be trained again. An unfinished second
        training is kept, and resumes."""
        name = name_repeat(trial.id, 0)
        folder = self._folder / "trials" / name
        self._applied.pop(name, None)
        if not read_trial(folder).is_open or (folder / REMOVED_FILE).is_file():
            self._check_unneeded(self._trials.get_place(name), References(self._reader, ignored=[self._job.name]))
            if not remove_written(self._store, self._trials.get_place(name)):
                with archive_runs([self._trials.get_storage(name)]):  # the new training would replace what has stayed
                    pass

    def _read_runs(self, pattern: str) -> list[Trial]:
        return [read_trial(path.parent) for path in sorted(self._folder.glob(f"trials/{pattern}/{TRIAL_FILE}"))]

    def _is_untimed(self, trial: Trial) -> bool:
        is_timed = (self._folder / "trials" / trial.id / TIMED_METRICS_FILE).is_file()
        return not is_timed and make_timing_job(self._job, trial) is not None

    def _check_unneeded(self, folder: str, references: References) -> None:
        """Raises ArtifactError if anything outside the sweep needs `folder`, or if a damaged record might."""
        if files := self._store.list(folder):
            refuse_if_referenced(f"{self._store.location}/{folder}", references.list_for_folder(folder, files))

    def _remove(self, run: Trial, kept: Kept, references: References) -> None:
        place = self._trials.get_place(run.id)
        folder = self._folder / "trials" / run.id
        clean_up(folder)  # what a killed removal left

        # A bucket's mirror on this machine may hold folders that the bucket no longer has.
        names = {*self._store.folders(place), *(path.name for path in folder.iterdir() if path.is_dir())}
        checkpoints = sorted(name for name in names if name.startswith(CHECKPOINT_PREFIXES))
        models = sorted(name for name in names if name in MODEL_FOLDERS or name.startswith("best-"))
        result = _get_result_folder(run)
        if result is not None and result.name in models and kept == "result":
            models.remove(result.name)

        # Remove checkpoints first, since a training that finds a checkpoint expects the other folders. Only its own
        # training needs a checkpoint, so a sweep of adapters never has to read the rest of the store.
        self._remove_folders(run, checkpoints)
        for name in sorted(models, key=lambda name: result is not None and name == result.name):
            if name in MODEL_FOLDERS:
                self._check_unneeded(f"{place}/{name}", references)
            if result is not None and name == result.name:
                self._store.put(f"{place}/{REMOVED_FILE}", b"{}")
                write_json(folder / REMOVED_FILE, {})
            self._remove_folders(run, [name])

    def _remove_folders(self, run: Trial, names: Sequence[str]) -> None:
        for name in names:
            remove_written(self._store, self._trials.get_place(run.id), name)
