"""Direct preference optimisation: the better answer is to become likelier than the worse one, by more than it was.

Rafailov et al., "Direct Preference Optimization: Your Language Model is Secretly a Reward Model", arXiv 2305.18290,
equation 7; hinge: Zhao et al., arXiv 2305.10425; IPO: Azar et al., arXiv 2310.12036, equation 17; robust: Chowdhury et
al., arXiv 2403.00409. The model as it was is the base with its adapter switched off. Runs on every rank.
Differs from the papers in: IPO's log-likelihoods are a token's on average, as its authors confirmed to TRL.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field, model_validator
from torch.nn.functional import logsigmoid

from lmray.methods._preference import Pairs, Sides


class Dpo(Pairs):
    """Preferences without a reward model: DPO and its relatives."""

    asks_reference: ClassVar[bool] = True

    beta: Annotated[float, Field(gt=0.0)] = 0.1
    """How little the model may move away from what it was: more holds it closer."""
    loss: Literal["sigmoid", "hinge", "ipo", "robust"] = "sigmoid"
    """`ipo` stops pushing pairs apart once they are 1 / (2 beta) apart; `robust` expects `label_smoothing` to be the
    share of pairs that are the wrong way round."""
    label_smoothing: Annotated[float, Field(ge=0.0, lt=0.5)] = 0.0
    """Share of pairs that may be the wrong way round, of `sigmoid` and `robust`."""
    length_normalised: bool = False
    """Compare an answer's tokens on average, so that long answers are not favoured. `ipo` always does."""

    @model_validator(mode="after")
    def _smooths(self):
        if self.label_smoothing and self.loss not in ("sigmoid", "robust"):
            raise ValueError(f"`label_smoothing` goes with `sigmoid` and `robust`, not with `{self.loss}`")
        return self

    def losses(self, sides: Sides) -> torch.Tensor:
        rewards_P2 = self.scores(sides)
        apart_P = rewards_P2[:, 0] - rewards_P2[:, 1]
        if self.loss == "ipo":
            return (apart_P - 1 / (2 * self.beta)) ** 2
        if self.loss == "hinge":
            return torch.relu(1 - self.beta * apart_P)
        right_P, wrong_P = -logsigmoid(self.beta * apart_P), -logsigmoid(-self.beta * apart_P)
        share = self.label_smoothing
        if self.loss == "robust":
            return ((1 - share) * right_P - share * wrong_P) / (1 - 2 * share)
        return (1 - share) * right_P + share * wrong_P

    def scores(self, sides: Sides) -> torch.Tensor:
        normalised = self.length_normalised or self.loss == "ipo"
        return sides.rewards / sides.tokens_P2 if normalised else sides.rewards
