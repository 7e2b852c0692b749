"""lmray's searchers as a Ray Tune Searcher, for a user's own Tuner."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ray.tune.search import Searcher
from ray.tune.search.sample import Categorical, Float, Integer, LogUniform, Quantized

from lmray.config import Document, decode, dump_written
from lmray.errors import ConfigError
from lmray.job import SweepJob, TrainJob
from lmray.sweep.record import Trial
from lmray.sweep.sampler import sample_next_values


class StagedSearcher(Searcher):
    """A Ray Tune searcher that searches the Tuner's `param_space` as a sweep with `search.name: staged` does.

    Args:
        job: The training job. The keys of `param_space` are dotted fields of this job.
        objectives: `min` or `max` for each metric. The default is the Tuner's `metric` and `mode`.
        max_concurrent_trials: Above 3, the searcher tries wider steps while it waits for results.
        search: The fields of a sweep's `search`, as keyword arguments. Set `num_trials` to the Tuner's `num_samples`.

    Raises:
        ConfigError: If a sweep would refuse these settings. They are checked when the Tuner starts.
    """

    def __init__(
        self,
        job: TrainJob,
        *,
        objectives: dict[str, str] | None = None,
        max_concurrent_trials: int = 2,
        **search: object,
    ):
        metric, mode = next(iter(objectives.items())) if objectives else (None, None)
        super().__init__(metric=metric, mode=mode)
        self._tree = {"name": job.name, "job": dump_written(job), "objectives": objectives}
        self._tree["search"] = {"name": "staged", **search}
        self._tree["max_concurrent_trials"] = max_concurrent_trials
        self._sweep: SweepJob | None = None
        self._trials: dict[str, Trial] = {}

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict, **spec: object) -> bool:
        objectives = self._tree["objectives"] or {}
        if not objectives and metric is not None:
            objectives = {metric: mode}
        space = {key: _to_space(key, domain) for key, domain in config.items()}
        self._sweep = decode(SweepJob, Document("Tuner", self._tree | {"objectives": objectives, "space": space}))
        self._metric, self._mode = next(iter(self._sweep.objectives.items()))
        return True

    def suggest(self, trial_id: str) -> Any:
        if self._sweep is None:
            raise ConfigError("StagedSearcher", "has no search space", hint="give the Tuner a `param_space`")
        if (values := sample_next_values(self._sweep, list(self._trials.values()))) is None:
            return Searcher.FINISHED
        self._trials[trial_id] = Trial(trial_id, values, "unfinished")
        return dict(values)

    def on_trial_result(self, trial_id: str, result: dict) -> None:
        trial = self._trials[trial_id]
        metric = self._sweep.rung_metric if self._sweep else None
        if metric is not None and metric.name in result:
            self._trials[trial_id] = replace(trial, losses={**trial.losses, result["step"]: result[metric.name]})

    def on_trial_complete(self, trial_id: str, result: dict | None = None, error: bool = False) -> None:
        """Records how the trial ended. Only a trial that reaches its end reports its size, so a trial without a size or
        an error was stopped by a scheduler."""
        metrics = {name: value for name, value in (result or {}).items() if isinstance(value, int | float)}
        if error or not result:
            state = "failed"
        elif "model.parameters" in metrics:
            state = "finished"
        else:
            state = "stopped"
        self._trials[trial_id] = replace(self._trials[trial_id], state=state, metrics=metrics)

    def get_state(self) -> dict:
        return dict(vars(self))

    def set_state(self, state: dict) -> None:
        vars(self).update(state)


def _to_space(key: str, domain: object) -> dict[str, Any]:
    if isinstance(domain, Categorical):
        return {"choice": list(domain.categories)}
    if isinstance(domain, Float | Integer) and not isinstance(domain.sampler, Quantized):
        prefix = "log" if isinstance(domain.sampler, LogUniform) else ""
        if isinstance(domain, Integer):  # Tune's upper end is exclusive
            return {f"{prefix}integer": [domain.lower, domain.upper - 1]}
        return {f"{prefix}uniform": [domain.lower, domain.upper]}
    if isinstance(domain, str | int | float | list):
        return {"choice": [domain]}
    allowed = "a constant, `tune.choice`, `uniform`, `loguniform`, `randint` or `lograndint`"
    raise ConfigError(f"param_space `{key}`", f"is a {type(domain).__name__}", allowed=allowed)
