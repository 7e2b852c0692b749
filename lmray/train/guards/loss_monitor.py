"""Loss monitoring: detects divergence, and tracks the best step and the evaluations without improvement.

It reads only values that are reduced over all ranks, so all ranks decide alike. Its state is stored in the checkpoint's
`progress.json`, so a resumed run decides like an uninterrupted one.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import median
from typing import Any, NoReturn

from lmray.common.redaction import redact_urls
from lmray.context import RunContext
from lmray.data.batching.batch import PackedSequence
from lmray.errors import DivergenceError
from lmray.job import TrainArgs
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_json
from lmray.store.upgrade.formats import with_format

WINDOW_STEPS = 50
"""Length of the running median's window. Loss spikes are left out of it."""
MIN_WINDOW_STEPS = 5
"""Steps needed before the running median is used."""
DIVERGED_STEPS = 5
"""Number of consecutive loss spikes that count as a divergence."""
MIN_RISE = 1.0
"""Minimum rise above the median, in nats/token, for a spike: near zero, ratios are meaningless."""
FULL_SCORE = -1.0
"""A score of 100 % as the monitor holds it, negated."""
MIN_FALL = 0.001
"""The fraction by which the loss must fall for early stopping to go on waiting for a score."""


@dataclass
class LossMonitor:
    """Running statistics of the training and held-out losses. Field names are stored in checkpoints."""

    losses: list[float] = field(default_factory=list)
    """Training losses in the window, oldest first."""
    streak: int = 0
    """Number of consecutive loss spikes up to the last step."""
    best_step: int | None = None
    best_loss: float | None = None
    """The best value of the selecting metric so far, negated if higher is better, and its step."""
    without_improvement: int = 0
    """Evaluations since the last one that improved by more than `early_stopping_threshold`."""
    best_tiebreak: float | None = None
    """The method's own metric at the best step, if another metric selects."""
    flat_tiebreak: float | None = None
    """The best value of the method's own metric while the selecting metric has not moved. None once it has moved."""

    def to_json(self) -> dict[str, Any]:
        """The fields as JSON types; `LossMonitor(**state)` restores them."""
        return asdict(self)

    def record_step(self, metrics: Mapping[str, float], args: TrainArgs) -> str | None:
        """Records an optimizer step. Returns a description of the divergence, if there is one."""
        loss = metrics["train.loss"]
        norm = metrics["train.grad_norm"]
        if not math.isfinite(loss) or not math.isfinite(norm):
            problem = f"the loss is {loss}" if not math.isfinite(loss) else f"the gradient norm is {norm}"
            return f"{problem}; the step was not applied"
        limit = self.spike_threshold(args)
        if loss <= limit:
            self.streak = 0
            self.losses = [*self.losses, loss][-WINDOW_STEPS:]
            return None
        self.streak += 1
        if self.streak < DIVERGED_STEPS:
            return None
        spikes = f"for {self.streak} steps was above {limit:.4g}"
        return f"the loss is {loss:.4g}, and {spikes} (running median {median(self.losses):.4g})"

    def spike_threshold(self, args: TrainArgs) -> float:
        """The loss above which the next step counts as a spike."""
        if args.divergence_factor is None or len(self.losses) < MIN_WINDOW_STEPS:
            return math.inf
        median_loss = median(self.losses)
        return max(args.divergence_factor * median_loss, median_loss + MIN_RISE)

    def record_evaluation(
        self,
        step: int,
        loss: float,
        args: TrainArgs,
        *,
        is_comparable: bool = True,
        tiebreak: float | None = None,
        uses_patience: bool = True,
    ) -> str | None:
        """Records a held-out loss, a candidate for the best if `is_comparable`. Returns the problem if not finite.
        Of two steps with the same `loss`, as is common for an accuracy, the one with the lower `tiebreak` is better."""
        if not math.isfinite(loss):
            return f"the held-out loss is {loss}"
        if not is_comparable:
            return None
        improved = self.best_loss is None or self.best_loss - loss > args.early_stopping_threshold
        is_learning = self._record_flat_score(loss, tiebreak, args)
        if improved or is_learning:
            self.without_improvement = 0
        elif uses_patience:
            self.without_improvement += 1
        if self.best_loss is None or (loss, tiebreak or 0.0) < (self.best_loss, self.best_tiebreak or 0.0):
            self.best_step = step
            self.best_loss = loss
            self.best_tiebreak = tiebreak
        return None

    def _record_flat_score(self, loss: float, tiebreak: float | None, args: TrainArgs) -> bool:
        """Whether the selecting metric has not moved yet, while the method's own metric improves. An exact match stays
        at 0 for as long as one token of each answer is wrong, however fast the model learns."""
        if self.best_loss is None:
            # A full score cannot rise, so there is nothing to wait for.
            self.flat_tiebreak = None if loss == FULL_SCORE else tiebreak
            return False

        gain = self.best_loss - loss
        threshold = args.early_stopping_threshold
        # A score that falls back to 0 has only had a lucky row.
        if gain > threshold or (gain < -threshold and loss != 0):
            self.flat_tiebreak = None
        if tiebreak is None or self.flat_tiebreak is None:
            return False
        if self.flat_tiebreak - tiebreak <= MIN_FALL * abs(self.flat_tiebreak):
            return False
        self.flat_tiebreak = tiebreak
        return True


def raise_divergence(
    problem: str,
    ctx: RunContext,
    *,
    run_name: str,
    step: int,
    rows: Sequence[PackedSequence],
    metrics: Mapping[str, float] | None = None,
) -> NoReturn:
    """Raises DivergenceError, after rank 0 has written the step's metrics and row locations to `diverged.json`."""
    path = ctx.folder / RunFolder.DIVERGED
    locations = list(dict.fromkeys(example.where for row in rows for example in row))
    if ctx.rank == 0:
        as_text = {name: repr(value) for name, value in (metrics or {}).items()}  # JSON has no NaN
        record = {"step": step, "found": problem, "metrics": as_text, "rows": redact_urls(locations)}
        write_json(path, with_format(record))
    listed = ", ".join(locations[:3]) + (f" and {len(locations) - 3} more" if len(locations) > 3 else "")
    hint = "inspect these rows, or lower `train.learning_rate` under another `name`"
    raise DivergenceError(f"run `{run_name}`, step {step}", f"{problem}; rows {listed}: see {path}", hint=hint)
