"""Checks that a sweep can run or resume, and derives the jobs that follow its trials."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from lmray.config import dump
from lmray.data.mappings.decision import UNKNOWN_LABEL
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.job import EvaluateJob, SweepJob, Target, TrainJob
from lmray.job.changes import check_same, differs_only_in_sources, list_changes
from lmray.job.space import check_space, value_of
from lmray.job.stored import load_stored_job
from lmray.job.sweep import QUANTIZE_KEY, SPEED_METRIC, check_one_store
from lmray.scheduling.resources.spec import ONE_WORKER
from lmray.store.artifacts.artifact import UNQUANTIZED
from lmray.store.run_folder import RunFolder
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.store import open_store
from lmray.sweep.record import Trial, read_trials
from lmray.sweep.trial_jobs import (
    apply_values,
    get_train_job,
    keep_trial_values,
    make_trial_job,
    produces_any,
    resolve_trial_job,
)
from lmray.sweep.trials import TrialStore

PLACEMENT_FIELDS = (
    *("name", "storage", "max_concurrent_trials"),
    *("job.name", "job.storage", "job.resources", "job.output", "job.report_to"),
)
"""Fields of a sweep that do not change what its trials compute."""
MUTABLE_FIELDS = ("space", "search", "scheduler", "constraints", "pick", "confirm_seeds", "time_budget_s")
"""Fields that may change when a sweep resumes, because its stored trials remain valid."""


def check_sweep(sweep: SweepJob, folder: Path) -> None:
    """Checks that `sweep` can start or resume in `folder`.

    Raises:
        ConfigError: If the job has no held-out data or rejects a point of the search space, if the trials would not be
            comparable, if `folder` holds a different sweep of the same name, if the model or data has changed, or if
            only the job names a store, and that store is not the default.
    """
    from lmray.sweep.comparability import check_comparable
    from lmray.sweep.inputs import InputGuard, check_same_references
    from lmray.train.sweep_planning.feasibility import check_feasible

    if sweep.job.data.eval is None:
        raise ConfigError("job.data.eval", "is missing, so trials cannot be compared", hint="add `eval: {split: 0.1}`")
    check_space(sweep.job, sweep.space)
    _check_batch_size(sweep)
    stored = read_sweep(folder)
    ignore = [*PLACEMENT_FIELDS, *MUTABLE_FIELDS]
    if stored is not None and stored.job.quantization_settings != sweep.job.quantization_settings:
        ignore.remove("job.output")
    if stored is not None and stored.is_learning_curve != sweep.is_learning_curve:
        ignore.remove("space")  # a curve's trials have other tasks and subsets than a search's trials
    elif sweep.is_learning_curve:
        ignore.append("objectives")
    if stored is not None:
        _check_sources(stored, sweep, folder, ignore)
    check_same(f"sweep `{sweep.name}`", stored, sweep, ignore=ignore)

    trials = ()
    if stored is not None:
        TrialStore(sweep).pull()
        trials = read_trials(folder)

    # A finished sweep is only looked up. Today's checks might refuse it, and its model or data may be gone.
    if stored is not None and RunFolder(folder).is_finished and _asks_the_same(stored, sweep):
        try:
            _check_inputs(sweep, folder, trials)
        except (ArtifactError, DataError) as error:
            if UNKNOWN_LABEL in str(error):  # the files exist, but have changed since the trials read them
                raise
        return

    check_one_store(sweep)
    _check_inputs(sweep, folder, trials)
    if not sweep.is_learning_curve:  # its trials differ only in their training rows
        job = get_train_job(sweep)
        scored = [trial for trial in _omit_pruned(sweep, trials) if trial.state in ("finished", "stopped")]
        check_comparable(sweep, job, [trial.values for trial in scored])
        check_feasible(job, sweep.space)

    check_same_references(sweep, folder, _omit_pruned(sweep, trials))
    guard = InputGuard(sweep, folder)
    for trial in trials:
        guard.check(trial)


def _check_sources(stored: SweepJob, sweep: SweepJob, folder: Path, ignore: Sequence[str]) -> None:
    from lmray.sweep.inputs import explain_other_sources

    changed = list_changes(dump(stored), sweep, ignore=ignore)
    if differs_only_in_sources(stored, sweep, ignore=ignore):  # any edit changes the path of an uploaded file
        TrialStore(sweep).pull()
        _check_inputs(sweep, folder, read_trials(folder))
    elif "job.data.train" in changed or "job.data.eval.sources" in changed:
        TrialStore(sweep).pull()
        raise explain_other_sources(stored, sweep, folder, [key for key in changed if not key.startswith("job.data.")])


def _check_batch_size(sweep: SweepJob) -> None:
    """Raises ConfigError if trials would differ only in how they split one global batch, and be ranked by a score."""
    key = "train.per_device_train_batch_size"
    ranks_by_score = all(name.startswith(("eval.", "model.")) for name in (*sweep.objectives, *sweep.constraints))
    if key in sweep.space and sweep.job.train.global_batch_size and ranks_by_score:
        found = "changes no result, since the job has a `train.global_batch_size`"
        hint = "vary `train.global_batch_size` instead, or set `job.train.global_batch_size=null`"
        raise ConfigError(f"space.{key}", found, hint=hint)


def _asks_the_same(stored: SweepJob, sweep: SweepJob) -> bool:
    """Whether `sweep` neither adds trials to `stored`, nor picks among them again."""
    names = {*MUTABLE_FIELDS, "objectives"} - {"scheduler"}
    return all(getattr(stored, name) == getattr(sweep, name) for name in names)


def _check_inputs(sweep: SweepJob, folder: Path, trials: Sequence[Trial]) -> None:
    from lmray.sweep.inputs import check_same_inputs, select_planned

    for trial in select_planned(sweep, folder, _omit_pruned(sweep, trials)):
        check_same_inputs(sweep, make_trial_job(sweep, trial.values, trial.id), folder / "trials" / trial.id)


def _omit_pruned(sweep: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """Leaves out the trials that were pruned after tuning. They have the dense winner's data, and a check of their
    model would merge that model on this machine."""
    return [trial for trial in trials if not is_pruned_after_tuning(sweep, trial)]


def is_pruned_after_tuning(sweep: SweepJob, trial: Trial) -> bool:
    return sweep.get_phase(trial.values) in ("prune", "recover")


def read_sweep(folder: Path) -> SweepJob | None:
    """The sweep stored in `folder`, if any. Raises ConfigError if its file is corrupt."""
    return load_stored_job(SweepJob, folder / RunFolder.JOB)


def get_timed_metrics(sweep: SweepJob) -> set[str]:
    """The objectives and constraints that are evaluated after all trials, because they depend on machine load."""
    tasks = [task for task in sweep.job.evaluate.tasks if task.needs_idle_machine]
    wanted = (*sweep.objectives, *sweep.constraints)
    return {name for name in wanted if any(produces_any(task, {name}) for task in tasks)}


def make_best_job(sweep: SweepJob, trial: Trial) -> TrainJob:
    """The original job with the best trial's values, which `lmray run` can repeat."""
    job = keep_trial_values(sweep, resolve_trial_job(sweep, trial.values), trial.id)
    return job.changed({"name": f"{sweep.name[:59]}-best"})


def make_timing_job(sweep: SweepJob, trial: Trial) -> EvaluateJob | None:
    """The job that evaluates a finished trial's load-dependent metrics; None if the sweep needs none."""
    wanted = {*sweep.objectives, *sweep.constraints, *([SPEED_METRIC] if QUANTIZE_KEY in sweep.space else [])}
    tasks = tuple(task for task in sweep.job.evaluate.tasks if task.needs_idle_machine and produces_any(task, wanted))
    if not tasks or trial.details is None or value_of(sweep.job, QUANTIZE_KEY, trial.values) not in (None, "merged"):
        return None
    if sweep.get_phase(trial.values) in ("tune", "sample"):  # such a trial cannot win
        return None
    made = trial.made
    job = get_train_job(sweep)
    model = apply_values(sweep, trial.values).model  # an adapter is timed on the base model of its own trial
    if not made.is_adapter:
        overrides = {"source": made.model, "revision": None, "rope_scaling": None}
        overrides |= {"chat_template": None, "add_tokens": ()}
        model = model.model_copy(update=overrides)  # the saved model includes these settings
    if trial.scored_on == UNQUANTIZED:
        model = model.model_copy(update={"quantization": None})
    target = Target(label="trial", adapter=made.adapter if made.is_adapter else None)
    return EvaluateJob(
        name=f"trial-{trial.id}",
        storage=job.storage,
        model=model,
        targets=(target,),
        evaluate=job.evaluate.model_copy(update={"tasks": tasks, "engine": None}),
        resources=job.resources.model_copy(update={"workers": ONE_WORKER}),
    )


def is_timing_job(job: EvaluateJob) -> bool:
    return job.targets[-1].label == "trial"


def localize_timing_job(job: EvaluateJob) -> EvaluateJob:
    """Fetches the weights that a job from `make_timing_job` measures, and returns the job with their path on this node.
    The original path is in the driver's mirror of the bucket, which holds no weights."""
    (target,) = job.targets
    result = Path(target.adapter or job.model.source)
    place = "/".join(result.parent.parts[-4:])  # runs/SWEEP/trials/ID
    storage = make_run_storage(open_store(job.storage), place)
    if storage.is_shared:
        return job

    folder = str(storage.localize(storage.folder / result.name))
    if target.adapter is not None:
        return job.model_copy(update={"targets": (target.model_copy(update={"adapter": folder}),)})
    return job.model_copy(update={"model": job.model.model_copy(update={"source": folder})})
