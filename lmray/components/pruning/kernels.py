"""The fused CPU kernels under pruning masks. They compute the two forms of `lmray.components.pruning.gates` without its
hooks, and once the masks are frozen only the retained MLP channels.

Shapes: N tokens, I inputs and O outputs of the linear layers that share an input, K retained channels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from lmray.components.pruning.gates import ADAPTER_NAME, MaskGates
from lmray.models.kernels.fused import FusedKernels
from lmray.models.ops.swiglu import swiglu
from lmray.models.precision import mixed_precision

Select = Callable[[Tensor], Tensor]


class MaskedKernels(FusedKernels):
    """`FusedKernels` for the model of `gates`."""

    def __init__(self, gates: MaskGates):
        self.gates = gates
        super().__init__(gates.model)

    @contextmanager
    def reactivate(self) -> Iterator[None]:
        """Calibration runs the stock modules, whose hooks it reads."""
        with mixed_precision(self.gates.model) if self.gates.is_calibrating else super().reactivate():
            yield

    def _make_linear(self, *layers: torch.nn.Module) -> Callable[[Tensor], Tensor]:
        unmasked = super()._make_linear(*layers)
        gates = self.gates
        if not any(layer in gates.gated for layer in layers):
            return unmasked

        def forward(x_NI: Tensor) -> Tensor:
            if not gates.is_enabled:
                return unmasked(x_NI)
            masks = [gates.get_output_mask(layer).to(x_NI.dtype) for layer in layers]
            if gates.is_frozen or not layers[0].training:
                return unmasked(x_NI) * torch.cat(masks)
            return _compute_adapted(x_NI, layers, base_masks=masks)

        return forward

    def _make_mlp(self, module: Any) -> Callable[..., Any]:
        masked = super()._make_mlp(module)
        gates = self.gates

        def forward(hidden: Tensor) -> Tensor:
            if not (gates.is_frozen and gates.is_enabled):
                return masked(hidden)
            kept_K = gates.get_output_mask(module.up_proj).nonzero()[:, 0]
            layers = module.gate_proj, module.up_proj
            gate_up = _compute_adapted(hidden[0], layers, outputs=lambda tensor: tensor.index_select(0, kept_K))
            return _compute_adapted(swiglu(gate_up), [module.down_proj], inputs=lambda tensor: tensor[:, kept_K])[None]

        return forward


def _compute_adapted(
    x_NI: Tensor,
    layers: Sequence[Any],
    *,
    inputs: Select = lambda tensor: tensor,
    outputs: Select = lambda tensor: tensor,
    base_masks: Sequence[Tensor] = (),
) -> Tensor:
    """(W x) * m + s B A x of LoRA `layers`, concatenated. `inputs` selects columns of W and A, `outputs` rows of W and
    B, and `base_masks` holds each layer's m."""
    bases = [layer.base_layer for layer in layers]
    y_NO: Any = _FrozenMatmul.apply(x_NI, lambda: torch.cat([outputs(inputs(base.weight)) for base in bases]))
    if bases[0].bias is not None:
        y_NO += torch.cat([outputs(base.bias) for base in bases])
    if base_masks:
        y_NO *= torch.cat(list(base_masks))
    a_RI = torch.cat([inputs(layer.lora_A[ADAPTER_NAME].weight) for layer in layers])
    scaled = [outputs(layer.lora_B[ADAPTER_NAME].weight) * layer.scaling[ADAPTER_NAME] for layer in layers]
    return y_NO.addmm_(x_NI @ a_RI.to(x_NI.dtype).T, torch.block_diag(*scaled).to(x_NI.dtype).T)


class _FrozenMatmul(torch.autograd.Function):
    """x W^T for a W that `make_weight` copies together. The backward pass copies it again, so that none is saved."""

    @staticmethod
    def forward(ctx: Any, x_NI: Tensor, make_weight: Callable[[], Tensor]) -> Tensor:
        ctx.make_weight = make_weight
        return x_NI @ make_weight().T

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        return grads[0] @ ctx.make_weight(), None
