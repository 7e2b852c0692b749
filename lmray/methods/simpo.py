"""Simple preference optimisation: the better answer is to be likelier a token by a margin; no other model is asked.

Meng et al., "SimPO: Simple Preference Optimization with a Reference-Free Reward", arXiv 2405.14734, equation 6. Runs on
every rank.
Differs from the paper in: nothing.
"""

from __future__ import annotations

from typing import Annotated

import torch
from pydantic import Field
from torch.nn.functional import logsigmoid

from lmray.methods._preference import Pairs, Sides


class Simpo(Pairs):
    """Preferences by likelihood a token, without the model as it was."""

    beta: Annotated[float, Field(gt=0.0)] = 2.0
    """Scale of the difference."""
    gamma: Annotated[float, Field(ge=0.0)] = 1.0
    """Margin by which the better answer is to win, in the scale of `beta`."""

    def losses(self, sides: Sides) -> torch.Tensor:
        scores_P2 = self.scores(sides)
        return -logsigmoid(self.beta * (scores_P2[:, 0] - scores_P2[:, 1]) - self.gamma)

    def scores(self, sides: Sides) -> torch.Tensor:
        return sides.learned_P2 / sides.tokens_P2
