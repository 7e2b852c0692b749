"""Group Relative Policy Optimization (GRPO): online RL whose baseline is the mean reward of a prompt's completions.

For each token of a completion, with policy pi, the policy pi_old at the start of the rollout round, the inference
engine pi_sampler that sampled it, and the reference model pi_ref:

    advantage = (reward - mean(group's rewards)) / (std(group's rewards) + 1e-4)
    ratio     = pi / pi_old
    is_weight = min(pi_old / pi_sampler, 2)                       truncated importance sampling
    kl        = pi_ref / pi - log(pi_ref / pi) - 1                the k3 estimator of KL(pi || pi_ref)
    loss      = -is_weight min(ratio advantage, clip(ratio, 1 - epsilon, 1 + epsilon_high) advantage) + beta kl

Shao et al., "DeepSeekMath", arXiv 2402.03300, equations 3 and 4. `dapo`: Yu et al., arXiv 2503.14476, equation 8.
`dr_grpo`: Liu et al., "Understanding R1-Zero-Like Training", arXiv 2503.20783, section 3.2. Truncated importance
sampling corrects for the engine's slightly different probabilities: Yao et al., "Your Efficient RL Framework Secretly
Brings You Off-Policy RL Training". With `max_staleness`, pi_sampler also has the weights of one round earlier, and the
same weight corrects for that; clipping stays relative to pi_old. Runs on every rank.
Differs from the papers in: with `beta` 0, completions whose advantage is zero are left out of steps and of means.
Shapes: P prompts, K completions per prompt; a micro-batch has E completions with N tokens in total.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field

from lmray.components.methods._online import OnlineMethod
from lmray.components.methods.base import Objective, Policy, RolloutConfig

if TYPE_CHECKING:
    import torch

    from lmray.data.batching.batch import Batch

STD_EPSILON = 1e-4
"""Added to the standard deviation of the rewards, which is zero if they are all equal."""
MAX_IS_WEIGHT = 2.0
"""Upper bound of a token's importance sampling weight, so that no single token dominates the gradient."""
TINY_ADVANTAGE = 1e-6
"""Replaces an advantage of zero if there is a KL penalty, so that the completion stays in the batch."""
UPDATES_PER_ROUND = 4
"""The most optimizer steps on one round of rollouts, unless the job sets its batch size."""
CLIP_FRACTION = "train.clip_fraction"
TRUNCATED_WEIGHTS = "train.truncated_weights"


class Grpo(OnlineMethod):
    """Group Relative Policy Optimization: online RL on groups of sampled completions, without a value model."""

    loss: Literal["grpo", "dapo", "dr_grpo"] = "dapo"
    """Loss normalization. `grpo`: the mean over each completion's tokens, then over completions. `dapo`: the mean over
    all tokens of the step. `dr_grpo`: each completion's sum divided by `max_completion_length`, then the mean over
    completions, so that long wrong completions are not favored."""
    epsilon: Annotated[float, Field(gt=0.0, lt=1.0)] = 0.2
    """Lower clipping bound: the probability ratio to the round's initial policy is clipped at 1 - `epsilon`."""
    epsilon_high: Annotated[float, Field(gt=0.0)] | None = None
    """Upper clipping bound: the probability ratio is clipped at 1 + this. DAPO uses 0.28. Default: `epsilon`."""
    beta: Annotated[float, Field(ge=0.0)] = 0.0
    """KL penalty coefficient. Higher values hold the policy closer to the reference model; 0 turns the penalty off, and
    saves the reference model's forward pass."""
    scale_rewards: Literal["group", "batch", "none"] = "group"
    """Advantage scaling: divides by the standard deviation of the rewards within the `group`, within the round
    (`batch`), or not at all (`none`, as in Dr. GRPO)."""
    max_staleness: Annotated[int, Field(ge=0, le=1)] = 0
    """Rounds by which the sampling policy may lag behind the trained one. 1: asynchronous (one-step off-policy) RL, in
    which `resources.rollout_workers` sample the next round during training. 0: sampling and training alternate."""

    @property
    def rollout_config(self) -> RolloutConfig:
        return replace(super().rollout_config, max_staleness=self.max_staleness, num_updates=UPDATES_PER_ROUND)

    @property
    def needs_reference(self) -> bool:  # type: ignore[override]
        return self.beta > 0.0

    def get_train_defaults(self, *, is_full: bool) -> Mapping[str, Any]:
        """The rate for all weights is that of DeepSeekMath, DAPO and TRL; an adapter takes ten times as much."""
        return {"learning_rate": 1e-6 if is_full else 1e-5, "lr_scheduler_type": "constant"}

    def advantages(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        import torch

        advantages_PK = rewards_PK - rewards_PK.mean(dim=1, keepdim=True)
        if self.scale_rewards == "group":
            advantages_PK = advantages_PK / (rewards_PK.std(dim=1, keepdim=True) + STD_EPSILON)
        elif self.scale_rewards == "batch":
            advantages_PK = advantages_PK / (rewards_PK.std() + STD_EPSILON)

        # The mean of equal rewards may differ from them by a rounding error. Their advantage must be exactly zero,
        # because that is what leaves a completion out of training.
        all_equal_P1 = rewards_PK.amax(dim=1, keepdim=True) == rewards_PK.amin(dim=1, keepdim=True)
        advantages_PK = advantages_PK.masked_fill(all_equal_P1, 0.0)

        if self.beta:  # the KL penalty applies to those completions too
            return torch.where(advantages_PK == 0, TINY_ADVANTAGE, advantages_PK)
        return advantages_PK

    def partial_advantages(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        if self.scale_rewards != "batch":
            return super().partial_advantages(rewards_PK)
        centered_PK = self.model_copy(update={"scale_rewards": "none"}).partial_advantages(rewards_PK)
        if not centered_PK.any():
            return centered_PK
        return centered_PK / (rewards_PK[~rewards_PK.isnan()].std() + STD_EPSILON)

    def objective(self) -> Objective:
        metrics = (CLIP_FRACTION, TRUNCATED_WEIGHTS)
        return Objective(self.name, self._loss, self._count, metric_for_best="eval.reward", token_metrics=metrics)

    def _count(self, batch: Batch) -> int:
        """The denominator of the step's summed loss: tokens for `dapo`, else completions. An episode is one
        completion, however many rows it has."""
        return batch.num_supervised if self.loss == "dapo" else len(batch.completion_lengths) - batch.num_forks

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        """The summed loss of a micro-batch, which the policy divides by the step's `_count`."""
        logprobs_N = policy.token_logprobs(batch)
        ref_logprobs_N = policy.token_logprobs(batch, reference=True) if self.beta else None
        losses_N = self.losses(logprobs_N, batch, ref_logprobs_N=ref_logprobs_N)
        self._record_bounds(policy, logprobs_N.detach(), batch)

        if self.loss == "dapo":
            return losses_N.sum()
        if self.loss == "grpo":
            lengths_E = batch.extras.get("episode_length", batch.to_device(batch.completion_lengths))
            normalizer = lengths_E.clamp(min=1)  # a completion without supervised tokens must give 0, not 0 / 0
        else:
            normalizer = self.max_completion_length
        return (batch.sum_by_example(losses_N) / normalizer).sum()

    def _record_bounds(self, policy: Policy, logprobs_N: torch.Tensor, batch: Batch) -> None:
        """Records the tokens whose ratio is clipped, so that they have no gradient, and whose weight is truncated."""
        import torch

        old_logprobs_N = batch.extras.get("old_logprobs", logprobs_N)
        ratio_N = torch.exp(logprobs_N - old_logprobs_N)
        is_rewarded_N = batch.expand_to_tokens(batch.extras["advantage"]) > 0
        policy.record(CLIP_FRACTION, torch.where(is_rewarded_N, ratio_N > self._max_ratio, ratio_N < 1 - self.epsilon))
        policy.record(TRUNCATED_WEIGHTS, torch.exp(old_logprobs_N - batch.extras["sampler_logprobs"]) > MAX_IS_WEIGHT)

    @property
    def _max_ratio(self) -> float:
        return 1 + (self.epsilon if self.epsilon_high is None else self.epsilon_high)

    def losses(
        self, logprobs_N: torch.Tensor, batch: Batch, *, ref_logprobs_N: torch.Tensor | None = None
    ) -> torch.Tensor:
        """(N,) the loss of each token, by the formula at the top of this file."""
        import torch

        # A round of a single step has no `old_logprobs`, because pi_old is the current policy. The ratio is then 1, but
        # still has a gradient.
        old_logprobs_N = batch.extras.get("old_logprobs", logprobs_N.detach())
        advantages_N = batch.expand_to_tokens(batch.extras["advantage"])

        ratio_N = torch.exp(logprobs_N - old_logprobs_N)
        clipped_ratio_N = ratio_N.clamp(1 - self.epsilon, self._max_ratio)

        # The completions were sampled from pi_sampler, not from pi_old.
        importance_weight_N = torch.exp(old_logprobs_N - batch.extras["sampler_logprobs"]).clamp(max=MAX_IS_WEIGHT)
        losses_N = -torch.minimum(ratio_N * advantages_N, clipped_ratio_N * advantages_N) * importance_weight_N
        if ref_logprobs_N is None:
            return losses_N

        log_ratio_N = ref_logprobs_N - logprobs_N
        kl_N = torch.exp(log_ratio_N) - log_ratio_N - 1
        return losses_N + self.beta * kl_N
