"""ATP: fine-tuning and structured pruning in one run, with masks from a generator that is trained with the weights.

Lu et al., "All-in-One Tuning and Structural Pruning for Domain-Specific LLMs", arXiv 2412.14426. In each step the
generator is updated with the loss on the search rows. With `search: joint`, as in the paper, the LoRA weights are
then trained under the masks that it samples, and the proximal step of a group lasso shrinks the LoRA slices of masked
units; by default the search comes first, on frozen weights. Then the masks are frozen. Runs on every rank.
Differs from the paper in: whole key-value groups and MLP channels are removed, not head dimensions, so that stock
classes load the result (`lmray.components.pruning.structure`); slices reach exactly zero; masks meet the budget in
every step (`lmray.components.pruning.search`), and the final ones, by default all, are chosen without noise; the search
rows come from the training set, never from evaluation data.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field, model_validator

from lmray.components.methods._pruning import PruningMethod
from lmray.components.methods.base import Collectives
from lmray.errors import ConfigError

if TYPE_CHECKING:
    import torch

    from lmray.components.pruning.masks import PruningBudget
    from lmray.components.pruning.search import MaskScheduler


class Atp(PruningMethod):
    """Joint fine-tuning and structured pruning. The result is a smaller full model."""

    search: Literal["first", "joint"] = "first"
    """When the masks are searched. `first`: on the frozen weights, before the first optimizer step. `joint`: while LoRA
    is trained, as in the paper; `recovery: masked` implies it."""
    search_loss: Literal["completion", "all_tokens"] = "completion"
    """The tokens whose loss the search minimizes: those that are trained on, or the prompt's too."""
    search_fraction: Annotated[float, Field(gt=0.0, le=1.0)] = 0.1
    """Fraction of the training examples that is reserved for the mask search, and not used to train weights. 1 reserves
    none: masks are searched, and weights are trained, on all examples."""
    freeze_after: Annotated[float, Field(gt=0.0, lt=1.0)] = 0.5
    """Length of the search, as a fraction of the run's steps. With `search: first`, its steps come on top of those."""
    schedule: Literal["at once", "progressive", "warm_start"] = "at once"
    """Pruning schedule. `warm_start` begins at the budget, from the Wanda-sp masks of `calibration_rows` training
    sequences. `at once` is the same on frozen weights; in a joint search it starts dense, and reaches the budget after
    about a third of it. `progressive` removes units in stages, each taking at most a third of what is left."""
    gate: Literal["deterministic", "gumbel"] = "deterministic"
    """Mask sampling. `deterministic`: no noise (arXiv 2603.08065). `gumbel`: Gumbel noise as in the paper, which
    explores other masks."""
    generator_learning_rate: Annotated[float, Field(gt=0.0)] | None = None
    """AdamW learning rate of the mask generator, decayed to zero. Default: scaled so that all searches of 32 steps or
    more change the masks equally; shorter ones change them less."""
    proximal: Annotated[float, Field(ge=0.0)] = 5e4
    """Strength of the proximal step. At the end of the search, LoRA slices of masked units shrink by this times the
    learning rate, divided among the layers; exponentially less before."""

    @model_validator(mode="after")
    def _check_search_loss(self):
        if self.search_loss == "all_tokens" and not self.can_search_all_tokens:
            raise ValueError("a joint search distills on the completions only; hint: `search_loss: completion`")
        return self

    @property
    def trains_under_masks(self) -> bool:
        return self.search == "joint" or not self.slices

    @property
    def can_search_all_tokens(self) -> bool:
        return not (self.trains_under_masks and self.distills)

    @property
    def searches_training_rows(self) -> bool:
        """Whether the search reads the rows that also train the weights."""
        return self.search_fraction == 1

    def with_masks(self) -> PruningMethod:
        """Frozen weights have nothing to adapt to a budget that falls slowly, so their search begins at the target."""
        is_ramp_needless = self.schedule == "at once" and not self.trains_under_masks
        return super().with_masks().model_copy(update={"schedule": "warm_start"} if is_ramp_needless else {})

    @property
    def reserved_fraction(self) -> float:
        return 0.0 if self.searches_training_rows else self.search_fraction

    @property
    def is_progressive(self) -> bool:
        return self.schedule == "progressive"

    @property
    def uses_calibration(self) -> bool:
        is_warm_start = self.schedule == "warm_start" or (self.schedule == "at once" and not self.trains_under_masks)
        return is_warm_start or self.reconstructs

    def num_search_steps(self, steps: int) -> int:
        return math.floor(self.freeze_after * steps)

    def count_steps_to_budget(self, steps: int) -> int:
        """The first step whose masks meet `remaining`, or a later one of the search."""
        from lmray.components.pruning.search import CALIBRATION_FRACTION, RAMP_FRACTION

        search = self.count_joint_steps(steps)
        ramp = CALIBRATION_FRACTION + (1 - CALIBRATION_FRACTION) * RAMP_FRACTION
        return {"warm_start": 0, "progressive": search, "at once": min(search, math.ceil(ramp * search) + 1)}[
            self.schedule
        ]

    def describe_schedule(self, steps: int) -> str:
        start = "starting from Wanda-sp's, " if self.schedule == "warm_start" else ""
        count = self.num_search_steps(steps)
        if self.trains_under_masks:
            return f"{start}masks are searched in {count} of {steps} steps, then frozen"
        return f"{start}masks are searched in {count} steps on frozen weights"

    def warnings(self) -> tuple[str, ...]:
        is_ignored = not self.trains_under_masks and self.proximal != type(self).model_fields["proximal"].default
        return *super().warnings(), *(["method.proximal: only `search: joint` uses it"] if is_ignored else [])

    def check(self, model: torch.nn.Module, *, steps: int) -> None:
        super().check(model, steps=steps)
        if not self.num_search_steps(steps):
            problem = f"{self.freeze_after:g} of {steps} step(s) leaves no step for the mask search"
            allowed = f"1 / {steps} or more" if steps > 1 else "a run of at least 2 steps"
            hint = "raise `method.freeze_after`, or train for more steps"
            raise ConfigError("method.freeze_after", problem, allowed=allowed, hint=hint)

    def make_decider(self, budget: PruningBudget, ranks: Collectives, *, steps: int, seed: int) -> MaskScheduler:
        from lmray.components.pruning.search import MaskSearch, SearchArgs, count_stages

        args = SearchArgs(
            steps=self.num_search_steps(steps),
            learning_rate=self.generator_learning_rate,
            noisy=self.gate == "gumbel",
            proximal=self.proximal,
            stages=count_stages(self.remaining) if self.is_progressive else 1,
            seed=seed,
            warm_start_rows=self.calibration_rows if self.schedule == "warm_start" else 0,
        )
        return MaskSearch(budget, args, ranks)
