"""Group relative policy optimisation: answers that are better than others to the same question become likelier.

Shao et al., "DeepSeekMath", arXiv 2402.03300, equations 3 and 4. `dapo`: Yu et al., arXiv 2503.14476, equation 8.
`dr_grpo`: Liu et al., "Understanding R1-Zero-Like Training", arXiv 2503.20783, section 3.2. The engine that drew an
answer gives its tokens other probabilities than the learner does, if only a little: Yao et al., "Your Efficient RL
Framework Secretly Brings You Off-Policy RL Training", weigh a token by the ratio, up to a cap. Runs on every rank.
Shapes: P questions, K answers to each; E answers of a micro-batch with N tokens.
Differs from the papers in: without `beta`, answers whose advantage is zero are left out of steps and of means.
"""

from __future__ import annotations

from typing import Annotated, Literal

import torch
from pydantic import Field

from lmray.data.batching.batch import Batch
from lmray.methods._online import OwnAnswers
from lmray.methods.base import Objective, Policy

SMALLEST_SPREAD = 1e-4
"""Added to what rewards are divided by."""
MOST_COUNTED = 2.0
"""For being likelier to the learner than to the engine that drew it, a token counts up to this much."""
NEARLY_NOTHING = 1e-6
"""The weight of an answer in a group of equal ones, where it is still held to the model as it was."""


class Grpo(OwnAnswers):
    """Reinforcement learning from groups of answers, without a model of values."""

    loss: Literal["grpo", "dapo", "dr_grpo"] = "dapo"
    """What a step's mean is over. `grpo`: answers, each a mean of its tokens. `dapo`: tokens. `dr_grpo`: answers, each
    a sum over `max_completion_length`, so that long wrong ones are not favoured."""
    epsilon: Annotated[float, Field(gt=0.0, lt=1.0)] = 0.2
    """A token is not made less likely than by this share in a round,"""
    epsilon_high: Annotated[float, Field(gt=0.0)] | None = None
    """and not likelier than by this one; DAPO takes 0.28. Empty: `epsilon`."""
    beta: Annotated[float, Field(ge=0.0)] = 0.0
    """How closely the model is held to what it was before the run. 0: not at all."""
    scale_rewards: Literal["group", "batch", "none"] = "group"
    """What rewards are divided by: how far they spread in their group, in the round, or nothing, as Dr. GRPO has it."""

    @property
    def asks_reference(self) -> bool:  # type: ignore[override]
        return self.beta > 0.0

    def lessons(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        apart_PK = rewards_PK - rewards_PK.mean(dim=1, keepdim=True)
        if self.scale_rewards != "none":
            spread = rewards_PK.std(dim=1, keepdim=True) if self.scale_rewards == "group" else rewards_PK.std()
            apart_PK = apart_PK / (spread + SMALLEST_SPREAD)
        alike_P1 = rewards_PK.amax(dim=1, keepdim=True) == rewards_PK.amin(dim=1, keepdim=True)
        lessons_PK = apart_PK.masked_fill(alike_P1, 0.0)  # rounding leaves something of a mean
        return torch.where(lessons_PK == 0, NEARLY_NOTHING, lessons_PK) if self.beta else lessons_PK

    def objective(self) -> Objective:
        return Objective(self.name, self._loss, self._count, judged_by="eval.reward")

    def _count(self, batch: Batch) -> int:
        return batch.num_supervised if self.loss == "dapo" else len(batch.answered)

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        now_N = policy.token_logprobs(batch)
        before_N = policy.token_logprobs(batch, reference=True) if self.beta else None
        losses_N = self.losses(now_N, batch, before_N=before_N)
        if self.loss == "dapo":
            return losses_N.sum()
        lengths_E = torch.tensor(batch.answered, device=losses_N.device)
        by = lengths_E.clamp(min=1) if self.loss == "grpo" else self.max_completion_length
        return (batch.by_example(losses_N) / by).sum()

    def losses(self, now_N: torch.Tensor, batch: Batch, *, before_N: torch.Tensor | None = None) -> torch.Tensor:
        """(N,) of each token, whose log-likelihood is `now_N`, and was `before_N` before the run. `batch.more` has
        `lesson` of each answer, and of each token `drawn`, its log-likelihood to the engine, and `old`, that to the
        learner before the round's first step, where there were others since."""
        old_N = batch.more.get("old_logprobs", now_N.detach())
        lesson_N = batch.by_token(batch.more["advantage"])
        ratio_N = torch.exp(now_N - old_N)
        high = self.epsilon if self.epsilon_high is None else self.epsilon_high
        held_N = ratio_N.clamp(1 - self.epsilon, 1 + high)
        counts_N = torch.exp(old_N - batch.more["sampler_logprobs"]).clamp(max=MOST_COUNTED)
        losses_N = -torch.minimum(ratio_N * lesson_N, held_N * lesson_N) * counts_N
        if before_N is None:
            return losses_N
        apart_N = before_N - now_N
        return losses_N + self.beta * (torch.exp(apart_N) - apart_N - 1)
