"""The model, data and validation set of a sweep's trials, by the digests in their folders: trials that were given
different ones are never ranked together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from lmray.errors import ConfigError
from lmray.job import SweepJob, TrainJob
from lmray.job.space import with_values
from lmray.job.sweep import SEED_KEY
from lmray.runs.archive import RESTART_HINT
from lmray.storage.files import read_json
from lmray.sweep.comparability import describe_measure, find_difference
from lmray.sweep.record import Trial
from lmray.train.planning.prepare import UNKNOWN, prepare_training
from lmray.train.record import PLAN
from lmray.train.validation_digests import read_validation_digests

MAX_CHECKED = 8
"""Variants of model and data that are read again when a sweep resumes."""


def read_input_digests(run: Path) -> dict[str, str] | None:
    """The digests of the `model`, the `data` and a `teacher` in the plan of a trial; None if it has not begun."""
    if not (run / PLAN).is_file():
        return None
    plan = read_json(run / PLAN, hint=RESTART_HINT)
    teacher = plan["model"].get("teacher", {}).get("digest", "")
    return {"model": plan["model"]["digest"], "data": plan["data"]["digest"], "teacher": teacher}


def name_inputs(sweep: SweepJob, values: Mapping[str, Any]) -> str:
    """A text that is equal for the trials that read the same model and data."""
    prefixes = ("model", "data", "method.name", "method.teacher", "method.on_policy")
    deciding = {key: value for key, value in values.items() if key.startswith(prefixes) or key == "method"}
    if sweep.is_learning_curve:  # each seed has its own subsets
        deciding[SEED_KEY] = values.get(SEED_KEY)
    return repr(sorted(deciding.items()))


def select_planned(sweep: SweepJob, folder: Path, trials: Sequence[Trial]) -> list[Trial]:
    """The latest trial that has a plan, of each of the latest few variants of model and data."""
    latest = dict[str, Trial]()
    for trial in reversed(trials):
        if (folder / "trials" / trial.id / PLAN).is_file():
            latest.setdefault(name_inputs(sweep, trial.values), trial)
    return list(latest.values())[:MAX_CHECKED]


def check_same_inputs(sweep: SweepJob, job: TrainJob, run: Path) -> None:
    """Raises ConfigError if `job`, that of the trial in the folder `run`, now reads another model or other data."""
    stored = read_input_digests(run) or {}
    prepared = prepare_training(job)
    teacher = prepared.teacher.digest if prepared.teacher else ""
    current = {"model": prepared.model.digest, "data": prepared.digest, "teacher": teacher}

    changed = [f"{part} digest" for part, digest in stored.items() if current[part] not in (digest, UNKNOWN)]
    if changed:
        found = f"already exists with a different {', '.join(changed)}, so new trials would not compare with its own"
        raise ConfigError(f"sweep `{sweep.name}`", found, hint=RESTART_HINT)


class InputGuard:
    """Is shown the trials of a sweep one by one, and compares each with the first of its kind."""

    def __init__(self, sweep: SweepJob, folder: Path):
        self._sweep = sweep
        self._folder = folder
        self._first: dict[tuple[str, str], tuple[str, Mapping[str, Any]]] = {}

    def check(self, trial: Trial) -> None:
        """Raises ConfigError if `trial` cannot be ranked with those before it."""
        if trial.state not in ("finished", "stopped"):
            return
        run = self._folder / "trials" / trial.id
        inputs = read_input_digests(run)
        if inputs is not None:
            described = {f"the {part}": digest for part, digest in inputs.items()}
            self._compare(("inputs", name_inputs(self._sweep, trial.values)), trial, described)

        digests = read_validation_digests(run)
        if digests is not None:
            job = with_values(self._sweep.job, trial.values)
            for metric in (*self._sweep.objectives, *self._sweep.constraints):
                self._compare(("metric", metric), trial, describe_measure(job, digests, metric))

    def _compare(self, kind: tuple[str, str], trial: Trial, described: Mapping[str, Any]) -> None:
        first_id, first = self._first.setdefault(kind, (trial.id, described))
        what = find_difference(first, described)
        if what is not None:
            found = f"trials {first_id} and {trial.id} differ in {what}, so they are not comparable"
            raise ConfigError(f"sweep `{self._sweep.name}`", found, hint=RESTART_HINT)
