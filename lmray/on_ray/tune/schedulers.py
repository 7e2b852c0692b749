"""Early stopping for a Pareto front over quality and size, as a Ray Tune scheduler."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection
from typing import Any

from ray.tune.experiment import Trial as TuneTrial
from ray.tune.schedulers import ASHAScheduler, FIFOScheduler, MedianStoppingRule, TrialScheduler

from lmray.config.search import SchedulerConfig
from lmray.job import TrainJob
from lmray.job.sweep import EARLY_STOPPING_METRIC
from lmray.on_ray.tune.trainable import TRIAL_KEY
from lmray.sweep.rungs import count_steps_to_size
from lmray.sweep.sizes import Size, get_size

MAX_STEPS = 2**40
"""ASHA needs a last rung; trials end by themselves."""
CLEAR_LEAD = 0.02
"""The fraction by which a smaller trial's loss must be lower to stop a larger one."""


class SizeScheduler(FIFOScheduler):
    """Stops a trial that is behind those of its own size, or clearly behind a smaller one, or whose loss is not finite.

    Trials are of `job`, with dotted keys as their config, and report `eval.loss` by `step`. `sizes`: the objectives
    beside the loss. The other arguments are the fields of a sweep's `scheduler`.
    """

    def __init__(
        self, job: TrainJob, *, sizes: Collection[str] = ("model.parameters",), mode: str = "min", **scheduler: Any
    ):
        super().__init__()
        self._job = job
        self._sizes = sizes
        self._mode = mode
        self._config = SchedulerConfig(**scheduler)
        self._by_size: dict[Size, TrialScheduler] = defaultdict(self._make_inner)
        self._best: dict[int, dict[Size, float]] = defaultdict(dict)
        """The lowest loss of each size, by step."""
        self._first_steps: dict[str, int] = {}

    def _make_inner(self) -> TrialScheduler:
        config = self._config
        if config.name == "asha":
            return ASHAScheduler(
                time_attr="step",
                metric=EARLY_STOPPING_METRIC,
                mode=self._mode,
                grace_period=config.grace_steps,
                max_t=MAX_STEPS,
                reduction_factor=config.reduction_factor,
            )

        # With `hard_stop` it rejects reports after an overruled decision; without `min_time_slice` it pauses trials.
        never: Any = math.inf
        return MedianStoppingRule(
            time_attr="step",
            metric=EARLY_STOPPING_METRIC,
            mode=self._mode,
            grace_period=config.grace_steps,
            hard_stop=False,
            min_time_slice=never,
        )

    def _get_values(self, trial: TuneTrial) -> dict[str, Any]:
        return {key: value for key, value in trial.config.items() if key != TRIAL_KEY}

    def _get_size(self, trial: TuneTrial) -> Size:
        return get_size(self._job, self._get_values(trial), self._sizes)

    def on_trial_add(self, tune_controller: Any, trial: TuneTrial) -> None:
        self._by_size[self._get_size(trial)].on_trial_add(tune_controller, trial)

    def on_trial_result(self, tune_controller: Any, trial: TuneTrial, result: dict[str, Any]) -> str:
        size = self._get_size(trial)
        step = result["step"]
        loss = result.get(EARLY_STOPPING_METRIC)
        if loss is not None and not math.isfinite(loss):
            return self.STOP
        if trial.trial_id not in self._first_steps:
            self._first_steps[trial.trial_id] = count_steps_to_size(self._job, self._get_values(trial))
        if loss is None or step < self._first_steps[trial.trial_id]:
            return self.CONTINUE
        decision = self._by_size[size].on_trial_result(tune_controller, trial, result)
        best = self._best[step]
        best[size] = min(best.get(size, math.inf), loss)
        smaller = min((value for other, value in best.items() if other.is_smaller(size)), default=math.inf)
        is_dominated = step >= self._config.grace_steps and smaller < loss - CLEAR_LEAD * abs(loss)
        return self.STOP if is_dominated or decision != self.CONTINUE else self.CONTINUE

    def on_trial_complete(self, tune_controller: Any, trial: TuneTrial, result: dict[str, Any]) -> None:
        self._by_size[self._get_size(trial)].on_trial_complete(tune_controller, trial, result)
