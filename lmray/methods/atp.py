"""ATP: fine-tuning and structured pruning in one run, with masks from a generator that is trained alongside the
weights.

Lu et al., "All-in-One Tuning and Structural Pruning for Domain-Specific LLMs", arXiv 2412.14426. In each step the
generator is updated with the loss on separate search rows, the LoRA weights are trained under the masks that it then
samples, and the proximal step of a group lasso shrinks the LoRA slices of masked units. In the second part of the run
the masks are frozen. Runs on every rank.
Differs from the paper in: whole key-value groups and MLP channels are removed, not head dimensions, so that stock
classes load the result (`lmray.pruning.structure`); slices reach exactly zero; masks meet the budget in every step
(`lmray.pruning.search`), and the final ones, by default all, are chosen without noise; the search rows come from the
training set, never from evaluation data.
"""

from __future__ import annotations

import math
from typing import Annotated, Any, Literal

from pydantic import Field

from lmray.errors import ConfigError
from lmray.methods._pruning import Pruning
from lmray.methods.base import Ranks
from lmray.pruning.masks import Budget
from lmray.pruning.search import Decider, Search, SearchArgs, stages_to


class Atp(Pruning):
    """Joint fine-tuning and structured pruning. The result is a smaller full model."""

    search_fraction: Annotated[float, Field(gt=0.0, lt=1.0)] = 0.1
    """Fraction of the training examples that is reserved for the mask search, and not used to train weights."""
    freeze_after: Annotated[float, Field(gt=0.0, lt=1.0)] = 0.5
    """Fraction of the steps after which the masks are frozen."""
    schedule: Literal["at once", "progressive"] = "at once"
    """Pruning schedule. `progressive` removes units in stages, each taking at most a third of what is left."""
    gate: Literal["deterministic", "gumbel"] = "deterministic"
    """Mask sampling. `deterministic`: no noise (arXiv 2603.08065). `gumbel`: Gumbel noise as in the paper, which
    explores other masks; with one seed it was worse (`docs/benchmarks.md`)."""
    generator_learning_rate: Annotated[float, Field(gt=0.0)] | None = None
    """AdamW learning rate of the mask generator, decayed to zero. Default: scaled so that searches of any length change
    the masks equally."""
    proximal: Annotated[float, Field(ge=0.0)] = 5e4
    """Strength of the proximal step. At the end of the search, LoRA slices of masked units shrink by this times the
    learning rate, divided among the layers; exponentially less before."""

    @property
    def set_aside(self) -> float:
        return self.search_fraction

    @property
    def in_steps(self) -> bool:
        return self.schedule == "progressive"

    def searched(self, steps: int) -> int:
        return math.floor(self.freeze_after * steps)

    def check(self, model: Any, *, steps: int) -> None:
        super().check(model, steps=steps)
        if not self.searched(steps):
            problem = f"{self.freeze_after:g} of {steps} step(s) leaves no step for the mask search"
            allowed = f"1 / {steps} or more" if steps > 1 else "a run of at least 2 steps"
            hint = "raise `method.freeze_after`, or train for more steps"
            raise ConfigError("method.freeze_after", problem, allowed=allowed, hint=hint)

    def decider(self, budget: Budget, ranks: Ranks, *, steps: int, seed: int) -> Decider:
        args = SearchArgs(
            steps=self.searched(steps),
            learning_rate=self.generator_learning_rate,
            noisy=self.gate == "gumbel",
            proximal=self.proximal,
            stages=stages_to(self.remaining) if self.in_steps else 1,
            seed=seed,
        )
        return Search(budget, args, ranks)
