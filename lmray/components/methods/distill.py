"""Knowledge distillation: the student learns a frozen teacher's next-token distribution at the supervised tokens.

    loss = (1 - alpha) cross_entropy + alpha temperature^2 divergence(teacher, student)

Hinton et al., "Distilling the Knowledge in a Neural Network", arXiv 1503.02531, section 2. The generalized JSD and
training on the student's own samples: Agarwal et al., "On-Policy Distillation of Language Models" (GKD), arXiv
2306.13649. `lmray.models.ops.distillation` has the divergences. Runs on every rank.
Differs from the papers in: a run trains either on the dataset's completions or on samples, not on a mixture; `top_k`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from pydantic import model_validator

from lmray.components.methods._distill import DistillationArgs
from lmray.components.methods._teacher import OnPolicy, TeacherSpec
from lmray.components.methods.base import DataKind, Method, Objective, RolloutConfig, TeacherConfig

if TYPE_CHECKING:
    import torch


class Distill(Method, DistillationArgs):
    """Knowledge distillation from the logits of a teacher with the same vocabulary."""

    teacher: TeacherSpec
    """The frozen model to learn from. Every worker holds all of it."""
    on_policy: OnPolicy | None = None
    """Trains on completions that the student samples, so the data needs only prompts. `{}` turns it on."""

    @model_validator(mode="after")
    def _check_unused(self):
        if self.on_policy is not None and self.alpha not in (None, 1):
            raise ValueError("`on_policy` samples have no labels for `alpha` to mix in; hint: `alpha: null`")
        return self

    @property
    def data_kind(self) -> DataKind:  # type: ignore[override]
        return "answers" if self.on_policy is None else "prompts"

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
            num_prompts=sampling.num_prompts,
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
        import torch

        return torch.ones_like(rewards_PK)

    def get_metric_settings(self, metric: str) -> Mapping[str, Any]:
        if self.on_policy is None:
            return super().get_metric_settings(metric)
        return self.model_dump(mode="json", exclude={"on_policy": {"num_prompts", "engine"}})

    def objective(self) -> Objective:
        loss = self.make_loss() if self.on_policy is None else self.make_loss(default_alpha=1.0)
        best = "eval.loss" if self.on_policy is None else "eval.rollout_loss"
        return Objective(self.name, loss, lambda batch: batch.num_supervised, metric_for_best=best)
