"""The searcher `staged`: coordinate search over LoRA's learning rate, rank and alpha, and over the pruning ratio.

At a fixed alpha the best rate hardly depends on the rank ("LoRA Without Regret", Thinking Machines 2025), so the two
are searched one after the other. The next values are a function of the existing trials. A running trial counts as no
better than the best so far, so that a free worker always gets the next candidate.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

from lmray.config.search import Space
from lmray.job import SweepJob
from lmray.job.space import RATIO, is_varied, value_of
from lmray.sweep.pareto import compute_violation, get_score
from lmray.sweep.record import Trial

RATE = "train.learning_rate"
RANK = "adapter.r"
ALPHA = "adapter.lora_alpha"
SIZE = "method.remaining"
AXES = (RATE, RANK, ALPHA, RATIO, SIZE)
MIN_FACTOR = 1.3
"""A step that the end of a range cuts to less than this factor is not taken."""
MIN_SIZES = 3
MIN_SIZE_GAP = 0.02
Values = dict[str, Any]


def propose_staged(job: SweepJob, trials: Sequence[Trial], start: Values, *, num_seeded: int = 1) -> Values | None:
    """Proposes the values of the next trial, or None once all stages are done.

    Args:
        start: The first trial's values, around which the search begins.
        num_seeded: How many of the first trials are starting points. The best starting point replaces `start`.
    """
    grid = [key for key, space in job.space.items() if space.grid]
    trials = [trial for trial in trials if all(trial.values.get(key) == start.get(key) for key in grid)]
    tried = [dict(trial.values) for trial in trials]
    search = _Search(job, trials, start, num_seeded)
    return next((values for values in search.iter_candidates() if values not in tried), None)


def is_numeric(space: Space) -> bool:
    return all(isinstance(value, int | float) and not isinstance(value, bool) and value > 0 for value in space.corners)


def find_nearest(space: Space, value: float) -> Any:
    """The value of a numeric `space` that differs from `value` by the smallest factor."""
    if space.choice is None:
        return space.nearest(float(f"{value:.3g}"))
    return min(space.choice, key=lambda choice: abs(math.log(choice / value)))


def shift(space: Space, value: float, factor: float) -> Any:
    """Returns the value of `space` that is nearest to `factor` times `value`, in the direction of that step.

    Returns None if no choice lies in that direction, or if a range allows only a step of less than MIN_FACTOR.
    """
    if space.choice is not None:
        beyond = tuple(choice for choice in space.choice if (choice - value) * (factor - 1) > 0)
        return find_nearest(Space(choice=beyond), value * factor) if beyond else None
    shifted = find_nearest(space, value * factor)
    return shifted if math.log(shifted / value) / math.copysign(1, factor - 1) >= math.log(MIN_FACTOR) else None


class _Search:
    def __init__(self, job: SweepJob, trials: Sequence[Trial], start: Values, num_seeded: int):
        self.job = job
        self.trials = trials
        varied = [key for key, space in job.space.items() if not space.grid and is_varied(job.job, space, start)]
        self.axes = {key: job.space[key] for key in AXES if key in varied and is_numeric(job.space[key])}
        if len(job.objectives) == 1:  # no front to fill
            self.axes.pop(SIZE, None)
        self.has_other_keys = len(self.axes) < len(varied)
        seeded = trials[:num_seeded]
        default = self._fit(seeded[1].values, start) if seeded[1:] else start
        is_waiting = any(trial.state == "unfinished" for trial in seeded[1:])  # the baseline has not won yet
        self.start = self._find_best(seeded[1:] if is_waiting else seeded, default)

    def iter_candidates(self) -> Iterator[Values]:
        """Yields candidate values, the most promising first. The caller skips the candidates that have been tried."""
        if SIZE in self.axes:
            yield from self._iter_front()
            return
        yield from self._iter_rate_then_rank()
        if not self.has_other_keys or 2 * len(self.trials) < self.job.num_trials:
            yield from self._iter_neighbors(self._find_best(self.trials, self.start))

    def _iter_rate_then_rank(self) -> Iterator[Values]:
        center = self.start
        for key, factor in ((RATE, 2), (RANK, 4)):
            if key not in self.axes:
                continue
            line = [trial for trial in self.trials if self._is_on_line(trial.values, center, key)]
            if not any(trial.state == "unfinished" and trial.values == center for trial in line):
                center = self._find_best(line, center)
            neighbors = self._move(center, key, factor, 1 / factor)
            yield from neighbors
            if any(trial.state == "unfinished" and trial.values in neighbors for trial in line):
                yield from self._move(center, key, factor**2) if self.job.concurrency_limit > 3 else ()

    def _iter_neighbors(self, center: Values) -> Iterator[Values]:
        for key in (RATE, ALPHA, RATIO, RANK):
            yield from self._move(center, key, 2, 1 / 2)

    def _iter_front(self) -> Iterator[Values]:
        """Yields candidates that fill the Pareto front. A third of the trials tune the first size, up to half of the
        trials try a new size, and the remaining trials refine the learning rates."""
        budget = self.job.num_trials
        by_size = dict[float, list[Trial]]()
        for trial in self.trials:
            if self.axes[SIZE].contains(size := trial.values.get(SIZE)):
                by_size.setdefault(size or 0.0, []).append(trial)
        best = {size: self._find_best(group, self._fit(group[0].values, self.start)) for size, group in by_size.items()}
        if len(by_size.get(self.start[SIZE], ())) < max(1, budget // 3):
            yield from self._iter_rate_then_rank()
        known = [size for size, group in by_size.items() if any(trial.state == "finished" for trial in group)]
        new = []
        for new_size in self._list_new_sizes(by_size):
            neighbor = min(known, key=lambda other: abs(other - new_size), default=None)
            new.append((self.start if neighbor is None else best[neighbor]) | {SIZE: new_size})
        yield from new if len(by_size) < max(MIN_SIZES, budget // 2) else ()
        if not self.has_other_keys or 4 * len(self.trials) < 3 * budget:
            for size in sorted(by_size, key=lambda size: (len(by_size[size]), size)):
                yield from self._move(best[size], RATE, 2, 1 / 2)
            yield from new

    def _list_new_sizes(self, by_size: Mapping[float, Sequence[Trial]]) -> list[float]:
        """The untried sizes: the ends of the range, then the middle of each gap in the front, widest gap first."""
        space = self.axes[SIZE]
        scores = {size: min(self._rank(trial)[1] for trial in group) for size, group in by_size.items()}
        finite = [score for score in scores.values() if math.isfinite(score)] or [0.0]
        low = min(space.corners)
        high = max(space.corners)

        def measure(gap: tuple[float, float]) -> float:
            rise = scores[gap[1]] - scores[gap[0]]
            height = rise / (max(finite) - min(finite)) if math.isfinite(rise) and rise else 0.0
            return math.hypot((gap[1] - gap[0]) / (high - low or 1.0), height)

        sizes = [low, high]
        for left, right in sorted(pairwise(sorted(by_size)), key=measure, reverse=True):
            inside = [size for size in space.values or [round((left + right) / 2, 3)] if left < size < right]
            if inside and right - left > MIN_SIZE_GAP:
                sizes.append(min(inside, key=lambda size: abs(2 * size - left - right)))
        return [size for size in sizes if size not in by_size]

    def _move(self, center: Values, key: str, *factors: float) -> list[Values]:
        shifted = (shift(self.axes[key], center[key], factor) for factor in factors if key in self.axes)
        return [self._set(center, key, value) for value in shifted if value is not None]

    def _set(self, center: Values, key: str, value: float) -> Values:
        """`center` with `key` set to `value`. A new rank also adjusts `alpha_over_r`, to keep alpha if possible."""
        values = center | {key: value}
        if key == RANK and RATIO in self.axes:
            values[RATIO] = find_nearest(self.axes[RATIO], center[RATIO] * center[RANK] / value)
        return values

    def _is_on_line(self, values: Mapping[str, Any], center: Values, key: str) -> bool:
        free = (key, RATIO) if key == RANK else (key,)
        return all(value == center[name] for name, value in self._fit(values, center).items() if name not in free)

    def _rank(self, trial: Trial) -> tuple[float, float]:
        """The sort key of a trial; lower is better. Stopped and failed trials come after all finished trials."""
        score = get_score(self.job, trial) if trial.state == "finished" else None
        violation = compute_violation(self.job, trial)
        return (math.inf, math.inf) if score is None else (violation if math.isfinite(violation) else 0.0, score)

    def _find_best(self, trials: Sequence[Trial], default: Values) -> Values:
        best = min(trials, key=self._rank, default=None)
        if best is None or not math.isfinite(self._rank(best)[1]):
            return default
        return self._fit(best.values, default)

    def _fit(self, values: Mapping[str, Any], like: Values) -> Values:
        """A trial's `values` for the keys of `like`. The search space may have changed since the trial ran, so a value
        outside the space is replaced by the value in `like`."""
        fitted = {}
        for key, default in like.items():
            value = value_of(self.job.job, key, values)
            fitted[key] = value if self.job.space[key].contains(value) else default
        return fitted
