"""Knowledge distillation: the student learns a frozen teacher's next-token distribution at the supervised tokens.

    loss = (1 - alpha) cross_entropy + alpha temperature^2 divergence(teacher, student)

Hinton et al., "Distilling the Knowledge in a Neural Network", arXiv 1503.02531, section 2. The generalized JSD and
training on the student's own samples: Agarwal et al., "On-Policy Distillation of Language Models" (GKD), arXiv
2306.13649. `lmray.ops.distillation` has the divergences. Runs on every rank.
Differs from the papers in: a run trains either on the dataset's completions or on samples, not on a mixture; `top_k`.
"""

from __future__ import annotations

from typing import Annotated

import torch
from pydantic import Field, model_validator

from lmray.data.batching.batch import Batch
from lmray.methods._teacher import OnPolicy, TeacherSpec
from lmray.methods.base import DataKind, Method, Objective, Policy, RolloutConfig, TeacherConfig
from lmray.models.kernels.lm_loss import supervised_distillation_loss
from lmray.ops.distillation import DistillationLoss, Divergence

DEFAULT_ALPHA = DEFAULT_BETA = 0.5


class Distill(Method):
    """Knowledge distillation from the logits of a teacher with the same vocabulary."""

    teacher: TeacherSpec
    """The frozen model to learn from. Every worker holds all of it."""
    divergence: Divergence = "forward_kl"
    """`forward_kl`: KL(teacher || student), which covers all that the teacher may say. `reverse_kl`: KL(student ||
    teacher), which seeks the teacher's modes. `jsd`: the generalized Jensen-Shannon divergence."""
    temperature: Annotated[float, Field(gt=0.0)] = 1.0
    """Divides both models' logits in the divergence, which is then multiplied by its square."""
    alpha: Annotated[float, Field(gt=0.0, le=1.0)] | None = None
    """Weight of the divergence; the label loss gets 1 - `alpha`. Default: 0.5, and 1 with `on_policy`."""
    beta: Annotated[float, Field(gt=0.0, lt=1.0)] = DEFAULT_BETA
    """The teacher's share of the mixture in `jsd`. Near 0 it behaves like a scaled forward KL, near 1 like a scaled
    reverse KL."""
    top_k: Annotated[int, Field(ge=1)] | None = None
    """Compares only the teacher's `top_k` likeliest tokens and the total probability of all others, and caches them on
    disk across epochs and runs. Default: the whole vocabulary, from a teacher pass in every step."""
    on_policy: OnPolicy | None = None
    """Trains on completions that the student samples, so the data needs only prompts. `{}` turns it on."""

    @model_validator(mode="after")
    def _check_unused(self):
        if self.beta != DEFAULT_BETA and self.divergence != "jsd":
            raise ValueError(f"`beta` applies to `jsd`, not to `{self.divergence}`; hint: `divergence: jsd`")
        if self.on_policy is not None and self.alpha not in (None, 1):
            raise ValueError("`on_policy` samples have no labels for `alpha` to mix in; hint: `alpha: null`")
        return self

    @property
    def data_kind(self) -> DataKind:  # type: ignore[override]
        return "answers" if self.on_policy is None else "questions"

    @property
    def distills(self) -> bool:
        return True

    @property
    def teacher_config(self) -> TeacherConfig:
        is_cached = self.top_k is not None and self.on_policy is None  # samples do not recur
        return TeacherConfig(self.teacher, self.top_k, self.temperature, is_cached)

    @property
    def rollout_config(self) -> RolloutConfig | None:
        if (sampling := self.on_policy) is None:
            return None
        return RolloutConfig(
            num_prompts=sampling.num_questions,
            num_generations=1,
            max_tokens=sampling.max_completion_length,
            temperature=sampling.temperature,
            engine=sampling.engine,
            rewards=(),
            num_trained=1,
            num_iterations=1,
            mask_truncated=False,
        )

    def advantages(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        return torch.ones_like(rewards_PK)

    def objective(self) -> Objective:
        alpha = self.alpha or (DEFAULT_ALPHA if self.on_policy is None else 1.0)
        mixed = DistillationLoss(1 - alpha, alpha, self.divergence, self.temperature, self.beta)

        def loss(policy: Policy, batch: Batch) -> torch.Tensor:
            teacher = policy.teacher_targets(batch)
            return supervised_distillation_loss(policy.model, batch.inputs, batch.labels_BT, teacher, mixed)

        best = "eval.loss" if self.on_policy is None else "eval.rollout_loss"
        return Objective(self.name, loss, lambda batch: batch.num_supervised, metric_for_best=best)
