"""The sweep job: a hyperparameter search over a training job."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import (
    Field,
    ValidationError,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    field_validator,
    model_validator,
)

from lmray.component_types import TASKS
from lmray.components.methods.base import list_validation_metrics
from lmray.config import CHOSEN, Document, decode, dump, dump_written
from lmray.config.search import MAX_ENUMERATED, Pick, SchedulerConfig, SearchConfig, Space
from lmray.errors import ConfigError, did_you_mean
from lmray.job.base import Job
from lmray.job.gate import Gate
from lmray.job.graph import list_metrics
from lmray.job.space import MODEL_KEY, list_combinations, with_values
from lmray.job.train import TrainJob
from lmray.models.spec import ModelSpec
from lmray.scheduling.queue import ResourceRequest
from lmray.store.metrics.names import METRICS, get_metric, is_metric
from lmray.store.storage.store import open_store

EARLY_STOPPING_METRIC = "eval.loss"
"""The validation metric of supervised methods."""
SIZE_METRICS = ("model.parameters", "model.trainable_parameters", "model.bytes")
"""Objectives that follow from a trial's values."""
FRACTION_KEY = "data.train_fraction"
RATE_KEY = "train.learning_rate"
RANK_KEY = "adapter.r"
ALPHA_KEY = "adapter.lora_alpha"
SIZE_KEY = "method.remaining"
SEED_KEY = "train.seed"
QUANTIZE_KEY = "output.quantize"
SOURCE_KEY = "model.source"
STEPS_KEY = "train.max_steps"
BEST_METRIC_KEY = "train.metric_for_best_model"
SPEED_METRIC = "eval.decode_tokens_per_s"
RETENTION_METRIC = "eval.retention_loss"
MODEL_NEEDS = ("chat_template", "add_tokens", "chat_template_kwargs", "vision")
"""The fields of `model` that the plan chooses for each base model."""
CURVE_FRACTIONS = (0.125, 0.25, 0.5, 1.0)
"""The sizes of a learning curve, as fractions of the job's own training set."""
NUM_EXPECTED_RECOVERIES = 2
"""The size that `pick` selects, and the next smaller."""
NUM_FULL_TRIALS = 2
"""The trials on all rows after a search on a sample: the baseline and the sample's winner."""
PRUNING_KEYS = (
    *("method.remaining", "method.criterion", "method.shape", "method.layers", "method.multiple_of"),
    *("method.tensor_parallel", "method.keep_heads", "method.calibration_rows", "method.reconstruct"),
)
"""The keys that change a model which is pruned without any step."""
Phase = Literal["tune", "prune", "recover", "sample", "full"]


class RungMetric(NamedTuple):
    """A metric that is known before a trial ends, with its direction."""

    name: str
    mode: Literal["min", "max"]


class SweepJob(Job):
    kind: Literal["sweep"] = "sweep"
    job: TrainJob
    """The training job to vary; the best trial is registered under its `output.artifact`."""
    space: dict[str, Space] = Field(default_factory=dict)
    """The search space, by dotted key of the job. `adapter.alpha_over_r` is `lora_alpha` in multiples of `r`. Default:
    the learning rate, the rank and alpha, around the job's own values."""
    objectives: dict[str, Literal["min", "max"]] = Field(default_factory=dict, validate_default=True)
    """The metrics to optimize, with their directions. Several give a Pareto front, from which `pick` selects one
    trial. Default: the job's `train.metric_for_best_model`, else the score of its task or the method's main validation
    metric; and the model's size if `space` varies it."""
    extra_metrics: Annotated[tuple[str, ...], CHOSEN] = ()
    """Scores that are measured for each finished trial and shown beside the objectives, but select nothing. Trials
    skip the tasks whose metrics the sweep does not name."""
    constraints: dict[str, str] = Field(default_factory=dict)
    """By metric, a bound that the selected trial must meet: `model.bytes: "<= 60e6"`."""
    pick: Pick = Pick()
    """How one trial is selected from the Pareto front. Default: `tied`, or the knee if `space` varies the pruning
    ratio of one model."""
    confirm_seeds: Annotated[int, Field(ge=0, le=20)] = 0
    """Further seeds with which the winner, the runner-up and the baseline are trained before one of them is picked."""
    prune_after_tuning: Annotated[bool, CHOSEN] = False
    """With `method: prune`: `search` tunes the dense model, whose winner is pruned to every value of the space's
    `method` keys without any step. Only the sizes that may win are then recovered. False: each trial prunes, then
    tunes."""
    search: SearchConfig = SearchConfig()
    """The search algorithm, and the number of trials."""
    scheduler: SchedulerConfig = SchedulerConfig()
    """Early stopping of trials whose validation metric falls behind."""
    max_concurrent_trials: Annotated[int, Field(ge=1)] | Literal["auto"] = "auto"
    """Maximum number of trials that run at the same time. `auto`: one, and as many more as idle resources hold and the
    search can use; these give way to other jobs and to endpoints."""
    time_budget_s: Annotated[float, Field(gt=0.0)] | None = None
    """Wall-clock seconds for each start of the sweep. Then running trials are checkpointed, and the best finished one
    is registered. Empty: no limit."""
    search_fraction: Annotated[float, Field(gt=0.0, lt=1.0)] | None = None
    """Searches the learning rate on this fraction of the training rows, in complete short runs. The best rate is scaled
    to all rows, and trained once beside the baseline. Empty: every trial trains on all rows."""

    @field_validator("space")
    @classmethod
    def _expand_models(cls, space: dict[str, Space]):
        """A model's name among the choices of `model` stands for its section."""
        models = space.get(MODEL_KEY)
        if models is None or models.choice is None:
            return space
        sections = tuple(ModelSpec.expand_short_form(one) or one for one in models.choice)
        return space | {MODEL_KEY: models.model_copy(update={"choice": sections})}

    @property
    def bounds(self) -> tuple[Gate, ...]:
        """The constraints, parsed."""
        return tuple(Gate.parse(f"{name} {text}") for name, text in self.constraints.items())

    @property
    def rung_metric(self) -> RungMetric | None:
        """The metric by which schedulers stop trials early: the only objective beside sizes, if the job reports it
        at each validation. Otherwise None."""
        others = [name for name in self.objectives if name not in self.size_metrics]
        if len(others) != 1 or not is_known_at_rungs(self.job, others[0]):
            return None
        if BEST_METRIC_KEY in self.space and others[0] not in list_validation_metrics(self.job.method):
            return None  # some trials would not run its task
        return RungMetric(others[0], self.objectives[others[0]])

    @property
    def stops_early(self) -> bool:
        """Whether trials may be stopped early: only if all objectives are known before they end."""
        if self.search_fraction is not None:  # a short schedule is judged at its end, and both full runs are needed
            return False
        return self.scheduler.name != "none" and self.rung_metric is not None

    @property
    def size_metrics(self) -> tuple[str, ...]:
        return tuple(name for name in SIZE_METRICS if self.objectives.get(name) == "min")

    @property
    def quality_metric(self) -> str:
        """The objective that is measured on validation examples; without one, the first."""
        return next((name for name in self.objectives if name.startswith("eval.")), next(iter(self.objectives)))

    @property
    def is_learning_curve(self) -> bool:
        """Whether it is the sweep that `lmray curve` makes: a grid of sizes and seeds, which ends with a forecast
        instead of a best trial."""
        if self.space.keys() != {FRACTION_KEY, SEED_KEY} or not all(one.grid for one in self.space.values()):
            return False
        sizes = tuple(self.job.data.train_fraction * fraction for fraction in CURVE_FRACTIONS)
        selects = self.job.output or self.constraints or self.stops_early or len(self.objectives) > 1
        has_loss_task = self.job.method.is_generative and self.job.method.data_kind != "prompts"
        has_its_tasks = bool(self.job.evaluate.tasks) or not has_loss_task  # a curve adds that task where it can
        return self.space[FRACTION_KEY].choice == sizes and has_its_tasks and not selects

    @property
    def base_model_key(self) -> str | None:
        """The key of `space` that varies the base model, if there is one."""
        if SOURCE_KEY in self.space:
            return SOURCE_KEY
        sections = self.space[MODEL_KEY].choice if MODEL_KEY in self.space else None
        return MODEL_KEY if any(isinstance(one, Mapping) and "source" in one for one in sections or ()) else None

    def with_model_sections(self) -> SweepJob:
        """A copy that varies `model` in place of `model.source`, so that each base model can have its own settings.
        The sweep stays as it is if its space has another use for either key."""
        conditions = [key for space in self.space.values() for key in space.when]
        if SOURCE_KEY not in self.space or MODEL_KEY in self.space or SOURCE_KEY in conditions:
            return self

        tree = dump_written(self)
        entry = tree["space"].pop(SOURCE_KEY)
        models = entry | {"choice": [{"source": source} for source in entry["choice"]]}
        tree["space"] = {MODEL_KEY: models, **tree["space"]}  # first, so that a key within `model` has the last word
        return decode(SweepJob, Document(self.name, tree)).with_choices(self.choices)

    @property
    def compares_base_models(self) -> bool:
        """Whether the sweep varies the base model, and does not compress it."""
        return self.base_model_key is not None and self.space.keys().isdisjoint((QUANTIZE_KEY, *PRUNING_KEYS))

    @property
    def num_trials(self) -> int:
        """The number of trials; no combination is tried twice. That of recoveries is an estimate."""
        if self.prune_after_tuning:
            return self.tuning_sweep.num_trials + self.num_sizes + min(self.num_sizes, NUM_EXPECTED_RECOVERIES)
        if self.search_fraction is not None:
            return self.tuning_sweep.num_trials + NUM_FULL_TRIALS
        if not self.space:  # a `tuning_sweep` with nothing to vary trains the job's own values
            return 1
        grid = {key: one for key, one in self.space.items() if one.grid}
        fewest = len(list_combinations(self.job, grid) or ()) if grid else 0
        combinations = list_combinations(self.job, self.space)
        wanted = fewest if len(grid) == len(self.space) else max(fewest, self.search.num_trials)
        return wanted if combinations is None else min(wanted, len(combinations))

    @property
    def concurrency_limit(self) -> int:
        """The most trials that ever run at once: `max_concurrent_trials`, or for `auto` what the search can use."""
        if self.max_concurrent_trials != "auto":
            return self.max_concurrent_trials
        tuning = self.tuning_sweep
        is_grid = all(one.grid for one in tuning.space.values())  # its trials do not depend on each other
        if is_grid and self.search.plateau is None:
            return self.num_trials
        return min(self.search.useful_concurrency, self.num_trials)

    @property
    def pruning_space(self) -> dict[str, Space]:
        """The keys that are varied after tuning."""
        return {key: one for key, one in self.space.items() if self.prune_after_tuning and key.startswith("method.")}

    @property
    def num_sizes(self) -> int:
        """The models that are pruned from the dense winner."""
        return len(list_combinations(self.job, self.pruning_space) or ())

    @property
    def tuning_sweep(self) -> SweepJob:
        """The search that `search` runs: with `prune_after_tuning`, for the best dense model; with
        `search_fraction`, for the best rate on the sample; otherwise all of it."""
        if not self.has_phases:
            return self
        search = self.model_copy(
            update={
                "prune_after_tuning": False,
                "space": {key: one for key, one in self.space.items() if key not in self.pruning_space},
                "objectives": {self.quality_metric: self.objectives[self.quality_metric]},
                "constraints": {},
                "pick": Pick(),
            }
        )
        if self.search_fraction is None:
            return search
        sample = make_sample_job(self.job, self.search_fraction)
        return search.model_copy(update={"job": sample, "search_fraction": None})

    @property
    def has_phases(self) -> bool:
        """Whether other trials follow those that `search` proposes."""
        return self.prune_after_tuning or self.search_fraction is not None

    def get_phase(self, values: Mapping[str, Any]) -> Phase | None:
        """What the trial with `values` does; None in a sweep without phases."""
        if self.search_fraction is not None:
            return "sample" if FRACTION_KEY in values else "full"
        if not self.prune_after_tuning:
            return None
        if SOURCE_KEY not in values:
            return "tune"
        return "prune" if values.get(STEPS_KEY) == 0 else "recover"

    def request_resources(self) -> ResourceRequest:
        """The sweep needs the workers of one trial to start, and takes at most those of `max_concurrent_trials`.
        With `auto` it requests one trial, and borrows the others."""
        request = self.job.request_resources()
        num_trials = 1 if self.max_concurrent_trials == "auto" else self.max_concurrent_trials
        return self._add_queue_terms(replace(request, max_workers=request.max_workers * num_trials))

    def _can_resume(self) -> bool:
        jobs = [self.job]
        for key, space in self.space.items():
            if key.partition(".")[0] != "sharding":
                continue
            for value in space.choice or ():
                with suppress(ConfigError):  # the value is valid only under its `when`
                    jobs.append(with_values(self.job, {key: value}))
        return all(job.sharding.can_resume for job in jobs)

    @field_validator("max_concurrent_trials", mode="wrap")
    @classmethod
    def _check_concurrency(cls, value: object, handler: ValidatorFunctionWrapHandler):
        """One message for a wrong value, where pydantic has one for each side of the union."""
        try:
            return handler(value)
        except ValidationError:
            raise ValueError(f"{value!r} is no number of trials; allowed: an integer from 1, or `auto`") from None

    @field_validator("objectives")
    @classmethod
    def _fill_in_objective(cls, objectives: dict[str, str], info: ValidationInfo):
        if objectives or "job" not in info.data:  # an invalid job has its own error
            return objectives
        return get_default_objectives(info.data["job"])

    @model_validator(mode="after")
    def _check(self):
        for problem in (*self._check_metrics(), *self._check_space(), *self._check_sample(), *self._check_phases()):
            raise ValueError(problem)
        return self

    def _check_metrics(self) -> Iterator[str]:
        reported = [one for one in dict.fromkeys(list_metrics(dump(self.job))) if not one.startswith("base.")]
        if self.job.data.eval is None:  # `check_sweep` names that cause
            reported += list_validation_metrics(self.job.method)
        for name in (*self.objectives, *self.constraints, *self.extra_metrics):
            # `check_sweep` refuses this metric where no trial reports it. A finished sweep may have it, and must load.
            if name == EARLY_STOPPING_METRIC:
                continue
            if self.job.awaits_tasks and name.startswith("eval.") and is_metric(name):  # the plan checks it
                continue
            if not is_metric(name) or not any(fnmatchcase(name, pattern) for pattern in reported):
                yield f"no trial reports `{name}`, only {', '.join(reported)}; hint: {_suggest_task(name, reported)}"
        for name in self.extra_metrics:
            if any(task.needs_idle_machine and task.reports(name) for task in self.job.evaluate.tasks):
                yield f"`extra_metrics`: `{name}` needs an idle machine; hint: name it in `objectives` or `constraints`"
        for name, text in self.constraints.items():
            try:
                wrong = (gate := Gate.parse(f"{name} {text}")).production or gate.base
            except ValueError:
                wrong = text
            if wrong:
                yield f'`constraints`: `{name}: {text}` is not a comparison; hint: write it like `{name}: "<= 60e6"`'
        if SPEED_METRIC in (*self.objectives, *self.constraints) and (QUANTIZE_KEY in self.space or self.job.quantize):
            found = f"`{SPEED_METRIC}` would time an emulation of the quantized kernels"
            yield f"{found}; hint: remove it; with the task `decode_speed`, the report plots it for unquantized trials"
        if self.search.plateau is not None and len(self.tuning_sweep.objectives) > 1:
            yield "`search.plateau` needs a single objective; hint: remove it, or end the sweep by `time_budget_s`"
        if self.confirm_seeds and SEED_KEY in self.space:
            yield f"`confirm_seeds` sets `{SEED_KEY}`, which `space` varies; hint: remove one of them"
        for name in self.pick.weights.keys() - self.objectives.keys():
            yield f"`pick` weighs `{name}`, which is not an objective; hint: one of {', '.join(self.objectives)}"

    def _check_space(self) -> Iterator[str]:
        if (size := math.prod(len(one.values or ()) for one in self.space.values() if one.grid)) > MAX_ENUMERATED:
            yield f"`space` has a grid of {size:,} combinations; allowed: {MAX_ENUMERATED:,}; hint: remove a `grid`"
        keys = [*self.space]
        for place, (key, space) in enumerate(self.space.items()):
            if later := [one for one in space.when if one in keys[place:]]:
                yield f"`space`: `{key}` is conditional on `{later[0]}`; hint: list that key first"
            conditions = {one: wanted[0] if isinstance(wanted, list) else wanted for one, wanted in space.when.items()}
            for value in space.corners:
                if (problem := self._find_problem(conditions | {key: value})) is not None:
                    yield f"`space` sets `{key}` to {value!r}: {problem}"

    def _check_sample(self) -> Iterator[str]:
        if self.search_fraction is None:
            return
        where = "`search_fraction`"
        all_rows = "`search_fraction=null` searches on all rows"
        if others := [key for key in self.space if key != RATE_KEY]:
            found = f"{where} cannot search `{others[0]}`, whose best value on a sample may not suit all rows"
            yield f"{found}; allowed: {RATE_KEY}; hint: remove it from `space`; {all_rows}"
        elif not self.space:
            yield f"{where} has no rates to search; hint: `lmray new sweep JOB --sample` writes them into `space`"
        elif self.space[RATE_KEY].when:
            yield f"{where} always varies `{RATE_KEY}`; hint: remove its `when`"
        if self.job.method.prunes:
            found = f"{where} does not work with `{self.job.method.name}`, since a sample gives other pruned models"
            yield f"{found}; hint: {all_rows}"
        if not self.quality_metric.startswith("eval.") or self.quality_metric == SPEED_METRIC:
            yield f"{where} needs a score to search by; hint: begin `objectives` with `eval.loss: min`"

    def _check_phases(self) -> Iterator[str]:
        if not self.prune_after_tuning:
            return
        where = "`prune_after_tuning`"
        joint = "`prune_after_tuning: false` lets each trial prune and then tune"
        if (problem := self._find_problem({STEPS_KEY: 0})) is not None or self.job.train.max_steps == 0:
            found = f"`{self.job.method.name}` with these settings" if problem else "`train.max_steps: 0`"
            allowed = "`job.method: prune` with `recovery: sliced`, and steps to tune for"
            yield f"{where} does not work with {found}; allowed: {allowed}; hint: {joint}"
        if not self.quality_metric.startswith("eval.") or self.quality_metric == SPEED_METRIC:
            yield f"{where} needs a score to tune for; hint: begin `objectives` with `eval.loss: min`"
        if not self.pruning_space:
            yield f"{where} has no sizes in `space`; hint: add `method.remaining: {{choice: [1.0, 0.8, 0.6]}}`"
        elif list_combinations(self.job, self.pruning_space) is None:
            found = f"{where} tries every value of {', '.join(self.pruning_space)}, which are too many"
            yield f"{found}; hint: give a `choice`, or a range with a `step`"

        for key, space in self.space.items():
            is_pruning = key in self.pruning_space
            if key.partition(".")[0] in ("model", "output") or key in ("method", "method.name"):
                yield f"{where} prunes one tuned model, so `space` cannot vary `{key}`; hint: {joint}"
            elif is_pruning and key not in PRUNING_KEYS:
                found = f"{where} compares prunings without any step, so `space` cannot vary `{key}`"
                yield f"{found}; allowed: {', '.join(PRUNING_KEYS)}; hint: {joint}"
            if any(other.startswith("method.") != is_pruning for other in space.when):
                yield f"{where}: `{key}` is conditional on a key of another phase; hint: {joint}"

        for key, space in self.pruning_space.items():
            for value in space.corners:
                if (problem := self._find_problem({key: value, STEPS_KEY: 0})) is not None:
                    yield f"{where} sets `{key}` to {value!r} without any step: {problem}"

    def _find_problem(self, values: dict[str, Any]) -> str | None:
        try:
            with_values(self.job, values)
        except ConfigError as error:
            problem = error.problems[0]
            allowed = f", allowed is {problem.allowed}" if problem.allowed else ""
            return problem.found + allowed + (f"; hint: {problem.hint}" if problem.hint else "")
        return None


def make_sample_job(job: TrainJob, fraction: float) -> TrainJob:
    """`job` on a `fraction` of its training rows, with a complete schedule that is as much shorter."""
    steps = dict[str, int]()
    for name in ("max_steps", "warmup_steps"):
        if count := getattr(job.train, name):
            steps[name] = max(1, round(fraction * count))
    data = job.data.model_copy(update={"train_fraction": job.data.train_fraction * fraction})
    return job.model_copy(update={"data": data, "train": job.train.model_copy(update=steps)})


def is_known_at_rungs(job: TrainJob, metric: str) -> bool:
    """Whether `job` reports `metric` at each validation: its method does, or the task of `metric_for_best_model`."""
    if metric in list_validation_metrics(job.method):
        return True
    task = job.validation_task
    return task is not None and metric.startswith("eval.") and task.reports(metric)


def check_one_store(sweep: SweepJob) -> None:
    """Raises ConfigError if only the job names a store. The sweep would run in the default store, where the user does
    not expect it."""
    if sweep.storage or not sweep.job.storage:
        return
    default = open_store(sweep.storage)
    if open_store(sweep.job.storage).root.resolve() == default.root.resolve():  # a bucket has one mirror
        return

    found = f"is {sweep.job.storage}, but the sweep has no `storage`, so it would run in {default.location}"
    override = shlex.quote(f"storage={sweep.job.storage}")
    hint = f"add `{override}` to the command to use the job's store, or remove the job's `storage`"
    raise ConfigError("job.storage", found, allowed="one store for a sweep and its trials", hint=hint)


def get_default_objectives(job: TrainJob) -> dict[str, str]:
    """The metric that selects the job's best checkpoint, with its direction. Raises ValueError if that is unknown."""
    name = job.best_metric
    # An online method does not learn the answers whose loss this is, and its rows may have none.
    prefers_loss = job.quantize and (job.method.rollout_config is None or job.evaluate.engine is not None)
    if prefers_loss and job.train.metric_for_best_model is None:
        name = "eval.loss"
    mode = get_metric(name).better
    if not mode:
        hint = f'call `lmray.plugins.register_metric("{name}", better="min")` in its module'
        raise ValueError(f"`{job.method.name}` selects by `{name}`, whose direction is unknown; hint: {hint}")
    return {name: mode}


def _suggest_task(metric: str, reported: Iterable[str]) -> str:
    """A hint on how to make trials report `metric`."""
    for name in TASKS.names():
        if any(fnmatchcase(metric, f"eval.{one}") for one in TASKS.load(name).metrics or (name,)):
            return f"add `{name}` to `job.evaluate.tasks`"
    return did_you_mean(metric, [*reported, *METRICS]) or "add a task to `job.evaluate.tasks`"
