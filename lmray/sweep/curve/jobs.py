"""Builds the sweep of a learning curve from a training job, and checks its data before anything trains."""

from __future__ import annotations

from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path

from lmray.component_types import TASKS
from lmray.components.methods.base import list_validation_metrics
from lmray.components.tasks.base import Task
from lmray.config import Document, decode, dump, dump_written
from lmray.errors import ConfigError, DataError, did_you_mean
from lmray.job import Job, SweepJob, TrainJob
from lmray.job.choices import choose_rows
from lmray.job.stored import read_stored_job
from lmray.job.sweep import CURVE_FRACTIONS, FRACTION_KEY, SEED_KEY
from lmray.store.metrics.names import get_metric, is_metric
from lmray.store.run_folder import RunFolder
from lmray.store.runs.storage import pull_run_folder
from lmray.store.storage.store import run_folder
from lmray.sweep.record import read_trials
from lmray.sweep.trial_jobs import make_trial_job
from lmray.sweep.trials import TrialStore
from lmray.train.choices import choose_values
from lmray.train.planning.identity import load_stored_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.record import VALIDATION
from lmray.train.validation.example_values import read_example_values

MIN_TRAIN_EXAMPLES = 32
MIN_EVAL_EXAMPLES = 10
"""The minimum number of held-out examples. With fewer, a percentile bootstrap covers far less than it claims."""


def make_curve_sweep(
    job: Job, *, metric: str | None = None, num_seeds: int = 1, max_concurrent_trials: int = 2, restart: bool = False
) -> SweepJob:
    """Builds the sweep `NAME-curve`, which trains `job` on each of the `CURVE_FRACTIONS` of its data.

    Args:
        metric: The metric to plot. The default is the metric of the job's first task, or else the method's metric. If
            stored trials lack per-example values of the method's metric, the loss replaces that default.
        num_seeds: How often each fraction is trained.
        restart: Whether the stored trials will be discarded, so that they do not affect the default metric.

    Raises:
        ConfigError: If `job` is not a training job, has no validation set, or does not report `metric`.
    """
    where = f"job `{job.name}`"
    if not isinstance(job, TrainJob):
        hint = "give the file of a training job, like one from `lmray new train`"
        raise ConfigError(where, f"is of kind `{job.kind}`", allowed="kind: train", hint=hint)
    given = job
    job = _choose_tasks(given, restart=restart)
    if job.data.eval is None:
        hint = "add `data.eval.split=0.2` to the command"
        raise ConfigError(where, "has no validation set to compare the sizes on", hint=hint)
    tasks = _select_tasks(job)
    name = _find_metric(job, tasks, metric)
    space = {
        FRACTION_KEY: {"choice": [job.data.train_fraction * fraction for fraction in CURVE_FRACTIONS], "grid": True},
        SEED_KEY: {"choice": [job.train.seed + offset for offset in range(num_seeds)], "grid": True},
    }
    trained = given.changed({"output": None, "evaluate.tasks": [dump_written(task) for task in tasks]})
    fields = {"name": _name_curve(job), "storage": job.storage, "job": dump_written(trained), "space": space}
    fields |= {"objectives": {name: get_metric(name).better or "max"}, "scheduler": "none"}
    fields |= {"priority": job.priority, "preemptible": job.preemptible}  # they count only at the top
    sweep = decode(SweepJob, Document(where, fields | {"max_concurrent_trials": max_concurrent_trials}))

    is_new_default = metric is None and name != "eval.loss" and name in list_validation_metrics(job.method)
    if is_new_default and tasks and not restart and _lacks_example_values(sweep, name):
        return sweep.model_copy(update={"objectives": {"eval.loss": "min"}})
    return sweep


def _name_curve(job: TrainJob) -> str:
    return f"{job.name[:58]}-curve"


def _choose_tasks(job: TrainJob, *, restart: bool) -> TrainJob:
    """`job` with its validation set and its tasks. A stored curve keeps the tasks that it began with."""
    if not job.awaits_tasks:
        return choose_rows(job)

    stored = None if restart else read_stored_job(pull_run_folder(job.model_copy(update={"name": _name_curve(job)})))
    if stored is not None and stored.values["kind"] == "sweep":
        tasks = stored.values["job"]["evaluate"]["tasks"]
    else:
        tasks = dump(choose_values(job).evaluate)["tasks"]

    # Every curve has the loss, but plots the method's own metric unless the user asks for the loss.
    scores = [task for task in tasks if task["name"] != "loss"]
    return choose_rows(job.changed({"evaluate.tasks": scores}))


def _lacks_example_values(sweep: SweepJob, metric: str) -> bool:
    """Whether a stored trial has no per-example values of the method's own `metric`, or will end without them."""
    TrialStore(sweep).pull()
    folder = run_folder(sweep)
    for trial in read_trials(folder):
        run = folder / "trials" / trial.id
        if trial.state == "finished" and read_example_values(run, metric) is None:
            return True
        if (run / RunFolder.PLAN).is_file() and not (run / VALIDATION).is_file():
            return True
    return False


def _select_tasks(job: TrainJob) -> list[Task]:
    """The job's tasks that score single examples, which a bootstrap needs; and the loss, which costs nothing."""
    tasks = [task for task in job.evaluate.tasks if task.needs != "model"]
    has_loss = job.method.is_generative and job.method.data_kind != "prompts"
    if has_loss and all(task.name != "loss" for task in tasks):
        tasks.append(TASKS.load("loss")())
    return tasks


def _find_metric(job: TrainJob, tasks: list[Task], wanted: str | None) -> str:
    """The full name of the metric `wanted`, which may lack `eval.` or be the name of a task."""
    own = list_validation_metrics(job.method)
    if wanted is None and all(task.needs == "model" for task in job.evaluate.tasks):
        return own[0]
    for name in own:
        if wanted in (name, name.removeprefix("eval.")):
            return name

    short = tasks[0].name if wanted is None else wanted.removeprefix("eval.")
    by_task = {task.name: task.metrics or (task.name,) for task in tasks}
    allowed = [f"eval.{name}" for names in by_task.values() for name in names]
    allowed += [name for name in own if name not in allowed]
    # A task whose settings decide what it reports, like `judge`, names its main metric.
    main = {task.name: getattr(task, "metric", by_task[task.name][0]) for task in tasks}
    for name in (f"eval.{short}", f"eval.{main.get(short)}"):
        if is_metric(name) and any(fnmatchcase(name, pattern) for pattern in allowed):
            return name
    problem = "is not a metric of the job's tasks"
    hint = did_you_mean(f"eval.{short}", allowed)
    for name in TASKS.names():
        task = TASKS.load(name)
        if any(fnmatchcase(short, pattern) for pattern in (name, *task.metrics)):
            hint = f"add `'evaluate.tasks=[{name}]'` to the command"
            if task.needs == "model":
                problem = "has no scores of single examples to bootstrap"
                hint = None
            break
    raise ConfigError(f"--metric {wanted}", problem, allowed=", ".join(allowed), hint=hint)


def check_curve(sweep: SweepJob, folder: Path) -> None:
    """Checks the data of a learning curve before anything trains.

    Raises:
        DataError: If the data is too small for a curve.
        ConfigError: If the trials in `folder` were trained on other data, as when the user has added rows since.
    """
    TrialStore(sweep).pull()
    planned = [trial for trial in read_trials(folder) if (folder / "trials" / trial.id / RunFolder.PLAN).is_file()]
    if planned:
        largest = max(planned, key=lambda trial: trial.values.get(FRACTION_KEY, 0.0))
        job = make_trial_job(sweep, largest.values, largest.id).model_copy(update={"name": sweep.name})
        load_stored_plan(job, prepare_training(job), folder / "trials" / largest.id)
        return
    fractions = sweep.space[FRACTION_KEY].corners
    seed = sweep.space[SEED_KEY].corners[0]
    jobs = [make_trial_job(sweep, {FRACTION_KEY: fraction, SEED_KEY: seed}, "0") for fraction in fractions]
    counts = [prepare_training(job).row_counts for job in jobs]
    _check_sizes(sweep, [count["trained"] for count in counts], counts[-1]["held_out"])


def _check_sizes(sweep: SweepJob, sizes: list[int], num_held_out: int) -> None:
    if sizes[-1] < MIN_TRAIN_EXAMPLES:
        allowed = f"at least {MIN_TRAIN_EXAMPLES}"
        hint = "with so few, collect more before you measure"
        problem = f"has {sizes[-1]} training examples, too few to train on an eighth of them"
        raise DataError("data.train", problem, allowed=allowed, hint=hint)
    if any(larger <= smaller for smaller, larger in pairwise(sizes)):
        problem = f"subsets of whole groups have {', '.join(map(str, sizes))} examples: there are too few groups"
        hint = "group by a column with more values (`data.eval.by`), or try another `data.seed`"
        raise DataError("data.train", problem, allowed="four different sizes", hint=hint)
    allowed = f"at least {MIN_EVAL_EXAMPLES}"
    limit = sweep.job.evaluate.max_examples
    if num_held_out < MIN_EVAL_EXAMPLES:
        problem = f"has {num_held_out} validation examples, too few for an interval"
        raise DataError("data.eval", problem, allowed=allowed, hint="raise `data.eval.split`, or add validation rows")
    generates = any(task.needs in ("answers", "choices", "decisions", "episodes") for task in sweep.job.evaluate.tasks)
    if generates and limit is not None and limit < MIN_EVAL_EXAMPLES:
        hint = "add `evaluate.max_examples=null` to the command"
        raise ConfigError("evaluate.max_examples", f"is {limit}, too few for an interval", allowed=allowed, hint=hint)
