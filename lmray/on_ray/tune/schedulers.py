"""Early stopping for a Pareto front over quality and size, as a Ray Tune scheduler."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from ray.tune.experiment import Trial as TuneTrial
from ray.tune.schedulers import ASHAScheduler, FIFOScheduler, MedianStoppingRule, TrialScheduler

from lmray.config.search import SchedulerConfig
from lmray.job import TrainJob
from lmray.job.sweep import is_known_at_rungs
from lmray.on_ray.tune.trainable import TRIAL_KEY
from lmray.store.metrics.names import get_metric
from lmray.sweep.rungs import count_steps_to_size
from lmray.sweep.sizes import Size, get_size

if TYPE_CHECKING:
    from ray.tune.execution.tune_controller import TuneController


MAX_STEPS = 2**40
"""ASHA needs a last rung; trials end by themselves."""
CLEAR_LEAD = 0.02
"""The fraction by which a smaller trial's metric must be better to stop a larger one."""


class SizeScheduler(FIFOScheduler):
    """A Ray Tune scheduler for searches that trade quality against size.

    It stops a trial that is behind the trials of its own size, that is clearly behind a smaller trial, or whose metric
    is not finite.

    Args:
        job: The training job. The keys of a trial's config are dotted fields of this job.
        sizes: The metrics of size that are objectives beside `metric`.
        metric: The metric that trials report with their `step`. The default is the Tuner's metric if the job reports it
            at each validation, or else the metric that selects the job's best checkpoint.
        mode: `min` or `max`. The default is the metric's own direction.
        scheduler: The fields of a sweep's `scheduler`, as keyword arguments.
    """

    def __init__(
        self,
        job: TrainJob,
        *,
        sizes: Collection[str] = ("model.parameters",),
        metric: str | None = None,
        mode: str | None = None,
        **scheduler: Any,
    ):
        super().__init__()
        self._job = job
        self._sizes = sizes
        self._follows_tuner = metric is None and mode is None
        self._rung_metric = metric or job.best_metric
        self._mode = mode or get_metric(self._rung_metric).better or "min"
        self._config = SchedulerConfig(**scheduler)
        self._by_size: dict[Size, TrialScheduler] = defaultdict(self._make_inner)
        self._best: dict[int, dict[Size, float]] = defaultdict(dict)
        """The lowest cost of each size, by step: the metric, negated if it is maximized."""
        self._first_steps: dict[str, int] = {}

    def set_search_properties(self, metric: str | None, mode: str | None, **spec: object) -> bool:
        if self._follows_tuner and metric and mode and is_known_at_rungs(self._job, metric):
            self._rung_metric = metric
            self._mode = mode
        return super().set_search_properties(metric, mode, **spec)

    def _make_inner(self) -> TrialScheduler:
        config = self._config
        if config.name == "asha":
            return ASHAScheduler(
                time_attr="step",
                metric=self._rung_metric,
                mode=self._mode,
                grace_period=config.grace_steps,
                max_t=MAX_STEPS,
                reduction_factor=config.reduction_factor,
            )

        # With `hard_stop` it rejects reports after an overruled decision; without `min_time_slice` it pauses trials.
        never: Any = math.inf
        return MedianStoppingRule(
            time_attr="step",
            metric=self._rung_metric,
            mode=self._mode,
            grace_period=config.grace_steps,
            hard_stop=False,
            min_time_slice=never,
        )

    def _get_values(self, trial: TuneTrial) -> dict[str, Any]:
        return {key: value for key, value in trial.config.items() if key != TRIAL_KEY}

    def _get_size(self, trial: TuneTrial) -> Size:
        return get_size(self._job, self._get_values(trial), self._sizes)

    def on_trial_add(self, tune_controller: TuneController, trial: TuneTrial) -> None:
        self._by_size[self._get_size(trial)].on_trial_add(tune_controller, trial)

    def on_trial_result(self, tune_controller: TuneController, trial: TuneTrial, result: dict[str, Any]) -> str:
        size = self._get_size(trial)
        step = result["step"]
        value = result.get(self._rung_metric)
        if value is not None and not math.isfinite(value):
            return self.STOP
        if trial.trial_id not in self._first_steps:
            self._first_steps[trial.trial_id] = count_steps_to_size(self._job, self._get_values(trial))
        if value is None or step < self._first_steps[trial.trial_id]:
            return self.CONTINUE
        decision = self._by_size[size].on_trial_result(tune_controller, trial, result)
        cost = value if self._mode == "min" else -value
        best = self._best[step]
        best[size] = min(best.get(size, math.inf), cost)
        smaller = min((lowest for other, lowest in best.items() if other.is_smaller(size)), default=math.inf)
        is_dominated = step >= self._config.grace_steps and smaller < cost - CLEAR_LEAD * abs(cost)
        return self.STOP if is_dominated or decision != self.CONTINUE else self.CONTINUE

    def on_trial_complete(self, tune_controller: TuneController, trial: TuneTrial, result: dict[str, Any]) -> None:
        self._by_size[self._get_size(trial)].on_trial_complete(tune_controller, trial, result)
