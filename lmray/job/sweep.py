"""A job that varies another one."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from lmray.components import TASKS
from lmray.config import Later, dump
from lmray.config.search import MANY, Pick, Scheduler, Search, Space
from lmray.errors import ConfigError, did_you_mean
from lmray.job.base import Job
from lmray.job.gate import Gate
from lmray.job.graph import measured
from lmray.job.space import combinations_of, with_values
from lmray.job.train import TrainJob
from lmray.metrics.names import METRICS, is_metric

HALVED = "eval.loss"
"""What trials are compared by half way: the one metric of theirs that is known then."""


class SweepJob(Job):
    kind: Literal["sweep"] = "sweep"
    job: TrainJob
    """The job that is varied; its `output.artifact` names what the best trial is kept as."""
    space: Annotated[dict[str, Space], Field(min_length=1)]
    """Dotted keys of the job, each with where its values come from. `adapter.alpha_over_r` is `lora_alpha` in multiples
    of `r`."""
    objectives: Annotated[dict[str, Literal["min", "max"]], Field(min_length=1)]
    """The metrics that decide, and their directions. Of several none is given up for another: what is left is a front,
    of which `pick` keeps one."""
    constraints: Annotated[dict[str, str], Later()] = Field(default_factory=dict)
    """By metric, what a trial must keep to: `model.bytes: "<= 60e6"`."""
    pick: Annotated[Pick, Later()] = Pick()
    search: Search = Search()
    scheduler: Scheduler = Scheduler()
    max_concurrent_trials: Annotated[int, Field(ge=1)] = 2
    time_budget_s: Annotated[Annotated[float, Field(gt=0.0)] | None, Later()] = None
    """Wall-clock seconds for each start of the sweep. Then running trials are saved, and the best finished one is
    kept. Empty: no limit."""

    @property
    def bounds(self) -> tuple[Gate, ...]:
        """The constraints, parsed."""
        return tuple(Gate.parse(f"{name} {text}") for name, text in self.constraints.items())

    @property
    def stops_early(self) -> bool:
        """Whether trials may be stopped early: only where the one objective is known half way."""
        return self.scheduler.name != "none" and [*self.objectives] == [HALVED]

    halves = stops_early  # its name in earlier releases

    @property
    def num_trials(self) -> int:
        """How many there will be: no combination is tried twice."""
        grid = {key: one for key, one in self.space.items() if one.grid}
        fewest = len(combinations_of(self.job, grid) or ()) if grid else 0
        there = combinations_of(self.job, self.space)
        wanted = fewest if len(grid) == len(self.space) else max(fewest, self.search.num_trials)
        return wanted if there is None else min(wanted, len(there))

    @model_validator(mode="after")
    def _whole(self):
        for problem in (*self._wrong_metrics(), *self._wrong_space()):
            raise ValueError(problem)
        return self

    def _wrong_metrics(self) -> Iterator[str]:
        there = [one for one in dict.fromkeys(measured(dump(self.job))) if not one.startswith("base.")]
        for name in (*self.objectives, *self.constraints):
            if not is_metric(name) or not any(fnmatchcase(name, pattern) for pattern in there):
                yield f"no trial gives `{name}`, only {', '.join(there)}; hint: {_way_to(name, there)}"
        for name, text in self.constraints.items():
            try:
                wrong = Gate.parse(f"{name} {text}").production
            except ValueError:
                wrong = text
            if wrong:
                yield f'`constraints`: `{name}: {text}` is no comparison; hint: write it like `{name}: "<= 60e6"`'
        if self.search.plateau is not None and len(self.objectives) > 1:
            yield "`search.plateau` needs a single objective; hint: remove it, or end the sweep by `time_budget_s`"
        for name in self.pick.weights.keys() - self.objectives.keys():
            yield f"`pick` weighs `{name}`, which is no objective; hint: one of {', '.join(self.objectives)}"

    def _wrong_space(self) -> Iterator[str]:
        if (size := math.prod(len(one.values or ()) for one in self.space.values() if one.grid)) > MANY:
            yield f"`space` has a grid of {size:,} combinations; allowed: {MANY:,}; hint: remove `grid` from a key"
        keys = [*self.space]
        for place, (key, space) in enumerate(self.space.items()):
            if later := [one for one in space.when if one in keys[place:]]:
                yield f"`space`: whether `{key}` is varied hangs on `{later[0]}`; hint: put that before it"
            conditions = {one: wanted[0] if isinstance(wanted, list) else wanted for one, wanted in space.when.items()}
            for value in space.corners:
                if (problem := self._refused(conditions | {key: value})) is not None:
                    yield f"`space` sets `{key}` to {value!r}: {problem}"

    def _refused(self, values: dict[str, Any]) -> str | None:
        try:
            with_values(self.job, values)
        except ConfigError as error:
            problem = error.problems[0]
            allowed = f", allowed is {problem.allowed}" if problem.allowed else ""
            return problem.found + allowed + (f"; hint: {problem.hint}" if problem.hint else "")
        return None


def _way_to(metric: str, there: Iterable[str]) -> str:
    """How trials would give it."""
    for name in TASKS.names():
        if any(fnmatchcase(metric, f"eval.{one}") for one in TASKS.load(name).metrics or (name,)):
            return f"add `{name}` to `job.evaluate.tasks`"
    return did_you_mean(metric, [*there, *METRICS]) or "`job.evaluate.tasks` say what is measured"
