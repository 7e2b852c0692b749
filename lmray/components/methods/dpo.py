"""Direct Preference Optimization (DPO): raises the chosen completion's likelihood over the rejected one's, relative to
a reference model. The reference model is the base model with the adapter disabled. Runs on every rank.

For a prompt x, with policy pi and reference model pi_ref:

    log_ratio(y) = log pi(y | x) - log pi_ref(y | x)
    margin       = log_ratio(chosen) - log_ratio(rejected)

    sigmoid      -(1 - e) log sigmoid(beta margin) - e log sigmoid(-beta margin),  e = label_smoothing
    robust       (-(1 - e) log sigmoid(beta margin) + e log sigmoid(-beta margin)) / (1 - 2 e)
    hinge        max(0, 1 - beta margin)
    ipo          (margin - 1 / (2 beta))^2

Rafailov et al., "Direct Preference Optimization: Your Language Model is Secretly a Reward Model", arXiv 2305.18290,
equation 7; hinge: Zhao et al., arXiv 2305.10425; IPO: Azar et al., arXiv 2310.12036, equation 17; robust: Chowdhury et
al., arXiv 2403.00409.
Differs from the papers in: IPO's log-probabilities are averaged over tokens, as its authors confirmed to TRL.
Shapes: P pairs; a dimension of size 2 holds the chosen completion first, then the rejected one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from lmray.components.methods._preference import PairLogprobs, PreferenceMethod

if TYPE_CHECKING:
    import torch


class Dpo(PreferenceMethod):
    """Direct Preference Optimization and its variants: trains on preference pairs without a reward model."""

    needs_reference: ClassVar[bool] = True

    beta: Annotated[float, Field(gt=0.0)] = 0.1
    """Strength of the implicit KL penalty. Higher values hold the policy closer to the reference model."""
    loss: Literal["sigmoid", "hinge", "ipo", "robust"] = "sigmoid"
    """Loss type. `sigmoid`: standard DPO. `hinge`: SLiC. `ipo`: regresses the margin to 1 / (2 beta). `robust`:
    unbiased under label noise, whose rate is `label_smoothing`."""
    label_smoothing: Annotated[float, Field(ge=0.0, lt=0.5)] = 0.0
    """Assumed fraction of pairs with flipped labels, below 0.5. Only for the `sigmoid` and `robust` losses."""
    length_normalised: bool = False
    """Averages log-probabilities over tokens, so that long completions are not favored. Always on for `ipo`."""

    @model_validator(mode="after")
    def _check_label_smoothing(self):
        if self.label_smoothing and self.loss not in ("sigmoid", "robust"):
            raise ValueError(f"`label_smoothing` applies to `sigmoid` and `robust`, not to `{self.loss}`")
        return self

    def losses(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        import torch
        from torch.nn.functional import logsigmoid

        chosen_log_ratio_P, rejected_log_ratio_P = self.implicit_rewards(pair_logprobs).unbind(dim=1)
        margin_P = chosen_log_ratio_P - rejected_log_ratio_P
        if self.loss == "ipo":
            return (margin_P - 1 / (2 * self.beta)) ** 2
        if self.loss == "hinge":
            return torch.relu(1 - self.beta * margin_P)
        loss_P = -logsigmoid(self.beta * margin_P)
        flipped_loss_P = -logsigmoid(-self.beta * margin_P)
        smoothing = self.label_smoothing
        if self.loss == "robust":
            return ((1 - smoothing) * loss_P - smoothing * flipped_loss_P) / (1 - 2 * smoothing)
        return (1 - smoothing) * loss_P + smoothing * flipped_loss_P

    def implicit_rewards(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        """(P, 2) log-ratios of policy to reference model: the paper's implicit rewards divided by `beta`."""
        assert pair_logprobs.reference_P2 is not None
        log_ratios_P2 = pair_logprobs.policy_P2 - pair_logprobs.reference_P2
        is_normalized = self.length_normalised or self.loss == "ipo"
        return log_ratios_P2 / pair_logprobs.lengths_P2 if is_normalized else log_ratios_P2
