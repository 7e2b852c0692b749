"""Odds Ratio Preference Optimization (ORPO): the SFT loss on the chosen completion, plus a term that raises its odds
over those of the rejected one. Needs no reference model.

Hong et al., "ORPO: Monolithic Preference Optimization without Reference Model", arXiv 2403.07691, equations 6 and 7.
Runs on every rank.
Differs from the paper in: nothing. (TRL's SFT term also covers the prompt.)
"""

from __future__ import annotations

from typing import Annotated

import torch
from pydantic import Field
from torch.nn.functional import logsigmoid

from lmray.methods._preference import Pairs, Sides


class Orpo(Pairs):
    """Odds Ratio Preference Optimization: supervised and preference training in one, without a reference model."""

    beta: Annotated[float, Field(ge=0.0)] = 0.1
    """Weight of the odds-ratio loss relative to the SFT loss; lambda in the paper."""

    def losses(self, pair_logprobs: Sides) -> torch.Tensor:
        mean_logprobs_P2 = self.scores(pair_logprobs)
        log_odds_P2 = mean_logprobs_P2 - _log1mexp(mean_logprobs_P2)
        return -mean_logprobs_P2[:, 0] - self.beta * logsigmoid(log_odds_P2[:, 0] - log_odds_P2[:, 1])

    def scores(self, pair_logprobs: Sides) -> torch.Tensor:
        return pair_logprobs.learned_P2 / pair_logprobs.tokens_P2


def _log1mexp(value: torch.Tensor) -> torch.Tensor:
    """log(1 - exp(value)) for negative values, exact near zero."""
    value = value.clamp(max=-1e-7)
    return torch.where(value > -0.6931, torch.log(-torch.expm1(value)), torch.log1p(-torch.exp(value)))
