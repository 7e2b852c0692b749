"""Simple Preference Optimization (SimPO): the chosen completion's mean token log-probability should exceed the rejected
one's by a margin. Needs no reference model.

Meng et al., "SimPO: Simple Preference Optimization with a Reference-Free Reward", arXiv 2405.14734, equation 6.
Differs from the paper in: nothing. Runs on every rank.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.components.methods._preference import PairLogprobs, PreferenceMethod

if TYPE_CHECKING:
    import torch


class Simpo(PreferenceMethod):
    """Simple Preference Optimization: length-normalized log-probabilities as rewards, without a reference model."""

    beta: Annotated[float, Field(gt=0.0)] = 2.0
    """Reward scale: the factor on the mean token log-probability."""
    gamma: Annotated[float, Field(ge=0.0)] = 1.0
    """Target reward margin between the chosen and the rejected completion, after scaling by `beta`."""

    def losses(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        from torch.nn.functional import logsigmoid

        mean_logprobs_P2 = self.implicit_rewards(pair_logprobs)
        return -logsigmoid(self.beta * (mean_logprobs_P2[:, 0] - mean_logprobs_P2[:, 1]) - self.gamma)

    def implicit_rewards(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        return pair_logprobs.policy_P2 / pair_logprobs.lengths_P2
