"""Ranks by gradient sensitivity, which the federation benchmark compares with equal ranks and with random ranks.

Fang et al., "FedPipe", arXiv 2404.06448, score weights by their sensitivity. The formula here is that of Zhang et al.,
"AdaLoRA", arXiv 2303.10512, equations 7 to 11. Differs from both in: the adapter is plain LoRA without singular values,
and the ranks are chosen once, by the allocator and within the budget of `ranks: auto`.

Shapes: O outputs and I inputs of a layer, r its rank.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch

from lmray.federate.plan import SitePlan, choose_auto_ranks
from lmray.federate.program import Coordinator, Sites
from lmray.federate.setup import FederationSetup
from lmray.federate.validate import CheckedUpdate
from lmray.federate.weights import SiteWeight
from lmray.job import FederateJob
from lmray.models.lora_delta import PREFIX
from lmray.models.ops.low_rank_mean import LowRank

SMOOTHING = 0.85
"""AdaLoRA's factor of both moving averages."""


class Sensitivity:
    """Moving averages of |weight x gradient| and of its deviation, for the LoRA weights of one site."""

    def __init__(self) -> None:
        self.means: dict[str, torch.Tensor] = {}
        self.deviations: dict[str, torch.Tensor] = {}

    def update(self, adapted: torch.nn.Module) -> None:
        """Adds the gradients of one step."""
        for name, weight in adapted.named_parameters():
            if weight.grad is None:
                continue
            value = (weight.detach() * weight.grad).abs()
            self.means[name] = SMOOTHING * self.means.get(name, 0.0) + (1 - SMOOTHING) * value
            deviation = (value - self.means[name]).abs()
            self.deviations[name] = SMOOTHING * self.deviations.get(name, 0.0) + (1 - SMOOTHING) * deviation

    def compute_scores(self) -> dict[str, float]:
        """Returns each layer's score. The scores sum to 1, so that a site with larger gradients has no more say."""
        scores: dict[str, float] = defaultdict(float)
        for name, mean in self.means.items():
            layer = name.removeprefix(PREFIX).partition(".lora_")[0]
            scores[layer] += float((mean * self.deviations[name]).mean())
        total = sum(scores.values())
        return {layer: score / total for layer, score in scores.items()}


class SensitivityCoordinator(Coordinator):
    """Chooses the ranks of `ranks: auto` by the sites' `sensitivities`. As a control, `is_shuffled` deals the same
    scores to the layers at random."""

    def __init__(
        self,
        job: FederateJob,
        sites: Sites,
        setup: FederationSetup,
        folder: Path,
        *,
        sensitivities: Mapping[str, Sensitivity],
        is_shuffled: bool,
    ):
        super().__init__(job, sites, setup, folder)
        self.sensitivities = sensitivities
        self.is_shuffled = is_shuffled

    def _choose_auto_ranks(
        self, plans: Mapping[str, SitePlan], accepted: Sequence[CheckedUpdate], weights: Mapping[str, SiteWeight]
    ) -> dict[str, SitePlan]:
        if all(plan.ranks for plan in plans.values()):
            return {}
        layers = sorted(self.setup.layers)
        scores = [0.0] * len(layers)
        for entry in accepted:
            site_scores = self.sensitivities[entry.site].compute_scores()
            for index, layer in enumerate(layers):
                scores[index] += weights[entry.site].share * site_scores[layer]
        if self.is_shuffled:
            random.Random(self.job.job.train.seed).shuffle(scores)

        # The allocator takes the norm of an update for a layer's importance.
        shapes = accepted[0].layers
        update = {layer: _make_update(shapes[layer], norm=score) for layer, score in zip(layers, scores, strict=True)}
        return choose_auto_ranks(self.job, plans, [update])


def _make_update(like: LowRank, *, norm: float) -> LowRank:
    """Returns an update of the same layer as `like`, with the given norm."""
    return LowRank(b_Or=norm * torch.eye(len(like.b_Or), 1), a_rI=torch.eye(1, like.a_rI.shape[1]))
