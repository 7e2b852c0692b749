"""The jobs of a sweep: what a trial trains, what repeats the best one, and whether a folder holds the same sweep."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job import EvaluateJob, SweepJob, Target, TrainJob
from lmray.job.space import check_space, with_values
from lmray.job.stored import begun_job, check_same
from lmray.resources.spec import ONE
from lmray.sweep.record import Trial

PLACEMENT = (
    *("name", "storage", "max_concurrent_trials"),
    *("job.name", "job.storage", "job.resources", "job.output", "job.report_to"),
)
"""Fields of a sweep that do not change what its trials compute."""
WIDENING = ("space", "search", "scheduler", "constraints", "pick", "time_budget_s")
"""Fields that may be others when the same sweep goes on: what is known of its trials stays true."""


def check_sweep(sweep: SweepJob, folder: Path) -> None:
    """Raises ConfigError where the job refuses a combination of the space, or cannot be judged, and where `folder`
    holds another sweep under the same name."""
    if sweep.job.data.eval is None:
        raise ConfigError("job.data.eval", "is missing, so no trial can be judged", hint="add `eval: {split: 0.1}`")
    check_space(sweep.job, sweep.space)
    check_same(f"sweep `{sweep.name}`", read_sweep(folder), sweep, but=(*PLACEMENT, *WIDENING))


def read_sweep(folder: Path) -> SweepJob | None:
    """The sweep that began in `folder`, if one did. Raises ConfigError where its file is spoilt."""
    return begun_job(SweepJob, folder / "job.yaml")


def job_of(sweep: SweepJob) -> TrainJob:
    """The job that is varied, in the sweep's store where it names none: there lie the models it may start from."""
    return sweep.job.model_copy(update={"storage": sweep.job.storage or sweep.storage})


def trial_job(sweep: SweepJob, values: Mapping[str, Any], trial_id: str) -> TrainJob:
    """The job of one trial: it measures what the sweep asks for, and is kept nowhere."""
    asked = {*sweep.objectives, *sweep.constraints}
    tasks = [dump(task) for task in sweep.job.evaluate.tasks if not task.alone and _gives(task, asked)]
    changes = {"name": f"trial-{trial_id}", "output": None, "evaluate.tasks": tasks, "evaluate.base": False}
    job = with_values(job_of(sweep), values).changed(changes)
    return job.model_copy(update={"report_to": tuple(one.with_group(sweep.name) for one in job.report_to)})


def timed_metrics(sweep: SweepJob) -> set[str]:
    """The objectives and constraints that are measured after all trials."""
    tasks = [task for task in sweep.job.evaluate.tasks if task.alone]
    return {name for name in (*sweep.objectives, *sweep.constraints) if any(_gives(task, {name}) for task in tasks)}


def _gives(task: Any, asked: set[str]) -> bool:
    """Whether `task` measures one of the metrics `asked` for, beside the loss, which is always known."""
    names = [f"eval.{name}" for name in task.metrics or (task.name,)]
    return any(fnmatchcase(one, name) for one in asked - {"eval.loss"} for name in names)


def best_job(sweep: SweepJob, trial: Trial) -> TrainJob:
    """The job as it was given with the best trial's values: what `lmray run` repeats."""
    return with_values(job_of(sweep), trial.values).changed({"name": f"{sweep.name[:59]}-best"})


def measuring_job(sweep: SweepJob, trial: Trial) -> EvaluateJob | None:
    """Measures of a finished trial what depends on what else its machine does; None where that is not asked for."""
    asked = {*sweep.objectives, *sweep.constraints}
    tasks = tuple(task for task in sweep.job.evaluate.tasks if task.alone and _gives(task, asked))
    if not tasks or trial.details is None:
        return None
    kept, job = trial.details["kind"], job_of(sweep)
    model = job.model
    if kept == "model":
        own = {"source": trial.details["model"], "chat_template": None, "add_tokens": (), "rope_scaling": None}
        model = model.model_copy(update=own)  # it says the rest itself
    target = Target(label="trial", adapter=trial.details["adapter"] if kept == "adapter" else None)
    return EvaluateJob(
        name=f"trial-{trial.id}",
        storage=job.storage,
        model=model,
        targets=(target,),
        evaluate=job.evaluate.model_copy(update={"tasks": tasks}),
        resources=job.resources.model_copy(update={"workers": ONE}),
    )
