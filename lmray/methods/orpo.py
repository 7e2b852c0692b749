"""Odds ratio preference optimisation: the better answer is learned as in supervised fine-tuning, and its odds are to
rise above those of the worse one; no other model is asked.

Hong et al., "ORPO: Monolithic Preference Optimization without Reference Model", arXiv 2403.07691, equations 6 and 7.
Runs on every rank.
Differs from the paper in: nothing. (TRL's supervised part covers the prompt, too.)
"""

from __future__ import annotations

from typing import Annotated

import torch
from pydantic import Field
from torch.nn.functional import logsigmoid

from lmray.methods._preference import Pairs, Sides


class Orpo(Pairs):
    """Supervised fine-tuning and preferences in one, without the model as it was."""

    beta: Annotated[float, Field(ge=0.0)] = 0.1
    """Weight of the odds ratio beside the supervised loss; lambda in the paper."""

    def losses(self, sides: Sides) -> torch.Tensor:
        scores_P2 = self.scores(sides)
        odds_P2 = scores_P2 - _log1mexp(scores_P2)
        return -scores_P2[:, 0] - self.beta * logsigmoid(odds_P2[:, 0] - odds_P2[:, 1])

    def scores(self, sides: Sides) -> torch.Tensor:
        return sides.learned_P2 / sides.tokens_P2


def _log1mexp(value: torch.Tensor) -> torch.Tensor:
    """log(1 - exp(value)) for negative values, exact near zero."""
    value = value.clamp(max=-1e-7)
    return torch.where(value > -0.6931, torch.log(-torch.expm1(value)), torch.log1p(-torch.exp(value)))
