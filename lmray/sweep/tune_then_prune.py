"""Proposes the trials of a sweep with `prune_after_tuning`, phase by phase, as `lmray.sweep.phases` decides.

The dense winner becomes an artifact, which any node can fetch, and which the pruned models name as their parent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from lmray.errors import ArtifactError
from lmray.job import SweepJob
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.models.registration import register_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.store import open_store
from lmray.sweep.jobs import get_train_job
from lmray.sweep.phases import find_dense_winner, list_pruned_values, list_recoveries, select_phase
from lmray.sweep.record import Trial
from lmray.sweep.search import Propose
from lmray.sweep.uncertainty import compare_trials
from lmray.sweep.weights import (
    VerifyTrial,
    find_weights,
    make_candidate,
    select_model_metrics,
    verify_trial,
)


class TuneThenPrune:
    """A `Propose` function that works in phases. A phase begins once all trials of the previous phase have ended."""

    def __init__(
        self, job: SweepJob, propose_tuning: Propose, log: Callable[[str], None], verify: VerifyTrial = verify_trial
    ):
        self._job = job
        self._propose_tuning = propose_tuning
        self._log = log
        self._verify = verify
        self._folder = open_run_storage(job).folder
        self._sources: dict[str, str] = {}
        """The `model.source` of each registered trial, by id. It is cached because registering reads all weights."""

    def __call__(self, trials: Sequence[Trial]) -> Mapping[str, Any] | None:
        job = self._job
        tuned = select_phase(job, trials, "tune")
        if (values := self._propose_dense(tuned)) is not None:
            return values
        winner = find_dense_winner(job, trials)
        if winner is None or _is_running(tuned):
            return None

        if winner.id not in self._sources:
            self._sources[winner.id] = self._register(winner)
        source = self._sources[winner.id]
        if (values := _find_untried(list_pruned_values(job, winner, source), trials)) is not None:
            return values
        if _is_running(select_phase(job, trials, "prune")):
            return None

        compared = compare_trials(job, self._folder, trials, with_seeds=False)
        return _find_untried(list_recoveries(job, compared, winner, source), trials)

    def _propose_dense(self, tuned: Sequence[Trial]) -> Mapping[str, Any] | None:
        tuning = self._job.tuning_sweep
        if len(tuned) >= tuning.num_trials:
            return None
        if not tuning.space:  # the job's own values
            return {}
        return self._propose_tuning(tuned)

    def _register(self, winner: Trial) -> str:
        """Registers the dense winner, and returns the `model.source` that names the new version. Idempotent."""
        run = find_weights(self._folder, winner)
        if run is None or run.details is None:
            raise ArtifactError(f"trial {winner.id}", "is to be pruned, but its weights are gone", hint=RESTART_HINT)

        verification = self._verify(self._job, run.id)
        store = open_store(get_train_job(self._job).storage)
        name = f"{self._job.name[:58]}-dense"
        candidate = make_candidate(store, run)
        artifact = register_model(Artifacts(store), name, candidate, verification, metrics=select_model_metrics(winner))
        self._log(f"trial {winner.id}: the best dense model, registered as {artifact.ref} and pruned next")
        return ARTIFACT_PREFIX + artifact.ref


def _is_running(trials: Sequence[Trial]) -> bool:
    return any(trial.state == "unfinished" for trial in trials)


def _find_untried(candidates: Sequence[Mapping[str, Any]], trials: Sequence[Trial]) -> Mapping[str, Any] | None:
    tried = [trial.values for trial in trials]
    return next((values for values in candidates if values not in tried), None)
