"""Lets trials share work. Trials that differ only in `output.quantize` start from the checkpoint of one training. A
recovery trial starts from the model that the pruning trial of the same size has saved."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from lmray.job import SweepJob
from lmray.job.sweep import QUANTIZE_KEY, STEPS_KEY
from lmray.store.run_folder import RunFolder
from lmray.store.runs.storage import RunStorage
from lmray.store.storage.files import (
    MANIFEST,
    link_or_copy,
    make_temporary_path,
    move_folder,
    replace_folder,
    write_manifest,
)
from lmray.store.storage.retry import Retry
from lmray.sweep.record import REMOVED_FILE, TRIAL_FILE, Trial, read_trial, read_trials
from lmray.sweep.trials import TrialStore
from lmray.train.record import EXAMPLE_LOSSES, EXAMPLE_METRICS

TRAINING_FILES = (
    *(RunFolder.EVENTS, "masks.jsonl", "attempts.json", "memory.json"),
    *(EXAMPLE_LOSSES, EXAMPLE_METRICS, "pruned", "best*"),
)
"""The files that a run needs in order to resume, besides its checkpoint and its plan."""


def is_same_training(values: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return QUANTIZE_KEY in values and {**values, QUANTIZE_KEY: None} == {**other, QUANTIZE_KEY: None}


def adopt_training(trials: TrialStore, trial: Trial) -> None:
    """If `trial` has not begun, gives it the state of the furthest trial that differs only in `output.quantize`.

    The caller must make sure that no such trial is running.
    """
    own = trials.get_storage(trial.id)
    if QUANTIZE_KEY not in trial.values or (own.folder / RunFolder.PLAN).is_file():
        return
    trials.pull()
    others = (read_trial(path.parent) for path in own.folder.parent.glob(f"*/{TRIAL_FILE}"))
    twins = [other for other in others if other.id != trial.id and is_same_training(trial.values, other.values)]
    if twins:
        _copy_training(trials.get_storage(max(twins, key=lambda twin: twin.step).id), own)


def adopt_pruned_model(job: SweepJob, trials: TrialStore, trial: Trial) -> None:
    """If `trial` is a recovery that has not begun, gives it the pruned model of its size, so it need not prune again.

    Does nothing if the store is a bucket, because this node would have to download the model and upload it again.
    """
    own = trials.get_storage(trial.id)
    if job.get_phase(trial.values) != "recover" or not own.is_shared or (own.folder / RunFolder.PLAN).is_file():
        return
    values = {**trial.values, STEPS_KEY: 0}
    finished = (other for other in read_trials(own.folder.parents[1]) if other.state == "finished")
    twin = next((other for other in finished if other.values == values), None)
    if twin is None:
        return

    source = trials.get_storage(twin.id).folder
    staging = make_temporary_path(own.folder / "pruned")
    with suppress(OSError):  # the pruned weights are gone, or are being removed
        shutil.copytree(source / "model", staging, copy_function=link_or_copy)
        if not (source / REMOVED_FILE).exists():
            shutil.copyfile(source / "masks.jsonl", own.folder / "masks.jsonl")
            write_manifest(staging)
            move_folder(staging, own.folder / "pruned")
    shutil.rmtree(staging, ignore_errors=True)


def _copy_training(source: RunStorage, target: RunStorage) -> None:
    retry = Retry()
    if (checkpoint := source.find_latest_valid(retry.log)) is None:
        return
    with target.syncing_up(retry):
        for path in (path for pattern in TRAINING_FILES for path in source.folder.glob(pattern)):
            if path.is_dir():
                replace_folder(source.localize(path), target.folder / path.name, link=True)
            else:
                shutil.copyfile(path, target.folder / path.name)
        staging = make_temporary_path(target.folder / checkpoint.name)
        shutil.copytree(checkpoint, staging, copy_function=link_or_copy)
        target.commit(staging, json.loads((checkpoint / MANIFEST).read_bytes())["step"])
        shutil.copyfile(source.folder / RunFolder.PLAN, target.folder / RunFolder.PLAN)
