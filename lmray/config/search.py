"""Hyperparameter search settings: search space, searcher, scheduler, and selection of the best trial."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import Field, GetJsonSchemaHandler, field_validator, model_validator
from pydantic_core import CoreSchema

from lmray.config.annotations import CHOSEN
from lmray.config.base import Config, Name
from lmray.config.short_forms import ShortForm, ShortSection
from lmray.errors import did_you_mean

Seed = Annotated[int, Field(ge=0, lt=2**32)]
"""The range that torch, numpy and optuna all accept."""
RANGES = ("uniform", "loguniform", "integer", "loginteger")
MAX_ENUMERATED = 10_000
"""Maximum number of values that are enumerated."""
BUILT_IN = ("optuna", "random", "staged")
SEARCHERS = {
    "ax": ("ray.tune.search.ax.AxSearch", "ax-platform"),
    "bayesopt": ("ray.tune.search.bayesopt.BayesOptSearch", "bayesian-optimization==1.4.3"),
    "hebo": ("ray.tune.search.hebo.HEBOSearch", "HEBO"),
    "hyperopt": ("ray.tune.search.hyperopt.HyperOptSearch", "hyperopt"),
    "zoopt": ("ray.tune.search.zoopt.ZOOptSearch", "zoopt"),
}
"""Ray Tune's short names: import path, and the package to install."""


class Space(ShortSection):
    """The search space of one key: a list, or a range that includes both ends. A list alone sets `choice`."""

    short_form = ShortForm(array="choice", example="`[4, 8, 16]`, or `{loguniform: [1e-5, 1e-3]}`")

    choice: tuple[Any, ...] | None = None
    """Categorical: one of these values."""
    uniform: tuple[float, float] | None = None
    """A float, uniform between the two."""
    loguniform: tuple[float, float] | None = None
    """A float, log-uniform between the two; for learning rates."""
    integer: tuple[int, int] | None = None
    """An integer, uniform between the two."""
    loginteger: tuple[int, int] | None = None
    """An integer, log-uniform between the two."""
    step: Annotated[float | None, Field(gt=0.0)] = None
    """Step size of `uniform` and `integer`, counted from the lower bound."""
    grid: bool = False
    """Grid search: try every combination with the other `grid` keys, even if that exceeds `search.num_trials`."""
    when: dict[str, Any] = Field(default_factory=dict)
    """Conditional: vary the key only if other keys have these values, as in `{adapter.name: lora}`. A list means any of
    its values."""

    @model_validator(mode="after")
    def _check_exclusive(self):
        given = [name for name in ("choice", *RANGES) if getattr(self, name) is not None]
        if len(given) != 1:
            allowed = ", ".join(f"`{name}`" for name in ("choice", *RANGES))
            raise ValueError(f"needs exactly one of {allowed}; hint: `{{choice: [4, 8, 16]}}`")
        bounds = self.bounds
        if bounds and not bounds[0] < bounds[1]:
            raise ValueError(f"bounds {list(bounds)} are not ascending")
        if bounds and given[0].startswith("log") and bounds[0] <= 0:
            raise ValueError(f"`{given[0]}` needs bounds above 0")
        if self.choice == ():
            raise ValueError("`choice` is empty")
        if self.step is not None:
            self._check_step(given[0])
        if self.grid and self.values is None:
            found = f"cannot enumerate `{given[0]}` in at most {MAX_ENUMERATED:,} values"
            raise ValueError(f"`grid`: {found}; hint: give a `choice`, or a range with a `step`")
        return self

    def _check_step(self, kind: str) -> None:
        if kind not in ("uniform", "integer"):
            raise ValueError(f"`step` goes with `uniform` and `integer`, not with `{kind}`")
        if kind == "integer" and self.step != int(self.step or 0):
            raise ValueError(f"`step` of `integer` is {self.step}; hint: use an integer")

    @property
    def bounds(self) -> tuple[float, float] | None:
        """The bounds of a range; None for `choice`."""
        return next((found for name in RANGES if (found := getattr(self, name)) is not None), None)

    @property
    def values(self) -> Sequence[Any] | None:
        """All values; None if they are continuous or too many."""
        if self.choice is not None:
            return self.choice
        if self.integer is not None or self.loginteger is not None:
            low, high = self.integer or self.loginteger or (0, 0)
            found = range(low, high + 1, int(self.step or 1))
            return None if found[MAX_ENUMERATED:] else found
        if self.uniform is None or self.step is None:
            return None
        low, high = self.uniform
        count = math.floor(min(MAX_ENUMERATED, (high - low) / self.step * (1 + 1e-9))) + 1
        return [round(low + index * self.step, 12) for index in range(count)] if count <= MAX_ENUMERATED else None

    def contains(self, value: Any) -> bool:
        if self.choice is not None:
            return value in self.choice
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        return is_number and math.isclose(self.nearest(value), value, rel_tol=1e-9, abs_tol=1e-12)

    def nearest(self, value: Any) -> Any:
        """The value of the range closest to `value`; for `choice`, the entry equal to it."""
        if self.choice is not None:
            return self.choice[self.choice.index(value)]
        low, high = self.bounds or (0, 0)
        value = min(max(value, low), high)
        if self.step is not None:
            last = math.floor((high - low) / self.step * (1 + 1e-9))
            value = low + min(round((value - low) / self.step), last) * self.step
        return round(value) if self.integer or self.loginteger else round(float(value), 12)

    @property
    def corners(self) -> Sequence[Any]:
        """The values most likely to make a job invalid: all of a list, or the bounds of a range."""
        if self.choice is not None:
            return self.choice
        return [self.values[0], self.values[-1]] if self.values else list(self.bounds or ())


class Plateau(Config):
    """Ray Tune's `ExperimentPlateauStopper` over the finished trials: on a plateau no more trials are started."""

    top: Annotated[int, Field(ge=2)] = 4
    """Number of best trials that are compared."""
    std: Annotated[float, Field(gt=0.0)] = 0.001
    """Standard deviation of their objective at or below which the search has plateaued."""
    patience: Annotated[int, Field(ge=0)] = 0
    """Number of consecutive finished trials for which that must hold."""


class _Named(Config):
    """A section that can be written as its name alone: `scheduler: median`."""

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        return {"anyOf": [{"type": "string"}, super().__get_pydantic_json_schema__(schema, handler)]}

    @model_validator(mode="before")
    @classmethod
    def _expand_name(cls, value: object):
        return {"name": value} if isinstance(value, str) else value


class SearchConfig(_Named):
    name: Annotated[str, Field(examples=[*BUILT_IN, *SEARCHERS]), CHOSEN] = "optuna"
    """`staged` (LoRA's rate, rank and alpha in turn), `optuna` (a tree-structured Parzen estimator), `random`, or a
    Searcher of Ray Tune: by its short name, such as `hyperopt`, or by its import path, such as
    `ray.tune.search.hyperopt.HyperOptSearch`."""
    args: dict[str, Any] = Field(default_factory=dict)
    """Keyword arguments of that Searcher, other than `space`, `metric` and `mode`."""
    num_trials: Annotated[int, Field(ge=1)] = 8
    """Number of trials. Raising it under the same name extends a sweep. The plan changes the default to 5 before
    pruning, to 12 if each trial prunes, and to 3 for each base model."""
    seed: Seed = 0
    """Random seed of the search, which decides the values that are tried. Trials train with `train.seed`."""
    plateau: Plateau | None = None
    """Stops the search once its best trials plateau. Empty: all `num_trials` run."""
    start_from: Name | None = None
    """The name of an earlier sweep in the same store, whose best values are tried first."""
    keep_weights: Literal["front", "all"] = "front"
    """The trials that keep their model. `front`: the winner and the Pareto front; adapters always stay. `all`: every
    finished trial, and the others keep their checkpoints."""

    @property
    def useful_concurrency(self) -> int:
        """The most trials that can run at once while the algorithm still learns enough from those that have ended."""
        if self.name == "random" and self.plateau is None:
            return self.num_trials
        # What costs nothing among eight trials, by `lmray bench sweep --parts concurrency`. A longer search keeps the
        # four rounds that eight trials have at the default of two.
        measured = 4 if self.name == "staged" else 3
        return max(measured, self.num_trials // 4)

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str):
        names = (*BUILT_IN, *SEARCHERS)
        parts = name.replace(":", ".", 1).split(".")
        if name not in names and (len(parts) < 2 or not all(map(str.isidentifier, parts))):
            hint = did_you_mean(name.lower(), names) or f"write an import path like `{SEARCHERS['hyperopt'][0]}`"
            raise ValueError(f"unknown searcher `{name}`; allowed: {', '.join(names)}, or an import path; hint: {hint}")
        return name

    @model_validator(mode="after")
    def _check_args(self):
        if self.args and self.name in BUILT_IN:
            hint = "for Tune's own, set `name: ray.tune.search.optuna.OptunaSearch`"
            raise ValueError(f"`{self.name}` takes no `args`; hint: {hint}")
        return self


class SchedulerConfig(_Named):
    name: Literal["asha", "median", "none"] = "asha"
    """Ray Tune's scheduler for early stopping of trials by their validation metric. `asha`: the best one in
    `reduction_factor` continues at each rung. `median`: a trial stops if it is worse than the median of the others."""
    grace_steps: Annotated[int, Field(ge=1)] = 20
    """The first rung: steps before a trial may be stopped. The plan chooses a quarter of its steps."""
    reduction_factor: Annotated[int, Field(ge=2)] = 2
    """Ratio between the steps of consecutive rungs."""


class Pick(Config):
    """Selection of one trial from the Pareto front. `knee`: the trial closest to the ideal point with each objective
    normalized by its range."""

    within: Annotated[float, Field(ge=0.0)] | None = None
    """Of the trials whose first objective is within this fraction of the best, select the best in the second."""
    weights: dict[str, Annotated[float, Field(ge=0.0)]] = Field(default_factory=dict)
    """Weight of each objective's normalized range."""
    tied: bool = False
    """Of the trials that are shown to be within `margin` of the best, select the cheapest. Written as `pick: tied`."""
    margin: Annotated[float, Field(gt=0.0, lt=1.0)] | None = None
    """How much worse than the best a tied trial may be; implies `tied`. Empty: 0.02, which is two points of a share
    such as accuracy, and 2 % of the best value of a loss or any other metric."""

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        return {"anyOf": [{"enum": ["knee", "tied"]}, super().__get_pydantic_json_schema__(schema, handler)]}

    @model_validator(mode="before")
    @classmethod
    def _expand_knee(cls, value: object):
        if value in ("knee", "tied"):
            return {"tied": value == "tied"}
        if isinstance(value, dict) and value.get("margin") is not None:
            return {**value, "tied": True}
        return value

    @model_validator(mode="after")
    def _check_exclusive(self):
        if self.within is not None and self.weights:
            raise ValueError("takes `within` or `weights`, not both")
        if self.tied and (self.within is not None or self.weights):
            raise ValueError("`tied` and its `margin` take neither `within` nor `weights`")
        return self
