"""Describes a sweep's current trials, Pareto front and winner for the console. All I/O is blocking."""

from __future__ import annotations

import tempfile
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from lmray.common.folders import make_folder
from lmray.errors import DataError
from lmray.evaluate.scores import SCORES_FILE
from lmray.evaluate.verdict import is_compressed
from lmray.job import SweepJob
from lmray.models.registration import NOT_COMPARED, Verification, register_model
from lmray.result_details import SweepDetails
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.run_folder import RunFolder
from lmray.store.runs.event_segments import combine_stamps, read_event_log
from lmray.store.runs.index import flatten, select_finite
from lmray.store.runs.listing import RUNS_FOLDER
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import MAX_CONCURRENT_READS, Store
from lmray.sweep.answer import describe_answer, describe_recorded_answer
from lmray.sweep.formatting import format_value, list_shown_keys, list_shown_metrics
from lmray.sweep.jobs import read_sweep
from lmray.sweep.pareto import find_pareto_front, get_mean_metrics, pick_best, rank_trials
from lmray.sweep.record import ERROR_FILE, STOPPED_FILE, TIMED_METRICS_FILE, TRIAL_FILE, Trial, read_trials
from lmray.sweep.summary import summarize_sweep
from lmray.sweep.uncertainty import compare_trials, get_margin
from lmray.sweep.weights import (
    REMOVED_FILE,
    describe_drift,
    find_weights,
    has_weights,
    make_candidate,
    select_model_metrics,
)
from lmray.train.record import EXAMPLE_LOSSES, EXAMPLE_METRICS, VALIDATION

OUTCOME_FILES = (
    *(RunFolder.RESULT, STOPPED_FILE, ERROR_FILE, TIMED_METRICS_FILE),
    *(EXAMPLE_LOSSES, EXAMPLE_METRICS, SCORES_FILE, VALIDATION),
)
"""The files of a trial that its comparison with other trials depends on."""
PROGRESS_FILES = (TRIAL_FILE, RunFolder.EVENTS, REMOVED_FILE)
Stamps = Mapping[str, tuple[int | str, ...]]
"""The stamps of a sweep's files, by their paths in its folder."""


class SweepFollower:
    """Describes the sweep `name` for a caller that polls. The trials are read again only if a file has changed, and the
    bootstrap is repeated only if a trial has begun or ended. Thread-safe."""

    def __init__(self, store: Store, name: str):
        self._store = store
        self._prefix = f"{RUNS_FOLDER}/{name}"
        self._lock = threading.Lock()
        self._folder = store.root / self._prefix
        self._scratch = None
        if not isinstance(store, FileStore):
            # Do not download into the bucket's mirror, since a trial on this machine may be writing there.
            self._scratch = tempfile.TemporaryDirectory(prefix="lmray-sweep-")
            self._folder = Path(self._scratch.name, name)
        self._stamps: Stamps = {}
        self._outcome_stamps: object = None
        self._finished: dict[str, Trial] = {}
        """The finished trials with their intervals, by id."""
        self._description: dict[str, Any] | None = None

    def describe(self) -> dict[str, Any]:
        """See `describe_sweep`."""
        with self._lock:
            stamps = self._list_stamps()
            if self._description is None or stamps != self._stamps:
                if self._scratch is not None:
                    self._download_changes(stamps)
                self._description = self._read(stamps)
                self._stamps = stamps
            return self._description

    def _list_stamps(self) -> Stamps:
        """Lists the stamps of the sweep's files, with one request for each trial however many checkpoints it has."""
        folders = [f"trials/{id}" for id in self._store.scan(f"{self._prefix}/trials").folders]
        with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
            scans = list(pool.map(self._store.scan, [f"{self._prefix}/{folder}" for folder in folders]))

        own = self._store.scan(self._prefix).stamps
        stamps = {name: own[name] for name in (RunFolder.JOB, RunFolder.RESULT) if name in own}
        for folder, entries in zip(folders, scans, strict=True):
            files = combine_stamps(entries.stamps)
            for name in files.keys() & {*OUTCOME_FILES, *PROGRESS_FILES}:
                stamps[f"{folder}/{name}"] = files[name]
        return stamps

    def _download_changes(self, stamps: Stamps) -> None:
        def download(path: str) -> None:
            folder, _, name = path.rpartition("/")
            if name == RunFolder.EVENTS:
                make_folder(self._folder / folder)
                (self._folder / path).write_bytes(read_event_log(self._store, f"{self._prefix}/{folder}"))
            else:
                self._store.fetch(f"{self._prefix}/{path}", self._folder / path)

        for path in self._stamps.keys() - stamps.keys():
            (self._folder / path).unlink(missing_ok=True)
        with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
            list(pool.map(download, [path for path, stamp in stamps.items() if stamp != self._stamps.get(path)]))

    def _read(self, stamps: Stamps) -> dict[str, Any]:
        job = _read_job(self._folder)
        trials = read_trials(self._folder)
        outcomes = {path: stamp for path, stamp in stamps.items() if not path.endswith(PROGRESS_FILES)}
        outcome_stamps = (outcomes, len(trials))  # the intervals widen with the number of trials
        if outcome_stamps != self._outcome_stamps:
            compared = compare_trials(job, self._folder, trials, winner_id=_read_winner_id(self._folder))
            self._finished = {trial.id: trial for trial in compared if trial.state == "finished"}
            self._outcome_stamps = outcome_stamps
        return _describe_trials(job, self._folder, [self._finished.get(trial.id, trial) for trial in trials])


def describe_sweep(folder: Path) -> dict[str, Any]:
    """Describes the sweep in `folder` as JSON, with its trials from best to worst. A trial's `interval` is the
    confidence interval of its quality metric minus the winner's quality metric."""
    job = _read_job(folder)
    compared = compare_trials(job, folder, read_trials(folder), winner_id=_read_winner_id(folder))
    return _describe_trials(job, folder, compared)


def _read_winner_id(folder: Path) -> str | None:
    """Returns the id of the winner that the sweep has recorded, or None if the sweep has not finished with a winner."""
    if not RunFolder(folder).is_finished:
        return None
    result = RunFolder(folder).read_result(hint="remove it; running the sweep writes it again")
    return SweepDetails.from_json(result.get("details")).best or None


def _describe_trials(job: SweepJob, folder: Path, compared: Sequence[Trial]) -> dict[str, Any]:
    trials = rank_trials(job, compared)
    best = pick_best(job, trials)
    answer = describe_answer(job, trials)

    # `best.yaml` and the artifact are of the recorded winner, so it stands even if another trial ranks first.
    winner_id = _read_winner_id(folder)
    recorded = next((trial for trial in trials if trial.id == winner_id), None)
    if recorded is not None and recorded is not best:
        best = recorded
        trials = sorted(trials, key=lambda trial: trial is not recorded)
        answer = describe_recorded_answer(job, trials, recorded)

    is_over = RunFolder(folder).is_finished
    front = {trial.id for trial in find_pareto_front(job, trials)}
    return {
        "objectives": dict(job.objectives),
        "quality_metric": job.quality_metric,
        "space": list_shown_keys(job),
        "metrics": list_shown_metrics(job, trials),
        # A search may need fewer trials than it expected.
        "num_trials": len(trials) if is_over else job.num_trials,
        "winner": best and best.id,
        "summary": asdict(summarize_sweep(job, trials, recorded=recorded, is_over=is_over)),
        "answer": answer,
        "margin": str(get_margin(job)),
        "artifact": job.job.output and job.job.output.artifact,
        "trials": [
            {name: getattr(trial, name) for name in ("id", "state", "step", "error", "is_tied", "interval")}
            | {"values": {key: _to_cell(value) for key, value in trial.values.items()}}
            | {"metrics": select_finite(get_mean_metrics(job, trial)), "is_on_front": trial.id in front}
            | {"has_weights": has_weights(folder, trial)}
            for trial in trials
        ],
    }


def register_finished_trial(folder: Path, trial_id: str, registry: Artifacts) -> Artifact:
    """Registers a finished trial's result under the sweep's `output.artifact`.
    The saved model is not checked against the outputs that its trainer recorded, because the console runs no models."""
    job = _read_job(folder)
    trial = next((trial for trial in read_trials(folder) if trial.id == trial_id), None)
    if job.job.output is None:
        raise DataError(f"sweep `{job.name}`", "names no artifact", hint="run it with `job.output.artifact=NAME`")
    if trial is None or trial.details is None:
        raise DataError(f"trial `{trial_id}`", "has no result", allowed="a finished trial")

    # The store is asked too: a running sweep may have begun to remove the weights since the trial was read.
    place = f"{RUNS_FOLDER}/{folder.name}/trials"
    run = find_weights(folder, trial)
    if run is None or registry.store.get(f"{place}/{run.id}/{REMOVED_FILE}") is not None:
        changes = f"name={job.name[:40]}-{trial.id} output.artifact={job.job.output.artifact} output.registry=true"
        hint = f"train it again with `lmray run job.yaml {changes}`; that file is in {place}/{trial.id} of the store"
        allowed = "the winner and the Pareto front, or any trial of a sweep with `search.keep_weights: all`"
        raise DataError(f"trial `{trial_id}`", "its weights were removed", allowed=allowed, hint=hint)
    if (drift := describe_drift(job, trial, run)) is not None:
        hint = "in a sweep with `search.keep_weights: all`, no trial is trained again"
        raise DataError(f"trial `{trial_id}`", f"its weights were removed; {drift}", hint=hint)
    return register_trial(job, run, registry)


def register_trial(
    job: SweepJob, trial: Trial, registry: Artifacts, verification: Verification = NOT_COMPARED
) -> Artifact:
    output = job.job.output
    assert output is not None
    candidate = make_candidate(registry.store, trial)
    candidate = replace(candidate, base=output.extend_base(candidate.base))

    # A constraint states how much of a score a pruned or quantized trial may lose.
    if job.bounds and is_compressed(candidate.origin):
        constraints = [bound.text for bound in job.bounds]
        candidate = replace(candidate, origin={**candidate.origin, "constraints": constraints})
    return register_model(registry, output.artifact, candidate, verification, metrics=select_model_metrics(trial))


def _read_job(folder: Path) -> SweepJob:
    if (job := read_sweep(folder)) is None:
        raise DataError(f"sweep `{folder.name}`", "has no job file that can be read here")
    return job


def _to_cell(value: object) -> object:
    if isinstance(value, Mapping) and "source" in value:
        return format_value(value)
    leaves = dict(flatten(value))
    return leaves[""] if "" in leaves else ", ".join(f"{key}: {leaf}" for key, leaf in leaves.items())
