"""Trials that differ only in `output.quantize` share one training: later ones start from its checkpoint."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from typing import Any

from lmray.job.sweep import QUANTIZE_KEY
from lmray.runs.storage import RunStorage
from lmray.storage.files import MANIFEST, link_or_copy, make_temporary_path, replace_folder
from lmray.storage.retry import Retry
from lmray.sweep.record import TRIAL_FILE, Trial, read_trial
from lmray.sweep.trials import TrialStore
from lmray.train.record import EXAMPLE_LOSSES, EXAMPLE_METRICS, PLAN

TRAINING_FILES = (
    *("events.jsonl", "masks.jsonl", "attempts.json", "memory.json"),
    *(EXAMPLE_LOSSES, EXAMPLE_METRICS, "pruned", "best*"),
)
"""What a run needs besides its checkpoint and its plan, to resume."""


def is_same_training(values: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return QUANTIZE_KEY in values and {**values, QUANTIZE_KEY: None} == {**other, QUANTIZE_KEY: None}


def adopt_training(trials: TrialStore, trial: Trial) -> None:
    """Gives a `trial` that has not begun the state of the furthest one with the same training, none of which runs."""
    own = trials.get_storage(trial.id)
    if QUANTIZE_KEY not in trial.values or (own.folder / PLAN).is_file():
        return
    trials.pull()
    others = (read_trial(path.parent) for path in own.folder.parent.glob(f"*/{TRIAL_FILE}"))
    twins = [other for other in others if other.id != trial.id and is_same_training(trial.values, other.values)]
    if twins:
        _copy_training(trials.get_storage(max(twins, key=lambda twin: twin.step).id), own)


def _copy_training(source: RunStorage, target: RunStorage) -> None:
    retry = Retry()
    if (checkpoint := source.find_latest_valid(retry.log)) is None:
        return
    with target.syncing_up(retry):
        for path in (path for pattern in TRAINING_FILES for path in source.folder.glob(pattern)):
            if path.is_dir():
                replace_folder(path, target.folder / path.name, link=True)
            else:
                shutil.copyfile(path, target.folder / path.name)
        staging = make_temporary_path(target.folder / checkpoint.name)
        shutil.copytree(checkpoint, staging, copy_function=link_or_copy)
        target.commit(staging, json.loads((checkpoint / MANIFEST).read_bytes())["step"])
        shutil.copyfile(source.folder / PLAN, target.folder / PLAN)
