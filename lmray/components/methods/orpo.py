"""Odds Ratio Preference Optimization (ORPO): the SFT loss on the chosen completion, plus a term that raises its odds
over those of the rejected one. Needs no reference model.

Hong et al., "ORPO: Monolithic Preference Optimization without Reference Model", arXiv 2403.07691, equations 6 and 7.
Runs on every rank.
Differs from the paper in: nothing. (TRL's SFT term also covers the prompt.)
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.components.methods._preference import PairLogprobs, PreferenceMethod

if TYPE_CHECKING:
    import torch


class Orpo(PreferenceMethod):
    """Odds Ratio Preference Optimization: supervised and preference training in one, without a reference model."""

    beta: Annotated[float, Field(ge=0.0)] = 0.1
    """Weight of the odds-ratio loss relative to the SFT loss; lambda in the paper."""

    def losses(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        from torch.nn.functional import logsigmoid

        mean_logprobs_P2 = self.implicit_rewards(pair_logprobs)
        log_odds_P2 = mean_logprobs_P2 - _log1mexp(mean_logprobs_P2)
        return -mean_logprobs_P2[:, 0] - self.beta * logsigmoid(log_odds_P2[:, 0] - log_odds_P2[:, 1])

    def implicit_rewards(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        return pair_logprobs.policy_P2 / pair_logprobs.lengths_P2


def _log1mexp(value: torch.Tensor) -> torch.Tensor:
    """log(1 - exp(value)) for negative values, exact near zero."""
    import torch

    value = value.clamp(max=-1e-7)
    return torch.where(value > -0.6931, torch.log(-torch.expm1(value)), torch.log1p(-torch.exp(value)))
