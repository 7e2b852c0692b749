"""The pruning-decision generator: a small network that scores every unit, trained alongside the model's weights.

Lu et al., "All-in-One Tuning and Structural Pruning for Domain-Specific LLMs" (ATP), arXiv 2412.14426; the Gumbel
sigmoid is DISP-LLM's, arXiv 2410.11988. Its input is one fixed embedding per layer, so it learns the decisions
themselves and their dependencies across layers. Shapes: L layers, U units, E width.

Differs from the paper in: logits have no offset, since units are retained above a threshold that meets the budget
(`lmray.components.pruning.search`); the noise comes from a separate random generator, seeded by seed and step, and is
not applied to the final decisions.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import torch
from torch import nn

from lmray.components.pruning.structure import UNIT_KINDS, LayerSizes, UnitKind

WIDTH = 64
HEADS = 4
FEEDFORWARD_WIDTH = 256
DEPTH = 2
TEMPERATURE = 0.4
GUMBEL_MEDIAN = -math.log(math.log(2))
"""Median of the Gumbel distribution."""
HEAD_INIT_SCALE = 0.1
"""Factor by which `init_scores` scales down the randomly initialized heads."""


class MaskGenerator(nn.Module):
    """Produces scores of all units, [L, U] per kind; a higher score means a more important unit."""

    def __init__(self, sizes: LayerSizes, *, seed: int):
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            embeddings_LE = torch.empty(sizes.layers, WIDTH)
            nn.init.orthogonal_(embeddings_LE)
            layer = nn.TransformerEncoderLayer(WIDTH, HEADS, FEEDFORWARD_WIDTH, dropout=0.0, batch_first=True)
            self.encoder = nn.TransformerEncoder(layer, DEPTH, enable_nested_tensor=False)
            self.norm = nn.LayerNorm(WIDTH)
            heads = {kind: _make_head(sizes.layers, sizes.units(kind)) for kind in UNIT_KINDS}
            self.heads = nn.ParameterDict(heads)  # per layer and kind, no bias
        self.register_buffer("embeddings_LE", embeddings_LE)

    def encode(self) -> torch.Tensor:
        """[L, E]: the layer embeddings after self-attention."""
        return self.norm(self.encoder(self.get_buffer("embeddings_LE")[None])[0])

    def forward(self) -> dict[UnitKind, torch.Tensor]:
        encoded_LE = self.encode()
        return {kind: torch.einsum("le,lue->lu", encoded_LE, self.heads[kind]) for kind in UNIT_KINDS}

    @torch.no_grad()
    def init_scores(self, scores: Mapping[UnitKind, torch.Tensor]) -> None:
        """Sets the heads so that the generator outputs `scores`.

        A small random component orthogonal to each layer's embedding remains. Without it the final norm would cancel
        the encoder's gradient, leaving rounding errors that Adam would amplify into full steps.
        """
        encoded_LE = self.encode()
        inverse_LE = encoded_LE / encoded_LE.square().sum(1, keepdim=True)
        for kind in UNIT_KINDS:
            self.heads[kind] *= HEAD_INIT_SCALE
            residual_LU = scores[kind] - torch.einsum("le,lue->lu", encoded_LE, self.heads[kind])
            self.heads[kind] += residual_LU[:, :, None] * inverse_LE[:, None]


def _make_head(layers: int, units: int) -> nn.Parameter:
    weight = torch.empty(layers, units, WIDTH)
    nn.init.uniform_(weight, -(WIDTH**-0.5), WIDTH**-0.5)  # the initialization of `nn.Linear`
    return nn.Parameter(weight)


def add_gumbel_noise(
    scores: dict[UnitKind, torch.Tensor], noise: torch.Generator | None
) -> dict[UnitKind, torch.Tensor]:
    """z + g, with Gumbel noise g centered on its median so that it prunes as often as it restores; z if no `noise`."""
    if noise is None:
        return scores
    noisy = {}
    for kind in UNIT_KINDS:
        uniform = torch.rand(scores[kind].shape, generator=noise)
        noisy[kind] = scores[kind] - torch.log(-torch.log(uniform + 1e-10) + 1e-10) - GUMBEL_MEDIAN
    return noisy


def soften(logits: dict[UnitKind, torch.Tensor]) -> dict[UnitKind, torch.Tensor]:
    """Differentiable soft masks between 0 and 1: sigmoid(logits / T)."""
    return {kind: torch.sigmoid(logits_LU / TEMPERATURE) for kind, logits_LU in logits.items()}


def harden(soft: dict[UnitKind, torch.Tensor]) -> dict[UnitKind, torch.Tensor]:
    """Binary masks: 1 where the soft mask is at least 0.5."""
    return {kind: (soft_LU >= 0.5).float() for kind, soft_LU in soft.items()}
