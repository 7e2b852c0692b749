"""Weight averaging: a running average of the trained weights is evaluated and saved in place of the last step's.

Izmailov et al., "Averaging Weights Leads to Wider Optima and Better Generalization", arXiv 1803.05407, algorithm 1
(SWA), or an exponential moving average (EMA), with the update rules of `torch.optim.swa_utils`. Training itself is
unchanged. Each rank averages the weights, or the shards, that it holds.
Differs from the paper in: every step is averaged, under the job's own learning rate schedule.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch.optim.swa_utils import get_ema_multi_avg_fn, get_swa_multi_avg_fn

from lmray.components.sharding._state import to_local, trained_weights
from lmray.components.sharding.base import ParallelModel
from lmray.job.train import WeightAveraging
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState


class WeightAveragingCallback(TrainerCallback):
    """Keeps a float32 average of the weights that `parallel` trains, in a run of `steps` steps. Create it before the
    run resumes: the average is saved and loaded with the weights."""

    def __init__(self, config: WeightAveraging, parallel: ParallelModel, *, steps: int):
        self._parallel = parallel
        self._start = steps - config.count_steps(steps)
        self._update = get_ema_multi_avg_fn(config.ema_decay) if config.ema_decay else get_swa_multi_avg_fn()
        self._pairs: list[tuple[torch.Tensor, torch.Tensor]] = []
        """Each weight with its average."""
        for name, weight in trained_weights(parallel.model, parallel.optimizer).items():
            average = parallel.extra_weights[f"averaged.{name}"] = torch.zeros_like(weight, dtype=torch.float32)
            self._pairs.append((weight, average))

    def _count_averaged(self, step: int) -> int:
        return max(0, step - self._start)

    def _iterate_shards(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        return ((to_local(weight), to_local(average)) for weight, average in self._pairs)

    @torch.no_grad()
    def on_optimizer_step(self, step: int, learning_rate: float) -> None:
        count = self._count_averaged(step)
        if count == 0:
            return
        for weight, average in self._iterate_shards():
            if count == 1:
                average.copy_(weight)
            else:
                self._update([average], [weight.float()], count - 1)

    def on_step_end(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        metrics["train.averaged_steps"] = self._count_averaged(state.step)

    @contextmanager
    def use_result_weights(self, state: TrainerState) -> Iterator[None]:
        """The copy of the last weights takes the memory of the gradients, which are freed between steps."""
        if not self._count_averaged(state.step):
            yield
            return
        last = [weight.detach().clone() for weight, _ in self._iterate_shards()]
        self._set_weights([average for _, average in self._iterate_shards()])
        try:
            yield
        finally:
            self._set_weights(last)

    def on_train_end(self, state: TrainerState) -> None:
        if self._count_averaged(state.step):
            self._set_weights([average for _, average in self._iterate_shards()])
        self._parallel.extra_weights.clear()
        del self._parallel, self._pairs

    @torch.no_grad()
    def _set_weights(self, values: list[torch.Tensor]) -> None:
        self._parallel.zero_grad()  # drops all-gathered weights, which would be stale
        for (weight, _), value in zip(self._iterate_shards(), values, strict=True):
            weight.copy_(value)
